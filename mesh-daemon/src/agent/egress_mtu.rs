//! Keeps the MTU of running tasks' default routes at that of the host's, which falls when a VPN comes up. The kernel drops a redirected
//! packet that is too long for its interface, and tells no one.

use std::collections::{BTreeMap, BTreeSet};

use tokio::sync::watch;

use super::task::TaskNetwork;
use super::{Host, veth};
use crate::model::id::TaskId;
use crate::report::chain;

/// Checks each task once for each MTU, until the agent stops. Adopted tasks may be from before the change.
pub(super) async fn follow(mut host: watch::Receiver<Host>, mut links: watch::Receiver<BTreeMap<TaskId, TaskNetwork>>) {
    let mut checked = BTreeSet::new();
    loop {
        let mtu = host.borrow_and_update().outside_mtu;
        let tasks: Vec<_> = links.borrow_and_update().iter().map(|(id, linked)| (*id, linked.netns.clone())).collect();
        for (task, netns) in tasks.iter().filter(|(task, _)| !checked.contains(&(*task, mtu))) {
            if let Err(error) = veth::set_outside_mtu(netns, mtu).await {
                // Most often the task has just ended.
                tracing::debug!(%task, error = chain(&error), "failed to check the MTU of the default routes");
            }
        }
        checked = tasks.iter().map(|(task, _)| (*task, mtu)).collect();
        tokio::select! {
            Ok(()) = host.changed() => {}
            changed = links.changed() => if changed.is_err() { return },
        }
    }
}
