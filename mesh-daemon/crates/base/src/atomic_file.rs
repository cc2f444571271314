//! Atomic replacement of state files: a crash, a power cut or a full disk leaves either the old or the new content.
//! Read errors distinguish a damaged file from a file of another version.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use thiserror::Error;

/// Failure to read a state file. No variant justifies removing the file.
#[derive(Debug, Error)]
pub enum ReadError {
    /// The file exists but cannot be read.
    #[error("read {}", path.display())]
    Io {
        /// Path of the file.
        path: PathBuf,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// The content is not valid JSON.
    #[error("{} is damaged", path.display())]
    Damaged {
        /// Path of the file.
        path: PathBuf,
        /// The syntax error, with its position.
        #[source]
        source: serde_json::Error,
    },
    /// The content is valid JSON that does not match this version's schema.
    #[error("{} was written by another version of meshd: start that version", path.display())]
    Version {
        /// Path of the file.
        path: PathBuf,
        /// The schema mismatch.
        #[source]
        source: serde_json::Error,
    },
}

/// A step of replacing a file.
#[derive(Debug, Clone, Copy)]
enum WriteStep {
    Write,
    Sync,
    Rename,
    SyncFolder,
}

/// In this order, a power cut after any step leaves a complete file.
const DURABLE: [WriteStep; 4] = [WriteStep::Write, WriteStep::Sync, WriteStep::Rename, WriteStep::SyncFolder];

/// Replaces a file atomically and durably, with the permissions `mode`. May block.
///
/// # Errors
/// The file cannot be written. The old content remains and the temporary file is removed.
pub fn write(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    replace(path, bytes, mode, &DURABLE)
}

/// Like [`write()`] but without fsync, for state that is meaningless after a reboot.
///
/// # Errors
/// As [`write()`].
pub fn write_volatile(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    replace(path, bytes, mode, &[WriteStep::Write, WriteStep::Rename])
}

/// Renames an already synced file and syncs the target directory. May block.
///
/// # Errors
/// The rename or the sync fails.
pub fn put(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    sync_folder(to)
}

/// Removes a file if it exists, and what an interrupted replacement has left of it.
///
/// # Errors
/// Either exists and cannot be removed.
pub fn remove(path: &Path) -> io::Result<()> {
    [&temp_path(path), path].into_iter().try_for_each(|path| unless_absent(fs::remove_file(path)))
}

fn unless_absent(removed: io::Result<()>) -> io::Result<()> {
    removed.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// Creates a directory and its missing parents with mode 0700. An existing directory gets that mode.
///
/// # Errors
/// A directory cannot be created, or its mode cannot be changed.
pub fn private_folder(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    set_mode(path, 0o700)
}

/// Sets the mode of a file. Writes nothing if it is right already, so that this succeeds on a read-only file system.
///
/// # Errors
/// The file does not exist, or its mode cannot be changed.
pub fn set_mode(path: &Path, mode: u32) -> io::Result<()> {
    if fs::metadata(path)?.permissions().mode() & 0o7777 == mode {
        return Ok(());
    }
    fs::set_permissions(path, fs::Permissions::from_mode(mode))
}

/// Reads a JSON state file. Returns `None` if it does not exist.
///
/// # Errors
/// The file exists but cannot be read or parsed.
pub fn read_json<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, ReadError> {
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(ReadError::Io { path: path.to_owned(), source }),
    };
    serde_json::from_slice(&bytes).map(Some).map_err(|source| {
        let path = path.to_owned();
        // Truncation causes a syntax error. A data error means that the file was written with another schema.
        if source.is_data() { ReadError::Version { path, source } } else { ReadError::Damaged { path, source } }
    })
}

fn replace(path: &Path, bytes: &[u8], mode: u32, steps: &[WriteStep]) -> io::Result<()> {
    let temp = temp_path(path);
    // A temporary file left by a crash may have another mode.
    unless_absent(fs::remove_file(&temp))?;
    let write = || {
        let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&temp)?;
        steps.iter().try_for_each(|step| match step {
            WriteStep::Write => file.write_all(bytes),
            WriteStep::Sync => file.sync_all(),
            WriteStep::Rename => fs::rename(&temp, path),
            WriteStep::SyncFolder => sync_folder(path),
        })
    };
    write().inspect_err(|_| {
        // Free the space, as the disk may be full. The first error is the one to report.
        let _ = unless_absent(fs::remove_file(&temp));
    })
}

