//! A log of JSON lines in a fixed number of files. When the newest is full, the oldest is deleted.

use std::collections::VecDeque;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, OpenOptionsExt as _};
use std::path::PathBuf;

/// Files per log: `NAME.log`, then `NAME.log.1` and so on.
const FILES: u64 = 4;

/// The files of one log.
pub(super) struct RotatedFiles {
    pub(super) folder: PathBuf,
    pub(super) name: &'static str,
    /// The limit of all files together.
    pub(super) max_bytes: u64,
}

impl RotatedFiles {
    pub(super) fn path(&self, age: u64) -> PathBuf {
        let suffix = if age == 0 { String::new() } else { format!(".{age}") };
        self.folder.join(format!("{}.log{suffix}", self.name))
    }

    /// Appends a whole line or nothing, and returns the file for a sync. Opens it every time, so that an operator may
    /// move or delete it.
    pub(super) fn append(&self, line: &[u8]) -> io::Result<File> {
        let (mut file, mut length) = self.open()?;
        if length > 0 && length + line.len() as u64 >= self.max_bytes / FILES {
            file.sync_data()?;
            for age in (1..FILES).rev() {
                ignore(io::ErrorKind::NotFound, fs::rename(self.path(age - 1), self.path(age)))?;
            }
            (file, length) = self.open()?;
        }
        // A power cut may have left half a line.
        let mut last = [b'\n'];
        if length > 0 {
            file.read_exact_at(&mut last, length - 1)?;
        }
        let start: &[u8] = if last == [b'\n'] { b"" } else { b"\n" };
        if let Err(error) = file.write_all(&[start, line, b"\n"].concat()) {
            let _best_effort = file.set_len(length);
            return Err(error);
        }
        Ok(file)
    }

    fn open(&self) -> io::Result<(File, u64)> {
        ignore(io::ErrorKind::AlreadyExists, DirBuilder::new().mode(0o700).create(&self.folder))?;
        let file = OpenOptions::new().read(true).append(true).create(true).mode(0o600).open(self.path(0))?;
        let length = file.metadata()?.len();
        Ok((file, length))
    }

    /// The last lines, oldest first.
    pub(super) fn tail(&self, count: usize) -> io::Result<VecDeque<Vec<u8>>> {
        let mut lines = VecDeque::new();
        for age in 0..FILES {
            let missing = count - lines.len();
            let file = match File::open(self.path(age)) {
                _ if missing == 0 => break,
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                file => file?,
            };
            let mut older = VecDeque::new();
            for line in BufReader::new(file).split(b'\n') {
                if older.len() == missing {
                    older.pop_front();
                }
                older.push_back(line?);
            }
            older.append(&mut lines);
            lines = older;
        }
        Ok(lines)
    }
}

fn ignore(kind: io::ErrorKind, result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == kind { Ok(()) } else { Err(error) })
}
