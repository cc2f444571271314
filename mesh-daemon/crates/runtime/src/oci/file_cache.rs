//! Keeps one parsed state file of each container, so that a listing costs a `stat` instead of a read.
//!
//! The file stays the truth: an entry counts only while the file has the inode, size and ctime with which it was read.

use std::collections::{HashMap, HashSet};
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use jiff::Timestamp;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;

use super::state_dir;
use crate::{ContainerId, RuntimeError};

/// A younger file could change again and keep its ctime, which some file systems count in whole seconds.
const MIN_AGE_SECONDS: i64 = 2;

/// It has an entry for each container of the last listing at most.
pub(super) struct FileCache<T>(Mutex<HashMap<ContainerId, (Signature, T)>>);

#[derive(PartialEq, Eq)]
struct Signature {
    inode: u64,
    size: u64,
    ctime: (i64, i64),
}

impl Signature {
    fn of(file: &Metadata) -> Self {
        Self { inode: file.ino(), size: file.size(), ctime: (file.ctime(), file.ctime_nsec()) }
    }
}

impl<T> Default for FileCache<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T: Clone + DeserializeOwned> FileCache<T> {
    /// Returns what [`state_dir::read`] would. `now` is a time before this call.
    pub(super) fn read(&self, id: &ContainerId, path: &Path, now: Timestamp) -> Result<Option<T>, RuntimeError> {
        // The signature is taken first, so a change during the read outdates the entry.
        let Ok(signature) = fs::metadata(path).map(|file| Signature::of(&file)) else { return state_dir::read(path) };
        if let Some((_, content)) = self.0.lock().get(id).filter(|(known, _)| *known == signature) {
            return Ok(Some(content.clone()));
        }
        let content = state_dir::read::<T>(path)?;
        if let Some(content) = content.as_ref().filter(|_| signature.ctime.0 + MIN_AGE_SECONDS <= now.as_second()) {
            self.0.lock().insert(id.clone(), (signature, content.clone()));
        }
        Ok(content)
    }

    /// Forgets all other containers.
    pub(super) fn retain(&self, present: &HashSet<&ContainerId>) {
        self.0.lock().retain(|id, _| present.contains(id));
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    thread_local! {
        static PARSED: Cell<usize> = const { Cell::new(0) };
    }

    /// A number that counts how often it is parsed.
    #[derive(Clone, serde::Deserialize)]
    #[serde(from = "u32")]
    struct Counted(u32);

    impl From<u32> for Counted {
        fn from(number: u32) -> Self {
            PARSED.set(PARSED.get() + 1);
            Self(number)
        }
    }

    #[test]
    fn a_file_is_parsed_again_only_while_it_is_young_or_once_it_has_changed() {
        let (folder, cache, id) = (tempfile::tempdir().unwrap(), FileCache::default(), ContainerId("a".to_owned()));
        let path = folder.path().join("file");
        let read = |now| cache.read(&id, &path, now).map(|content| (content.map(|Counted(it)| it), PARSED.get()));
        state_dir::write_volatile(&path, &1).unwrap();
        let written = Timestamp::from_second(fs::metadata(&path).unwrap().ctime()).unwrap();
        for (now, parsed) in [(written, 1), (written, 2), (Timestamp::MAX, 3), (Timestamp::MAX, 3)] {
            assert_eq!(read(now).unwrap(), (Some(1), parsed));
        }
        state_dir::write_volatile(&path, &2).unwrap();
        assert_eq!(read(Timestamp::MAX).unwrap(), (Some(2), 4));
        cache.retain(&HashSet::new());
        assert_eq!(read(Timestamp::MAX).unwrap(), (Some(2), 5));
        fs::write(&path, "").unwrap();
        assert!(read(Timestamp::MAX).is_err());
        fs::remove_file(&path).unwrap();
        assert_eq!(read(Timestamp::MAX).unwrap(), (None, 5));
    }
}