/// Appends `.new`. Replacing the extension would give files with the same stem the same temporary path.
fn temp_path(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".new");
    name.into()
}

/// A rename is durable only after the parent directory is synced.
fn sync_folder(path: &Path) -> io::Result<()> {
    File::open(path.parent().unwrap_or(Path::new("/")))?.sync_all()
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn a_file_is_replaced_whole_whatever_a_crash_left_beside_it() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("node.json");
        fs::write(folder.path().join("node.json.new"), "half of a longer one").unwrap();
        for (text, write) in [("one", write as fn(&Path, &[u8], u32) -> _), ("two", write_volatile)] {
            write(&path, text.as_bytes(), 0o600).unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), text);
            assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        }
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
        // A failed replacement leaves no temporary file.
        let occupied = folder.path().join("folder/file");
        fs::create_dir_all(&occupied).unwrap();
        write(&occupied, b"text", 0o600).unwrap_err();
        assert_eq!(fs::read_dir(occupied.parent().unwrap()).unwrap().count(), 1);
    }

    /// Possible contents after a power cut that follows `steps`: unsynced data is lost, an unsynced rename may be lost.
    fn after_a_power_cut(steps: &[WriteStep]) -> Vec<String> {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("node.json");
        write(&path, b"old", 0o600).unwrap();
        replace(&path, b"new", 0o600, steps).unwrap();
        let (mut has_dirty_bytes, mut has_dirty_name) = (false, false);
        for step in steps {
            match step {
                WriteStep::Write | WriteStep::Sync => has_dirty_bytes = matches!(step, WriteStep::Write),
                WriteStep::Rename | WriteStep::SyncFolder => has_dirty_name = matches!(step, WriteStep::Rename),
            }
        }
        if has_dirty_bytes {
            fs::write(if temp_path(&path).exists() { temp_path(&path) } else { path.clone() }, "").unwrap();
        }
        let held = fs::read_to_string(&path).unwrap();
        write(&path, b"next", 0o600).expect("leftovers do not block the next write");
        has_dirty_name.then(|| "old".to_owned()).into_iter().chain([held]).collect()
    }

    #[test]
    fn a_power_cut_at_any_step_leaves_the_old_file_or_the_new_one() {
        let held: Vec<_> = (0..=DURABLE.len()).map(|done| after_a_power_cut(&DURABLE[..done]).join(" or ")).collect();
        assert_eq!(held, ["old", "old", "old", "old or new", "new"]);
        assert_eq!(
            after_a_power_cut(&[WriteStep::Write, WriteStep::Rename]),
            ["old", ""],
            "why a volatile file must not count"
        );
    }

    #[test]
    fn a_torn_file_is_damaged_and_a_whole_one_that_is_not_understood_is_of_another_version() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        let read = || read_json::<std::collections::BTreeMap<String, u8>>(&path);
        assert!(matches!(read(), Ok(None)));
        for (text, what) in [
            ("", "is damaged"),
            ("{\"a\":", "is damaged"),
            ("\0\0\0", "is damaged"),
            ("{\"a\":\"b\"}", "another version"),
        ] {
            fs::write(&path, text).unwrap();
            let error = read().unwrap_err().to_string();
            assert!(error.contains(what) && error.contains(path.to_str().unwrap()), "{text:?}: {error}");
        }
        fs::write(&path, "{\"a\":1}").unwrap();
        assert_eq!(read().unwrap().unwrap()["a"], 1);
    }
}
