//! Keeps the MTUs of running tasks' links and routes at those that a new task would get. The host's change when a VPN comes up, or jumbo
//! frames are switched on. The kernel drops a redirected packet that is too long for its interface, and tells no one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mesh_base::report::chain;
use mesh_datapath::Desired;
use mesh_model::id::TaskId;
use tokio::sync::watch;

use super::task_network::TaskNetwork;
use super::veth::{self, Mtus};
use crate::Host;

/// Checks each task once for each set of MTUs, until the agent stops. Adopted tasks may be from before the change.
pub(crate) async fn follow(
    mut host: watch::Receiver<Host>,
    links: watch::Receiver<BTreeMap<TaskId, TaskNetwork>>,
    mut desired: watch::Receiver<Option<Arc<Desired>>>,
) {
    let mut checked = BTreeMap::new();
    loop {
        let current = host.borrow_and_update().clone();
        let mut of_links =
            desired.borrow_and_update().as_ref().map(|desired| by_link(desired, &current)).unwrap_or_default();
        let mut describe = |linked: &TaskNetwork| {
            (
                linked.netns.clone(),
                linked.names.iter().filter_map(|name| of_links.remove_entry(name)).collect::<Vec<_>>(),
            )
        };
        let wanted: BTreeMap<_, _> = links.borrow().iter().map(|(task, linked)| (*task, describe(linked))).collect();
        for (task, (netns, links)) in wanted.iter().filter(|(task, now)| checked.get(*task) != Some(*now)) {
            for (name, mtus) in links {
                if let Err(error) = veth::set_mtus(netns, name, *mtus).await {
                    // Most often the task has just ended.
                    tracing::debug!(%task, error = chain(&error), "failed to check the MTU of a link");
                }
            }
        }
        checked = wanted;
        tokio::select! {
            Ok(()) = host.changed() => {}
            changed = desired.changed() => if changed.is_err() { return },
        }
    }
}

fn by_link(desired: &Desired, host: &Host) -> BTreeMap<String, Mtus> {
    let endpoints = Vec::from_iter(desired.endpoints().filter(|endpoint| endpoint.link.is_some()));
    let used = BTreeSet::from_iter(endpoints.iter().map(|endpoint| &endpoint.network));
    let networks = desired.networks.iter().filter(|network| used.contains(&network.name));
    let networks = BTreeMap::from_iter(networks.map(|network| (&network.name, network.mtu)));
    let of =
        |network: u32| Mtus { network, outside: network.min(host.outside_mtu), link: network.max(host.largest_mtu) };
    endpoints
        .iter()
        .filter_map(|endpoint| Some((endpoint.link.clone()?, of(*networks.get(&endpoint.network)?))))
        .collect()
}
