//! Finds the start of a log's last lines by reading backwards, one batch at a time.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use super::open_files::if_present;
use super::{BATCH_BYTES, LogPosition, file_path, first_byte, matches_query, parse};
use crate::LogQuery;

/// A search for `--tail`.
#[derive(Clone, Copy)]
pub(super) struct Tail {
    /// Everything from here on has been counted.
    pub(super) position: LogPosition,
    /// The number of lines still to find. Zero ends the search.
    pub(super) missing: u64,
}

impl Tail {
    /// Counts the matching lines in the batch before the position.
    pub(super) fn step(self, directory: &Path, query: &LogQuery) -> io::Result<Self> {
        let Self { position: LogPosition { number, offset }, mut missing } = self;
        let Some(file) = if_present(File::open(file_path(directory, number)))? else {
            // The log has fewer lines.
            return Ok(Self { position: LogPosition::default(), missing: 0 });
        };
        let mut offset = offset.min(file.metadata()?.len());
        let first = first_byte(&file).min(offset);
        let start = offset.saturating_sub(BATCH_BYTES).max(first);
        let mut batch = vec![0; usize::try_from(offset - start).map_err(io::Error::other)?];
        file.read_exact_at(&mut batch, start)?;
        let mut lines = batch.split_inclusive(|byte| *byte == b'\n');
        // The first line may begin in the batch before, which then takes it. If it fills this one, it is corrupt.
        if start > first && lines.clone().nth(1).is_some() {
            lines.next();
        }
        for line in lines.rev() {
            offset -= line.len() as u64;
            missing -= u64::from(line.ends_with(b"\n") && parse(line).is_some_and(|line| matches_query(query, &line)));
            if missing == 0 {
                return Ok(Self { position: LogPosition { number, offset }, missing });
            }
        }
        let before = LogPosition { number: number.saturating_sub(1), offset: u64::MAX };
        let position = if offset == first { before } else { LogPosition { number, offset } };
        Ok(Self { position, missing })
    }
}
