//! Saves the assignments, so that tasks and the data path survive a restart without managers.
//!
//! Secrets, configs and registry credentials are not saved: running tasks do not need them, and new tasks wait for a manager.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mesh_base::atomic_file::{self, ReadError};
use mesh_base::report::chain;
use mesh_model::assignment::Assignments;
use tokio::sync::watch;

use super::snapshot::AgentSnapshot;

/// Minimum time between writes.
const SAVE_INTERVAL: Duration = Duration::from_millis(200);
/// Delay after a failed write.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Pause after a pass over all assignments: a multiple of its cost, so that a burst of changes shares one pass. An
/// isolated change is not delayed.
pub(super) fn throttle_delay(assignments: &Assignments) -> Duration {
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
    Ok(atomic_file::read_json(path)?.map(without_secrets).unwrap_or_default())
}

/// Strips secrets, configs and credentials.
fn without_secrets(mut assignments: Assignments) -> Assignments {
    for assigned in assignments.tasks.values_mut() {
        assigned.secrets.clear();
        assigned.configs.clear();
        assigned.task.spec.registry_auth = None;
    }
    assignments
}

fn save(path: &Path, assignments: Assignments) -> io::Result<()> {
    atomic_file::write(path, &serde_json::to_vec(&without_secrets(assignments))?, 0o600)
}

/// Saves the assignments now and on every change, until the sender is dropped.
pub(super) async fn save_on_change(path: PathBuf, snapshot: AgentSnapshot, mut changed: watch::Receiver<()>) {
    // A file written by an older version may contain secrets.
    changed.mark_changed();
    let mut last_error = None;
    while changed.changed().await.is_ok() {
        let (path, assignments) = (path.clone(), snapshot.assignments());
        let pause = SAVE_INTERVAL.max(4 * throttle_delay(&assignments));
        // A slow disk must not block tasks.
        let saved = tokio::task::spawn_blocking(move || save(&path, assignments)).await;
        let Err(error) = saved.map_err(io::Error::other).flatten() else {
            last_error = None;
            tokio::time::sleep(pause).await;
            continue;
        };
        if last_error.replace(error.kind()) != Some(error.kind()) {
            tracing::warn!(error = chain(&error), "failed to save assignments; retrying");
        }
        if changed.has_changed().is_err() {
            return;
        }
        changed.mark_changed();
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
