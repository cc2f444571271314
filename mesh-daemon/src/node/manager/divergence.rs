//! Takes a manager out of service whose state differs from the leader's. It alone may have acknowledged writes, so those are saved first.

use std::path::PathBuf;

use jiff::Timestamp;

use super::Manager;
use crate::atomic_file;
use crate::cluster::backup;
use crate::model::id::NodeId;
use crate::node::error::NodeError;
use crate::report::chain;
use crate::store::View;

/// Saves the state and retires the log. Returns the error that says how to go on.
///
/// The backup lies beside the swarm's folder of backups, which a demotion removes.
pub(crate) async fn retire(manager: &Manager, view: View, own: NodeId, folder: PathBuf, now: Timestamp) -> NodeError {
    let file = folder.join(format!("{}.diverged.backup", now.strftime("%Y-%m-%dT%H%M%SZ")));
    let shown = file.display().to_string();
    let save = move || {
        atomic_file::private_folder(&folder)?;
        atomic_file::write(&file, &backup::write(&view).map_err(std::io::Error::other)?, 0o600)
    };
    let stopped =
        "this manager has stopped, because its state differs from the leader's; did a manager return from an old disk?";
    let reason = match tokio::task::spawn_blocking(save).await.map_err(std::io::Error::other).flatten() {
        // The next start finds the difference again.
        Err(error) => {
            format!("{stopped} Failed to save its state to {shown}: {}; mend that, and restart meshd", chain(&error))
        }
        Ok(()) => {
            let reason = format!(
                "{stopped} Its state is saved in {shown}. To keep the leader's, run `docker node demote {own}` and then `docker node \
                 promote {own}` on another manager; to keep this one, see \"Managers that differ\" in operations.md"
            );
            if let Err(error) = manager.raft.retire(reason.clone()).await {
                tracing::warn!(error = chain(&error), "failed to mark the Raft log as retired");
            }
            reason
        }
    };
    crate::cluster::raft::StartError::Retired(reason).into()
}
