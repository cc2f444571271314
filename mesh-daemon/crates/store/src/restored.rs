//! Marks what a backup says about the places of data as [uncertain](mesh_model::home::Restored), and lists the hosts that may know better.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use jiff::Timestamp;
use mesh_model::cluster::Cluster;
use mesh_model::service::{Service, ServiceMode, ServiceSpec};
use mesh_model::task::Task;

use super::{Error, Key, Store, Tables};

/// Marks the homes, and the tasks that are placed on them. Takes as many transactions as that needs.
///
/// # Errors
/// A write fails.
pub async fn doubt_homes(store: &Store, now: Timestamp) -> Result<(), Error> {
    let view = store.view();
    if let Some(cluster) = view.cluster() {
        store.update(|tx| tx.modify::<Cluster>(cluster.id, |cluster| cluster.doubt_homes(now))).await?;
    }
    let housed = view.services().iter().filter(|it| !it.homes.is_empty() || it.spec.home_policy().is_some());
    let services: Vec<_> = housed.map(|service| service.id).collect();
    let tasks = services.iter().flat_map(|service| view.tasks().by_key(Key::Service(*service)));
    let placed = tasks.filter(|task| task.status.state.is_on_node() && task.spec.container.writes_shared_files());
    let tasks: Vec<_> = placed.map(|task| task.id).collect();
    let mark = |task: &mut Task| (task.restored_at, task.is_unverified) = (Some(now), true);
    let marked = async {
        store.batch(None, &services, |tx, id| tx.modify::<Service>(*id, |service| service.doubt_homes(now))).await?;
        store.batch(None, &tasks, |tx, id| tx.modify::<Task>(*id, mark)).await
    };
    marked.await.map_err(|(_, error)| error)
}

/// Confirms the homes that the spec `before` had released, if the service's present one would doubt them again.
///
/// A rollback lowers the count of forced updates, but does not take back the user's word on where the data is. A slot that the release
/// has not led to a node stays in doubt.
pub fn keep_release(view: &Tables, before: &ServiceSpec, service: &mut Service) {
    let ServiceMode::Replicated { replicas } = before.mode else { return };
    let undone = service.spec.task.force_update..before.task.force_update;
    for (_, home) in service.homes.range_mut(..=replicas).filter(|(_, home)| view.nodes().get(home.node).is_some()) {
        home.restored.take_if(|restored| undone.contains(&restored.force_update));
    }
}

/// The addresses of the former managers and newer nodes that have not joined since the last recovery, for a message.
#[must_use]
pub fn absent_hosts(view: &Tables) -> Option<String> {
    absent_addresses(view).iter().map(IpAddr::to_string).reduce(|all, next| format!("{all}, {next}"))
}

pub(super) fn absent_addresses(view: &Tables) -> BTreeSet<IpAddr> {
    let Some(recovery) = view.cluster().and_then(|it| it.recovery.as_ref()) else { return BTreeSet::new() };
    let mut absent: BTreeSet<_> = recovery.former_managers.iter().map(SocketAddr::ip).collect();
    absent.extend(&recovery.newer_nodes);
    let present = view.nodes().iter().flat_map(|node| [node.status.addr.parse().ok(), node.listens.map(|at| at.ip())]);
    for host in present.flatten() {
        absent.remove(&host);
    }
    absent
}
