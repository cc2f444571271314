//! What the node was told, on disk: with it tasks and packet path go on after a restart, managers or not.
//!
//! Neither what secrets and configs hold nor logins to registries are in it: tasks that run need none of it, and others
//! wait for a manager.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::watch;

use super::snapshot::AgentSnapshot;
use crate::atomic_file::{self, ReadError};
use crate::model::assignment::Assignments;

/// Between two changes of the file: what follows more closely is kept together.
const SAVE_INTERVAL: Duration = Duration::from_millis(200);
/// What the disk did not take is tried again after this.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// How long to wait after a pass over the whole picture: some times what the pass costs, so that in a burst many changes share
/// one. A change that comes alone does not wait.
pub(super) fn throttle_delay(assignments: &Assignments) -> Duration {
    const DELAY_PER_ITEM: Duration = Duration::from_micros(150);
    const MAX_DELAY: Duration = Duration::from_millis(300);
    let services: usize = assignments.services.values().map(|service| 1 + service.endpoint.ports.len() / 4).sum();
    let items = services + assignments.backends.len() + assignments.tasks.len();
    DELAY_PER_ITEM.saturating_mul(u32::try_from(items).unwrap_or(u32::MAX)).min(MAX_DELAY)
}

/// What was kept; nothing if nothing was.
///
/// # Errors
///
/// If the file cannot be read, or is damaged.
pub fn load(path: &Path) -> Result<Assignments, ReadError> {
    Ok(atomic_file::read_json(path)?.map(plain).unwrap_or_default())
}

/// The same without anything secret.
fn plain(mut assignments: Assignments) -> Assignments {
    for assigned in assignments.tasks.values_mut() {
        assigned.secrets.clear();
        assigned.configs.clear();
        assigned.task.spec.registry_auth = None;
    }
    assignments
}

fn save(path: &Path, assignments: Assignments) -> io::Result<()> {
    atomic_file::write(path, &serde_json::to_vec(&plain(assignments))?, 0o600)
}

/// Keeps what is shown, now and each time that it has changed, until nobody can change it any more.
pub(super) async fn save_on_change(path: PathBuf, snapshot: AgentSnapshot, mut changed: watch::Receiver<()>) {
    // The file may be one of an older version, with secrets in it.
    changed.mark_changed();
    let mut said = None;
    while changed.changed().await.is_ok() {
        let (path, assignments) = (path.clone(), snapshot.assignments());
        let pause = SAVE_INTERVAL.max(4 * throttle_delay(&assignments));
        // A disk may take its time, and tasks do not wait for it.
        let kept = tokio::task::spawn_blocking(move || save(&path, assignments)).await;
        let Err(error) = kept.map_err(io::Error::other).flatten() else {
            said = None;
            tokio::time::sleep(pause).await;
            continue;
        };
        if said.replace(error.kind()) != Some(error.kind()) {
            tracing::warn!(%error, "what this node was told is not kept yet");
        }
        if changed.has_changed().is_err() {
            return;
        }
        changed.mark_changed();
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
