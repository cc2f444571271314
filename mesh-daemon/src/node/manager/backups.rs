//! Automatic backups on managers, for `meshctl swarm restore`.
//!
//! A backup is made every hour, and the last of each day is kept. Another is made after an upgrade, before the new
//! meshd changes anything. Backups survive `docker swarm leave`, which precedes a restore.

use std::fs;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use jiff::Timestamp;

use crate::atomic_file;
use crate::cluster::backup::{self, BackupError};
use crate::model::id::ClusterId;
use crate::node::error::NodeError;
use crate::store::{View, conversion};

/// Time between backups.
const BACKUP_INTERVAL: Duration = Duration::from_hours(1);
/// How many of each kind are kept.
const MAX_BACKUPS: usize = 7;
/// File name suffixes of daily and of pre-upgrade backups.
const KINDS: [&str; 2] = [".day.backup", ".upgrade.backup"];

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Backup(#[from] BackupError),
    #[error("write to {}", folder.display())]
    Folder {
        folder: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// Writes a backup if one is due. A failure is logged, and the next call tries again.
pub(crate) fn back_up(view: &View, folder: &Path, now: Timestamp) {
    if let Err(error) = back_up_if_due(view, folder, now, &program()) {
        tracing::warn!(error = &error as &dyn std::error::Error, "automatic backup failed");
    }
}

/// Whether there is a folder for the backups of a swarm.
pub(crate) fn exist(folder: &Path, cluster: ClusterId) -> bool {
    folder.join(cluster.to_string()).exists()
}

/// Removes the backups of a swarm.
pub(crate) fn remove(folder: &Path, cluster: ClusterId) -> Result<(), NodeError> {
    let folder = folder.join(cluster.to_string());
    crate::tree::remove(&folder).map_err(|source| NodeError::Backups { folder, source })
}

/// Removes a swarm's unencrypted backups, before its keys are locked.
pub(crate) fn remove_unencrypted(folder: &Path, cluster: ClusterId) -> Result<(), NodeError> {
    let folder = folder.join(cluster.to_string());
    match remove_open(&folder) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => Err(NodeError::Backups { folder, source }),
        _ => Ok(()),
    }
}

/// Identifies the running binary, to detect an upgrade.
fn program() -> String {
    use std::os::unix::fs::MetadataExt as _;
    fs::metadata("/proc/self/exe").map(|file| format!("{} {}", file.len(), file.mtime())).unwrap_or_default()
}

/// Writes a backup into the swarm's folder if one is due, and prunes old ones.
fn back_up_if_due(view: &View, folder: &Path, now: Timestamp, program: &str) -> Result<(), Error> {
    let Some(cluster) = view.cluster() else { return Ok(()) };
    let folder = &folder.join(cluster.id.to_string());
    let failed = |source| Error::Folder { folder: folder.clone(), source };
    atomic_file::private_folder(folder).map_err(failed)?;
    if !cluster.unlock_key.0.is_empty() {
        remove_open(folder).map_err(failed)?;
    }
    let mark = folder.join(".meshd");
    let is_upgraded = fs::read_to_string(&mark).map_or_else(|_| conversion::is_due(view), |before| before != program);
    let days = names(folder, KINDS[0]).map_err(failed)?;
    // Ignore backups dated in the future: the clock was set back.
    let newest = days.iter().filter_map(|name| made_at(name)).filter(|made| *made <= now).max();
    let is_recent = |made: Timestamp| now.duration_since(made).unsigned_abs() < BACKUP_INTERVAL;
    let [day, upgrade] = KINDS;
    let kind = match (is_upgraded, newest.is_some_and(is_recent)) {
        (true, _) => upgrade,
        (false, false) => day,
        (false, true) => return Ok(()),
    };
    let file = folder.join(format!("{}{kind}", now.strftime("%Y-%m-%dT%H%M%SZ")));
    atomic_file::write(&file, &backup::write(view)?, 0o600).map_err(failed)?;
    atomic_file::write(&mark, program.as_bytes(), 0o600).map_err(failed)?;
    let names = names(folder, kind).map_err(failed)?;
    replaced(&names, kind == day).into_iter().try_for_each(|name| fs::remove_file(folder.join(name))).map_err(failed)
}

/// The backups to prune, given `names` oldest first: all but the last of each day, and all beyond `MAX_BACKUPS`.
fn replaced(names: &[String], by_day: bool) -> Vec<&String> {
    let of_day = |name: &str| name.split('T').next().map(str::to_owned);
    let is_last = |at: usize| !by_day || names.get(at + 1).is_none_or(|next| of_day(next) != of_day(&names[at]));
    let (last, mut old): (Vec<_>, Vec<_>) = (0..names.len()).partition(|at| is_last(*at));
    old.extend(last.iter().take(last.len().saturating_sub(MAX_BACKUPS)));
    old.into_iter().filter_map(|at| names.get(at)).collect()
}

/// The backups of a kind, the oldest first.
fn names(folder: &Path, kind: &str) -> io::Result<Vec<String>> {
    let all: Vec<_> = fs::read_dir(folder)?.collect::<io::Result<_>>()?;
    let names = all.iter().filter_map(|entry| entry.file_name().into_string().ok());
    let mut names: Vec<_> = names.filter(|name| name.ends_with(kind)).collect();
    names.sort();
    Ok(names)
}

fn made_at(name: &str) -> Option<Timestamp> {
    let (text, _) = name.split_once("Z.")?;
    Timestamp::strptime("%Y-%m-%dT%H%M%S%z", format!("{text}+0000")).ok()
}

/// Removes unencrypted backups: with autolock, no file may expose the swarm without the unlock key.
fn remove_open(folder: &Path) -> io::Result<()> {
    for kind in KINDS {
        for name in names(folder, kind)? {
            let path = folder.join(name);
            let mut start = [0; backup::START];
            let is_sealed = fs::File::open(&path)?.read_exact(&mut start).is_ok() && backup::is_sealed(&start);
            if !is_sealed {
                fs::remove_file(path)?;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::clock::Clock;
    use crate::model::cluster::Cluster;
    use crate::model::payload::Payload;
    use crate::store::Store;

    fn at(hours: i64) -> Timestamp {
        Timestamp::from_second(1_800_000_000 + hours * 3600).unwrap()
    }

    fn kept(folder: &Path) -> [usize; 2] {
        KINDS.map(|kind| names(folder, kind).unwrap().len())
    }

    #[tokio::test]
    async fn there_is_one_of_each_day_and_one_from_before_each_upgrade_and_none_that_a_lock_would_not_cover() {
        let store = Store::local(Clock::new(|| Timestamp::UNIX_EPOCH));
        let (root, id) = (tempfile::tempdir().unwrap(), ClusterId::from_u128(7));
        let folder = root.path().join(id.to_string());
        let look = |hours, program: &str| back_up_if_due(&store.view(), root.path(), at(hours), program).unwrap();
        look(0, "1");
        assert!(!folder.exists(), "it knows of no swarm yet");
        store.update(|tx| tx.create(Cluster::new(id))).await.unwrap();
        look(0, "1");
        let first = names(&folder, KINDS[0]).unwrap();
        look(0, "1");
        assert_eq!(names(&folder, KINDS[0]).unwrap(), first);
        // It is eight in the morning.
        for hour in 1..=16 {
            look(hour, "1");
        }
        assert_eq!(
            (kept(&folder), names(&folder, KINDS[0]).unwrap() == first),
            ([2, 0], false),
            "the last of each day"
        );
        look(16, "2");
        look(16, "2");
        assert_eq!(kept(&folder), [2, 1]);
        for day in 2..20 {
            look(24 * day, "2");
        }
        assert_eq!(kept(&folder), [MAX_BACKUPS, 1]);
        let newest = names(&folder, KINDS[0]).unwrap().pop().unwrap();
        assert_eq!(made_at(&newest), Some(at(24 * 19)));
        let recovered = backup::read(&fs::read(folder.join(newest)).unwrap(), None).unwrap();
        assert_eq!(recovered.replica.view().cluster().unwrap().id, id);
        // The clock was a year ahead: the next one is not awaited for a year.
        look(24 * 365, "2");
        look(24 * 20, "2");
        let before = names(&folder, KINDS[0]).unwrap();
        look(24 * 20, "2");
        assert_eq!(names(&folder, KINDS[0]).unwrap(), before);

        let lock =
            |tx: &mut crate::store::Tx| tx.modify::<Cluster>(id, |cluster| cluster.unlock_key = Payload(vec![3; 32]));
        store.update(lock).await.unwrap();
        for _ in 0..2 {
            look(24 * 20 + 1, "2");
            assert_eq!(kept(&folder), [1, 0], "what is left is sealed");
        }
        for _ in 0..2 {
            remove(root.path(), id).unwrap();
            assert!(!folder.exists());
        }
    }
}
