//! Keeps the logs of removed containers, until the node's limit needs their room.
//!
//! Each is a directory `kept-logs/ID` with the container's `log`, and a file that describes it. An index in memory spares the periodic
//! check of the limit a walk of them all.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use mesh_base::report::chain;
use mesh_base::{atomic_file, tree};
use mesh_model::id::TaskId;
use mesh_model::kept_log::{KeptLog, LogAuthor, LogScope};
use parking_lot::Mutex;

use super::{file_path, numbers};
use crate::oci::state_dir::StateDir;

/// Above this the oldest go, however small they are. A crash loop leaves 700 an hour.
const MAX_KEPT: usize = 10_000;
const DESCRIPTION: &str = "kept.json";
/// What the directories and the description of a log take.
const OVERHEAD_BYTES: u64 = 3 * 4096;

/// The kept logs of a node.
pub(in crate::oci) struct KeptLogs {
    root: PathBuf,
    index: Mutex<BTreeMap<TaskId, Entry>>,
}

struct Entry {
    log: KeptLog,
    bytes: u64,
}

impl KeptLogs {
    /// Reads the index. A directory without a description is what a crash has left.
    pub(in crate::oci) fn open(root: &Path) -> Self {
        let (root, mut index) = (root.join("kept-logs"), BTreeMap::new());
        for entry in fs::read_dir(&root).into_iter().flatten().flatten() {
            let directory = StateDir { path: entry.path() };
            match atomic_file::read_json::<KeptLog>(&directory.path.join(DESCRIPTION)) {
                Ok(Some(log)) => drop(
                    index.insert(log.author.task, Entry { log, bytes: measure(&directory.logs()).0 + OVERHEAD_BYTES }),
                ),
                Ok(None) | Err(_) => remove(&directory.path),
            }
        }
        Self { root, index: Mutex::new(index) }
    }

    /// Takes the log out of a container that is about to be removed, unless it is empty. Blocks.
    pub(in crate::oci) fn keep(&self, container: &StateDir, author: LogAuthor, begun_at: Timestamp) -> io::Result<()> {
        let (bytes @ 1.., Some(ended_at)) = measure(&container.logs()) else { return Ok(()) };
        let (task, log) = (author.task, KeptLog { author, begun_at, ended_at });
        let directory = self.path_of(task);
        atomic_file::private_folder(&self.root)?;
        // A task that a restore has brought back may have been removed before.
        remove(&directory.path);
        fs::create_dir(&directory.path)?;
        fs::rename(container.logs(), directory.logs())?;
        // Without a sync, which would hold up every removal. A power cut may cost the last logs.
        fs::write(directory.path.join(DESCRIPTION), serde_json::to_vec(&log)?)
            .inspect_err(|_| remove(&directory.path))?;
        self.index.lock().insert(task, Entry { log, bytes: bytes + OVERHEAD_BYTES });
        Ok(())
    }

    pub(in crate::oci) fn list(&self, scope: &LogScope) -> Vec<KeptLog> {
        self.index
            .lock()
            .values()
            .filter(|entry| entry.log.author.is_in(scope))
            .map(|entry| entry.log.clone())
            .collect()
    }

    /// The directory with a task's log, if that is kept.
    pub(in crate::oci) fn directory(&self, task: TaskId) -> Option<StateDir> {
        self.index.lock().contains_key(&task).then(|| self.path_of(task))
    }

    pub(super) fn bytes(&self) -> u64 {
        self.index.lock().values().map(|entry| entry.bytes).sum()
    }

    /// Removes the oldest logs until the others fit into `room`, and returns their bytes. Blocks.
    pub(in crate::oci) fn shrink_to(&self, room: u64) -> u64 {
        let mut all =
            Vec::from_iter(self.index.lock().iter().map(|(task, entry)| (entry.log.ended_at, *task, entry.bytes)));
        let mut total: u64 = all.iter().map(|(.., bytes)| bytes).sum();
        if total > room || all.len() > MAX_KEPT {
            all.sort_unstable_by(|one, other| other.cmp(one));
        }
        while total > room || all.len() > MAX_KEPT {
            let Some((_, task, bytes)) = all.pop() else { break };
            self.index.lock().remove(&task);
            remove(&self.path_of(task).path);
            total -= bytes;
        }
        total
    }

    fn path_of(&self, task: TaskId) -> StateDir {
        StateDir { path: self.root.join(task.to_string()) }
    }
}

/// The bytes of a log without its holes, and the time of its last line.
fn measure(logs: &Path) -> (u64, Option<Timestamp>) {
    let files =
        numbers(logs).unwrap_or_default().into_iter().filter_map(|number| fs::metadata(file_path(logs, number)).ok());
    files.fold((0, None), |(bytes, latest), file| {
        let modified = file.modified().ok().and_then(|time| Timestamp::try_from(time).ok());
        (bytes + file.len().min(file.blocks() * 512), latest.max(modified))
    })
}

fn remove(path: &Path) {
    if let Err(error) = super::if_present(tree::remove(path)) {
        tracing::warn!(path = %path.display(), error = chain(&error), "failed to remove the log of a former task");
    }
}

#[test]
fn the_oldest_logs_go_first_and_the_others_outlast_a_restart() {
    let root = tempfile::tempdir().unwrap();
    let (kept, scope) = (KeptLogs::open(root.path()), LogScope::Stack("shop".to_owned()));
    for (number, text) in [(1, "first"), (2, ""), (3, "third"), (4, "fourth")] {
        let container = StateDir { path: root.path().join(number.to_string()) };
        fs::create_dir_all(container.logs()).unwrap();
        fs::write(container.logs().join("1"), text).unwrap();
        let written = std::time::UNIX_EPOCH + std::time::Duration::from_secs(10 - number);
        fs::File::open(container.logs().join("1")).unwrap().set_modified(written).unwrap();
        let author = LogAuthor {
            task: TaskId::from_u128(number.into()),
            slot: "shop_web.1".to_owned(),
            service_id: mesh_model::id::ServiceId::from_u128(9),
            service_name: "shop_web".to_owned(),
            stack: "shop".to_owned(),
        };
        kept.keep(&container, author, Timestamp::UNIX_EPOCH).unwrap();
    }
    let tasks = |kept: &KeptLogs| Vec::from_iter(kept.list(&scope).iter().map(|log| log.author.task.to_u128()));
    assert_eq!(tasks(&kept), [1, 3, 4]);
    kept.shrink_to(kept.bytes() - 1);
    let kept = KeptLogs::open(root.path());
    assert_eq!((tasks(&kept), kept.list(&LogScope::Stack("sho".to_owned()))), (vec![1, 3], Vec::new()));
    assert_eq!(fs::read(kept.directory(TaskId::from_u128(3)).unwrap().logs().join("1")).unwrap(), b"third");
    assert_eq!((kept.shrink_to(0), fs::read_dir(root.path().join("kept-logs")).unwrap().count()), (0, 0));
}
