//! The on-disk format version of the root directory, read before any other file.
//!
//! A release raises it when older ones would misread or lose its data, and migrates older data here. A missing file
//! means 1, as for version 0.1.

use std::fs;
use std::path::{Path, PathBuf};

use crate::atomic_file;

/// What this version writes, and the newest that it reads.
const FORMAT: u32 = 1;

/// The root directory was written by a newer version.
#[derive(Debug, thiserror::Error)]
#[error("{} was written by a newer meshd (format {format}, this one reads up to {FORMAT}): start that version", root.display())]
pub struct NewerError {
    root: PathBuf,
    format: u32,
}

/// Reads the format of `root`. A torn file counts as missing: the other files are validated separately.
pub(super) fn read(root: &Path) -> Result<Option<u32>, NewerError> {
    match fs::read_to_string(root.join("format")).unwrap_or_default().trim().parse() {
        Ok(format) if format > FORMAT => Err(NewerError { root: root.to_owned(), format }),
        format => Ok(format.ok()),
    }
}

/// Marks `root` with the current format.
///
/// # Errors
///
/// If it has a newer format. Nothing is modified then.
pub(super) fn claim(root: &Path) -> Result<(), NewerError> {
    let file = root.join("format");
    if read(root)? == Some(FORMAT) {
        return Ok(());
    }
    // Start even on a full disk, so that space can be freed through the API.
    if let Err(error) = atomic_file::write(&file, format!("{FORMAT}\n").as_bytes(), 0o644) {
        tracing::warn!("cannot write {}: {error}; an older meshd will not detect the newer format", file.display());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_newer_version_wrote_is_left_alone_and_all_else_is_claimed() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("format");
        claim(folder.path()).unwrap();
        assert_eq!(fs::read_to_string(&file).unwrap(), "1\n", "none: an older version, or nobody");
        for (there, after) in [("1\r\n", "1\r\n"), ("", "1\n"), ("\0\0", "1\n")] {
            fs::write(&file, there).unwrap();
            claim(folder.path()).unwrap();
            assert_eq!(fs::read_to_string(&file).unwrap(), after, "{there:?}");
        }
        fs::write(&file, "2\n").unwrap();
        let message = claim(folder.path()).unwrap_err().to_string();
        assert!(message.contains("written by a newer meshd (format 2"), "{message}");
        assert_eq!(fs::read_to_string(&file).unwrap(), "2\n");
    }

    #[test]
    fn a_folder_that_cannot_be_written_is_no_reason_not_to_start() {
        claim(Path::new("/proc")).unwrap();
    }
}
