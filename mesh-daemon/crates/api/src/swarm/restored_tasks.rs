//! Stops the tasks of a restored backup that run on an outdated copy of their volume, and verifies the others. Only the nodes know what
//! has run since the backup.

use std::time::Duration;

use mesh_model::task::Task;
use mesh_store::{
    FoundVolumes, confirm_home, confirming_tasks, hold_slot, replaced_tasks, surviving_tasks, verified_tasks,
};

use super::node_volumes::find_volumes;
use crate::ApiContext;

/// The time between two looks for nodes that have returned.
const INTERVAL: Duration = Duration::from_secs(2);

/// Asks each node once, for as long as such tasks run. Every manager does, and a restored swarm begins with one.
pub(crate) async fn watch(api: &ApiContext) {
    let (mut found, mut recovered_at) = (FoundVolumes::new(), None);
    loop {
        tokio::time::sleep(INTERVAL).await;
        let view = api.node.stores().borrow().as_ref().map(mesh_store::Store::view);
        let Some(view) = view.filter(|view| surviving_tasks(view).next().is_some()) else {
            found.clear();
            continue;
        };
        // Answers from before a recovery say nothing of what runs now.
        let latest = view.cluster().and_then(|cluster| Some(cluster.recovery.as_ref()?.at));
        if std::mem::replace(&mut recovered_at, latest) != latest {
            found.clear();
        }
        let answers = find_volumes(api, &view, "", &found).await;
        let has_news = !answers.is_empty();
        found.extend(answers);
        let now = api.node.now();
        for task in verified_tasks(&view, &found, now) {
            if let Err(error) = api.update(|tx| Ok(tx.modify::<Task>(task, |it| it.is_unverified = false)?)).await {
                tracing::debug!(%task, %error, "failed to mark a restored task as verified; retrying");
            }
        }
        for task in confirming_tasks(&view, &found) {
            if let Err(error) = api.update(|tx| Ok(confirm_home(tx, task)?)).await {
                tracing::debug!(%task, %error, "failed to confirm the home of a restored task; retrying");
            }
        }
        // An unverified task may have come back after the last answer.
        if !has_news && !surviving_tasks(&view).any(|(_, task)| task.is_unverified) {
            continue;
        }
        for task in replaced_tasks(&view, &found) {
            tracing::warn!(%task, "stopping a restored task, because its slot has since run on another node");
            if let Err(error) = api.update(|tx| Ok(hold_slot(tx, task, now)?)).await {
                tracing::warn!(%task, %error, "failed to stop a restored task; retrying");
                found.clear();
            }
        }
    }
}
