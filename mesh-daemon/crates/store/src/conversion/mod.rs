//! Converts the objects that versions up to 0.3 have stored. No other code knows their forms.
//!
//! A log must replay as it did when it was written, and on every manager alike. So loading changes no object: the fields that the model has
//! dropped stay among its [unknown](mesh_model::unknown) ones. [`convert`] then rewrites the objects by ordinary transactions. A leader calls
//! it before it starts its controllers, and a recovery before it edits the state.

mod homes;
mod networks;
#[cfg(test)]
mod tests;

use mesh_model::cluster::{Cluster, SharedKey};
use mesh_model::id::TaskId;
use mesh_model::task::Task;

use super::{Error, Store, Tables, Tx};

/// The format of a converted swarm. It is the first with volumes and with a [lineage](super::Lineage).
const CONVERTED: u32 = 8;
/// The format of version 0.1, which published ports on one interface only.
const FIRST: u32 = 1;
/// The subsystem of the IPsec secrets of version 0.1, from which any node could derive all keys.
const SHARED_ESP: &str = "esp";
/// Marks the error of a task that has used up its restart attempts. Versions up to 0.3 recorded that in no other way.
const AT_LIMIT: &str = "not restarted: the limit of";

/// Whether [`convert`] has anything to do.
#[must_use]
pub fn is_due(view: &Tables) -> bool {
    view.cluster().is_some_and(|cluster| is_outdated(cluster))
        || homes::exist(view)
        || !networks::misnumbered(view).is_empty()
        || !unmarked_last_attempts(view).is_empty()
}

/// Converts all objects. Each step finds its work in the objects, so the next call completes an interrupted one.
///
/// # Errors
///
/// If an old field cannot be decoded, or a write fails.
pub async fn convert(store: &Store, term: Option<u64>) -> Result<(), Error> {
    // The format rises first, because the later steps write what only that format has.
    store.update_fenced(term, convert_cluster).await?;
    homes::convert(store, term).await?;
    let view = store.view();
    let (networks, tasks) = (networks::misnumbered(&view), unmarked_last_attempts(&view));
    store.batch(term, &networks, |tx, id| networks::renumber(tx, *id)).await.map_err(|(_, error)| error)?;
    store.batch(term, &tasks, |tx, id| mark_last_attempt(tx, *id)).await.map_err(|(_, error)| error)
}

/// Whether the transaction that has led to this state is part of the lineage. A replay must begin the chain where version 0.4 did.
pub(super) fn has_lineage(view: &Tables) -> bool {
    view.cluster().is_some_and(|cluster| cluster.format >= CONVERTED)
}

fn is_outdated(cluster: &Cluster) -> bool {
    cluster.format < CONVERTED || cluster.shared_keys.iter().any(|key| key.subsystem == SHARED_ESP)
}

fn convert_cluster(tx: &mut Tx) -> Result<(), Error> {
    let Some(id) = tx.cluster().filter(|cluster| is_outdated(cluster)).map(|cluster| cluster.id) else { return Ok(()) };
    tx.modify::<Cluster>(id, |cluster| {
        cluster.had_first_format |= cluster.format == FIRST;
        cluster.raise(CONVERTED);
        // Such a secret serves pairs as well as a new one, because their keys also need a node's private key.
        for key in cluster.shared_keys.iter_mut().filter(|key| key.subsystem == SHARED_ESP) {
            SharedKey::ESP_PAIRS.clone_into(&mut key.subsystem);
        }
    })
}

fn unmarked_last_attempts(view: &Tables) -> Vec<TaskId> {
    let is_unmarked =
        |task: &Task| !task.is_last_attempt && task.status.reason.is_none() && task.status.err.contains(AT_LIMIT);
    view.tasks().iter().filter(|task| is_unmarked(task)).map(|task| task.id).collect()
}

fn mark_last_attempt(tx: &mut Tx, id: TaskId) -> Result<(), Error> {
    if tx.tasks().get(id).is_none() {
        return Ok(());
    }
    tx.modify::<Task>(id, |task| task.is_last_attempt = true)
}
