//! A log of JSON lines in a fixed number of files. When the newest is full, the oldest is deleted.

use std::collections::VecDeque;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, BufRead as _, BufReader, SeekFrom, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, OpenOptionsExt as _};
use std::path::PathBuf;

/// Files per log: `NAME.log`, then `NAME.log.1` and so on.
const FILES: u64 = 4;
/// The end of a file in which its last lines are first sought. That doubles until it has enough of them.
const TAIL_BYTES: u64 = 64 << 10;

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
            let mut older = last_lines(file, missing)?;
            older.append(&mut lines);
            lines = older;
        }
        Ok(lines)
    }
}

/// The last lines of a file, oldest first. `count` is not zero.
fn last_lines(mut file: impl io::Read + io::Seek, count: usize) -> io::Result<VecDeque<Vec<u8>>> {
    let (length, mut window) = (file.seek(SeekFrom::End(0))?, TAIL_BYTES);
    loop {
        let start = file.seek(SeekFrom::Start(length.saturating_sub(window)))?;
        let mut lines = VecDeque::new();
        // The window may begin within a line.
        for line in BufReader::new(&mut file).split(b'\n').skip(usize::from(start > 0)) {
            if lines.len() == count {
                lines.pop_front();
            }
            lines.push_back(line?);
        }
        if start == 0 || lines.len() == count {
            return Ok(lines);
        }
        window = window.saturating_mul(2);
    }
}

fn ignore(kind: io::ErrorKind, result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == kind { Ok(()) } else { Err(error) })
}

#[test]
fn the_last_lines_are_whole_wherever_a_window_begins() {
    let lines = Vec::from_iter((0..50_000).map(|number| number.to_string().into_bytes()));
    let text = [lines.join(&b'\n'), b"\n".to_vec()].concat();
    for count in [1, 10_922, 10_923, 30_000, 60_000] {
        let found = last_lines(io::Cursor::new(&text), count).unwrap();
        assert!(found.iter().eq(&lines[lines.len().saturating_sub(count)..]), "{count}");
    }
}
