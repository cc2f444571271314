//! Files that the daemon reads when it starts. Each is replaced as a whole: a crash, a loss of power or a full disk
//! leaves the old one or the new one. One that cannot be read is told as what it is: damaged, or of another version.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use thiserror::Error;

/// Why a file was not read. None of these is a reason to remove it.
#[derive(Debug, Error)]
pub enum ReadError {
    /// It is there.
    #[error("read {}", path.display())]
    Io {
        /// Which file.
        path: PathBuf,
        /// Why not.
        #[source]
        source: io::Error,
    },
    /// Its text is none that was ever written.
    #[error("{} is damaged", path.display())]
    Damaged {
        /// Which file.
        path: PathBuf,
        /// Where.
        #[source]
        source: serde_json::Error,
    },
    /// It is whole, and has what this version does not know.
    #[error("{} was written by another version of meshd: start that one", path.display())]
    Version {
        /// Which file.
        path: PathBuf,
        /// What is not known.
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

/// Whichever of them is the last before the power fails, the file is whole.
const DURABLE: [WriteStep; 4] = [WriteStep::Write, WriteStep::Sync, WriteStep::Rename, WriteStep::SyncFolder];

/// Replaces a file, for its owner only where `mode` is 0600. It is on the disk when this returns. May block.
///
/// # Errors
/// If it cannot be written; then what was there before still is, and nothing is left beside it.
pub fn write(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    replace(path, bytes, mode, &DURABLE)
}

/// As [`write()`], for what means nothing any more once the machine has lost its power: nobody waits for the disk.
///
/// # Errors
/// As [`write()`].
pub fn write_volatile(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    replace(path, bytes, mode, &[WriteStep::Write, WriteStep::Rename])
}

/// Moves what is whole, and on the disk, to its place. It is there for good when this returns. May block.
///
/// # Errors
/// If it cannot be moved.
pub fn put(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    sync_folder(to)
}

/// Makes a folder that only its owner may enter, and those that lead to it.
///
/// # Errors
/// If it cannot be made.
pub fn private_folder(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Reads JSON that was written here; None if there is none.
///
/// # Errors
/// If it is there and cannot be read, or not be understood.
pub fn read_json<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, ReadError> {
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(ReadError::Io { path: path.to_owned(), source }),
    };
    serde_json::from_slice(&bytes).map(Some).map_err(|source| {
        let path = path.to_owned();
        // A part of a file is no JSON; JSON that says something else was written so.
        if source.is_data() { ReadError::Version { path, source } } else { ReadError::Damaged { path, source } }
    })
}

fn replace(path: &Path, bytes: &[u8], mode: u32, steps: &[WriteStep]) -> io::Result<()> {
    let beside = temp_path(path);
    // What a crash left may have another mode.
    remove(&beside)?;
    let write = || {
        let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&beside)?;
        steps.iter().try_for_each(|step| match step {
            WriteStep::Write => file.write_all(bytes),
            WriteStep::Sync => file.sync_all(),
            WriteStep::Rename => fs::rename(&beside, path),
            WriteStep::SyncFolder => sync_folder(path),
        })
    };
    write().inspect_err(|_| {
        // The first error is the one to tell. On a full disk its room is needed.
        let _ = remove(&beside);
    })
}

/// `node.json.new`: two files that differ in their extension alone are not written in one place.
fn temp_path(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".new");
    name.into()
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// A name is on the disk once its folder is.
fn sync_folder(path: &Path) -> io::Result<()> {
    File::open(path.parent().unwrap_or(Path::new("/")))?.sync_all()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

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
        // It cannot be replaced: nothing stays beside it.
        let place = folder.path().join("folder/file");
        fs::create_dir_all(&place).unwrap();
        write(&place, b"text", 0o600).unwrap_err();
        assert_eq!(fs::read_dir(place.parent().unwrap()).unwrap().count(), 1);
    }

    /// What the file may hold if the power fails after these steps: bytes that were not synced are lost, and a name that was
    /// not synced may be.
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
        write(&path, b"next", 0o600).expect("what the cut has left is in nobody's way");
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
