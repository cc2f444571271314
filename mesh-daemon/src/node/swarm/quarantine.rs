//! Sets damaged swarm files aside during a restore. Crash-safe: the files come back unless the restore completed.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::atomic_file;

/// The quarantine directories. Which of them exists records the progress.
pub(crate) struct Quarantine {
    folder: PathBuf,
    /// Files are moving in or out; no restored file exists.
    moving: PathBuf,
    /// All files are quarantined; the swarm directory holds a possibly partial restore.
    kept: PathBuf,
    /// The restore is committed.
    replaced: PathBuf,
}

impl Quarantine {
    pub(crate) fn of(folder: PathBuf) -> Self {
        let beside = |name| folder.join(name);
        Self { moving: beside("moving"), kept: beside("broken"), replaced: beside("replaced"), folder }
    }

    /// Moves all files into quarantine.
    pub(crate) fn stash(&self) -> io::Result<()> {
        atomic_file::private_folder(&self.moving)?;
        move_files(&self.folder, &self.moving)?;
        atomic_file::put(&self.moving, &self.kept)
    }

    /// Rolls back to the quarantined files, if there are any.
    pub(crate) fn restore(&self) -> io::Result<()> {
        if self.kept.exists() {
            files(&self.folder)?.into_iter().try_for_each(|(path, _)| fs::remove_file(path))?;
            atomic_file::put(&self.kept, &self.moving)?;
        }
        if self.moving.exists() {
            move_files(&self.moving, &self.folder)?;
            fs::remove_dir(&self.moving)?;
        }
        remove(&self.replaced)
    }

    /// Commits the restore and deletes the quarantined files.
    pub(crate) fn replace(&self) -> io::Result<()> {
        atomic_file::put(&self.kept, &self.replaced)?;
        remove(&self.replaced)
    }

    /// Deletes all quarantine directories.
    pub(crate) fn remove(&self) -> io::Result<()> {
        [&self.kept, &self.moving, &self.replaced].into_iter().try_for_each(|folder| remove(folder))
    }
}

/// Moves files one by one, because the directory may be a mount point.
fn move_files(from: &Path, to: &Path) -> io::Result<()> {
    files(from)?.into_iter().try_for_each(|(path, name)| atomic_file::put(&path, &to.join(name)))
}

fn files(folder: &Path) -> io::Result<Vec<(PathBuf, OsString)>> {
    let entries = fs::read_dir(folder)?.collect::<io::Result<Vec<_>>>()?;
    let files = entries.into_iter().filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_file()));
    Ok(files.map(|entry| (entry.path(), entry.file_name())).collect())
}

fn remove(folder: &Path) -> io::Result<()> {
    match fs::remove_dir_all(folder) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_crash_at_any_moment_leaves_all_that_was_there_or_the_whole_backup() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| folder.path().join(name);
        let quarantine = Quarantine::of(folder.path().to_owned());
        let is_old = || {
            let names: Vec<_> = files(folder.path()).unwrap().into_iter().map(|(_, name)| name).collect();
            assert_eq!(names.len(), 2, "{names:?}");
            assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 2);
            assert_eq!(fs::read_to_string(at("node.pem")).unwrap(), "old key");
            assert_eq!(fs::read_to_string(at("raft.redb")).unwrap(), "old log");
        };
        fs::write(at("node.pem"), "old key").unwrap();
        fs::write(at("raft.redb"), "old log").unwrap();
        quarantine.restore().unwrap();
        is_old();
        // Half of them moved.
        fs::create_dir(at("moving")).unwrap();
        fs::rename(at("node.pem"), at("moving/node.pem")).unwrap();
        quarantine.restore().unwrap();
        is_old();
        // A partial restore, then a partial rollback.
        quarantine.stash().unwrap();
        assert!(files(folder.path()).unwrap().is_empty());
        fs::write(at("node.pem"), "new key").unwrap();
        fs::write(at("node.json"), "new").unwrap();
        fs::remove_file(at("node.pem")).unwrap();
        quarantine.restore().unwrap();
        is_old();
        // A committed restore with a partial cleanup.
        quarantine.stash().unwrap();
        fs::write(at("node.pem"), "new key").unwrap();
        fs::rename(at("broken"), at("replaced")).unwrap();
        fs::remove_file(at("replaced/raft.redb")).unwrap();
        quarantine.restore().unwrap();
        assert_eq!(fs::read_to_string(at("node.pem")).unwrap(), "new key");
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }
}
