//! Saves the assignments, so that tasks and the data path survive a restart without managers.
//!
//! Secrets, configs and registry credentials are not saved: running tasks do not need them, and new tasks wait for a manager.
//!
//! Every node hears of each task of a published service. Such a change is appended to the file as a [`Batch`], without fsync: after a loss
//! of power the backends are outdated anyway.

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

/// Pause after a pass over all assignments: a multiple of its cost, so that a burst of changes shares one pass. An
/// isolated change is not delayed.
pub(crate) fn throttle_delay(assignments: &Assignments) -> Duration {
    const DELAY_PER_ITEM: Duration = Duration::from_micros(150);
    const MAX_DELAY: Duration = Duration::from_millis(300);
    let services: usize = assignments.services.values().map(|service| 1 + service.endpoint.ports.len() / 4).sum();
    let items = services + assignments.backends.len() + assignments.tasks.len();
    DELAY_PER_ITEM.saturating_mul(u32::try_from(items).unwrap_or(u32::MAX)).min(MAX_DELAY)
}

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

/// Strips registry credentials.
fn without_credentials(mut assignments: Assignments) -> Assignments {
    for assigned in assignments.tasks.values_mut() {
        assigned.task.spec.registry_auth = None;
    }
    assignments
}

/// What the file holds.
pub(crate) struct Written {
    assignments: Assignments,
    /// The bytes that may still be appended. The batches stay shorter than what precedes them.
    room: usize,
}

/// The change between two states, if only backends differ.
fn backend_changes(mut old: Assignments, new: &Assignments) -> Option<Batch> {
    let changed = new.backends.values().filter(|backend| old.backends.get(&backend.id) != Some(backend));
    let set = changed.cloned().map(Item::Backend);
    let gone = old.backends.keys().filter(|id| !new.backends.contains_key(id)).copied().map(ItemKey::Backend);
    let batch = Batch { set: set.collect(), gone: gone.collect(), ..Batch::default() };
    old.apply(batch.clone());
    (old == *new).then_some(batch)
}

pub(crate) fn save(path: &Path, assignments: Assignments, before: Option<Written>) -> io::Result<Written> {
    let assignments = without_credentials(assignments);
    let append = |before: Written| {
        let batch = serde_json::to_vec(&backend_changes(before.assignments, &assignments)?).ok()?;
        let room = before.room.checked_sub(batch.len())?;
        OpenOptions::new().append(true).open(path).and_then(|mut file| file.write_all(&batch)).ok().map(|()| room)
    };
    if let Some(room) = before.and_then(append) {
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
        let pause = SAVE_INTERVAL.max(4 * throttle_delay(&assignments));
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
        tokio::time::sleep(if written.is_some() { pause } else { RETRY_DELAY }).await;
    }
}
