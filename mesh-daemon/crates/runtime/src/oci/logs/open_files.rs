//! The log files that one reader holds open, so that it can finish after the container is removed.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use super::{file_path, numbers};

/// Open files per reader. A reader that is further behind loses the later files when they are removed.
const MAX_OPEN_FILES: usize = 4;

/// The file at a reader's position and those after it.
pub(super) struct OpenFiles {
    pub(super) directory: PathBuf,
    pub(super) by_number: BTreeMap<u64, File>,
}

impl OpenFiles {
    pub(super) fn new(directory: &Path) -> Self {
        Self { directory: directory.to_owned(), by_number: BTreeMap::new() }
    }

    /// Closes the files before `first`, and opens the next ones.
    pub(super) fn advance(&mut self, first: u64) -> io::Result<()> {
        self.by_number.retain(|number, _| *number >= first);
        let next = self.by_number.last_key_value().map_or(first, |(last, _)| last + 1);
        let listed = if_present(numbers(&self.directory))?.into_iter().flatten();
        for number in listed.filter(|number| *number >= next).take(MAX_OPEN_FILES - self.by_number.len()) {
            if let Some(file) = if_present(File::open(file_path(&self.directory, number)))? {
                self.by_number.insert(number, file);
            }
        }
        Ok(())
    }
}

/// Files are missing before the first start, after rotation and after removal.
pub(super) fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}
