//! Saves the assignments, so that tasks and the data path survive a restart without managers.
//!
//! Secrets, configs, registry credentials and the keys of sites are not saved: running tasks do not need them, and new tasks wait for a manager.
//!
//! A change is appended to the file as a [`Batch`]. One of backends alone is not synced: every node hears of each task of a published service,
//! and after a loss of power the backends are outdated anyway.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use mesh_base::atomic_file::{self, ReadError};
use mesh_base::report::chain;
use mesh_model::assignment::{Assignments, Batch, Item, ItemKey};
use serde::Deserialize as _;
use tokio::sync::watch;

/// Minimum time between writes.
const SAVE_INTERVAL: Duration = Duration::from_millis(200);
/// Delay after a failed write.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Loads the saved assignments; empty if there is no file.
///
/// # Errors
///
/// If the file cannot be read, or is damaged.
pub fn load(path: &Path) -> Result<Assignments, ReadError> {
    let bytes = fs::read(path).unwrap_or_default();
    let mut json = serde_json::Deserializer::from_slice(&bytes);
    let Ok(mut assignments) = Assignments::deserialize(&mut json) else {
        // Tells a missing file from a damaged one.
        return Ok(atomic_file::read_json(path)?.map(without_credentials).unwrap_or_default());
    };
    json.into_iter().map_while(Result::ok).for_each(|batch| assignments.apply(batch));
    Ok(without_credentials(assignments))
}

/// Strips registry credentials, and the keys of certificates.
fn without_credentials(mut assignments: Assignments) -> Assignments {
    let tasks = assignments.tasks.iter().filter(|(_, assigned)| assigned.task.spec.registry_auth.is_some());
    for id in Vec::from_iter(tasks.map(|(id, _)| *id)) {
        assignments.tasks.get_mut(&id).into_iter().for_each(|assigned| assigned.task.spec.registry_auth = None);
    }
    for id in Vec::from_iter(assignments.certificates.keys().copied()) {
        assignments.certificates.get_mut(&id).into_iter().for_each(|certificate| certificate.key.0.clear());
    }
    assignments
}

/// What the file holds.
pub(crate) struct Written {
    assignments: Assignments,
    /// The bytes that may still be appended. The batches stay shorter than what precedes them.
    room: usize,
}

/// Appends a change, and returns the room that is left. None if the file must be written anew, as it must to lose a task's environment.
fn append(path: &Path, batch: &Batch, room: usize) -> Option<usize> {
    if batch.gone.iter().any(|key| matches!(key, ItemKey::Task(_))) {
        return None;
    }
    let json = serde_json::to_vec(batch).ok()?;
    let room = room.checked_sub(json.len())?;
    let mut file = OpenOptions::new().append(true).open(path).ok()?;
    file.write_all(&json).ok()?;
    let mut keys = batch.set.iter().map(Item::key).chain(batch.gone.iter().copied());
    (keys.all(|key| matches!(key, ItemKey::Backend(_))) || file.sync_data().is_ok()).then_some(room)
}

pub(crate) fn save(path: &Path, assignments: Assignments, before: Option<Written>) -> io::Result<Written> {
    let assignments = without_credentials(assignments);
    if let Some(room) =
        before.and_then(|before| append(path, &assignments.changes_since(&before.assignments), before.room))
    {
        return Ok(Written { assignments, room });
    }
    let whole = serde_json::to_vec(&assignments)?;
    atomic_file::write(path, &whole, 0o600)?;
    Ok(Written { assignments, room: whole.len() - 1 })
}

/// Saves the assignments now and on every change, until the sender is dropped.
pub(crate) async fn save_on_change(
    path: PathBuf,
    latest: watch::Receiver<Assignments>,
    mut changed: watch::Receiver<()>,
) {
    // A file written by an older version may contain secrets.
    changed.mark_changed();
    let (mut last_error, mut written) = (None, None);
    loop {
        let is_last = changed.changed().await.is_err();
        let (path, assignments, before) = (path.clone(), latest.borrow().clone(), written.take());
        // A slow disk must not block tasks.
        let saved = tokio::task::spawn_blocking(move || save(&path, assignments, before)).await;
        match saved.map_err(io::Error::other).flatten() {
            Ok(now) => (last_error, written) = (None, Some(now)),
            Err(error) if last_error.replace(error.kind()) == Some(error.kind()) => {}
            Err(error) => tracing::warn!(error = chain(&error), "failed to save assignments; retrying"),
        }
        if is_last {
            return;
        }
        if changed.has_changed().is_err() {
            continue;
        }
        if written.is_none() {
            changed.mark_changed();
        }
        tokio::time::sleep(if written.is_some() { SAVE_INTERVAL } else { RETRY_DELAY }).await;
    }
}
