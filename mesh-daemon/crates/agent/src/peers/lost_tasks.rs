//! Ends the connections to tasks that were lost with their node. A task that ends on a living node closes its own.
//!
//! The data path resets whatever is sent to a task that it does not have. A program that only waits sends nothing, so its connections are
//! made to.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use mesh_base::report::chain;
use mesh_datapath::{Pins, connections};
use mesh_model::assignment::{Assignments, Backend};
use mesh_model::id::{NodeId, TaskId};
use mesh_runtime::netns;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::desired::GossipState;
use crate::network::task_network::TaskNetwork;

/// Connections are asked at this interval, and for so long after a change: the data path may lag, and a node that has rebooted reports
/// its losses only some time after its return.
const SOLICIT_INTERVAL: Duration = Duration::from_secs(3);
const SOLICIT_DURATION: Duration = Duration::from_secs(30);

/// The tasks of dead nodes that the data path still has.
pub(crate) type Endangered = BTreeMap<TaskId, EndangeredTask>;

/// A task of a dead node. A change of any field makes this node ask the task's connections.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct EndangeredTask {
    is_non_serving: bool,
    /// The task's addresses, and those of its service.
    addresses: Vec<IpAddr>,
}

/// The tasks on silent hosts that will not serve again. One that may be reinstated counts only once its slot serves elsewhere.
pub(crate) fn gone(assignments: &Assignments, silent: &BTreeSet<NodeId>) -> BTreeSet<TaskId> {
    fn slot(backend: &Backend) -> Option<&str> {
        backend.service.and(backend.name.rsplit_once('.')).map(|(slot, _)| slot)
    }
    let all = || assignments.backends.values().take_while(|_| !silent.is_empty());
    let filled = BTreeSet::from_iter(all().filter(|backend| backend.serves()).filter_map(slot));
    let given_up = all().filter(|backend| backend.is_non_serving && silent.contains(&backend.node));
    given_up
        .filter(|backend| backend.draining || slot(backend).is_some_and(|slot| filled.contains(slot)))
        .map(|backend| backend.id)
        .collect()
}

pub(crate) fn endangered(assignments: &Assignments, gossip_state: &GossipState) -> Endangered {
    let all = assignments.backends.values().take_while(|_| !gossip_state.dead.is_empty());
    let entry = |backend: &Backend| {
        let service = backend.service.and_then(|id| assignments.services.get(&id));
        let vips = service.into_iter().flat_map(|service| &service.endpoint.vips).map(|vip| vip.address.address);
        let addresses = backend.addresses().chain(vips).collect();
        (backend.id, EndangeredTask { is_non_serving: backend.is_non_serving, addresses })
    };
    all.filter(|backend| gossip_state.dead.contains(&backend.node) && !gossip_state.gone.contains(&backend.id))
        .map(entry)
        .collect()
}

/// Asks the connections of local tasks and of outside clients to each endangered task whose fate changes, until the sender is dropped.
pub(crate) async fn follow(
    pins: Pins,
    mut endangered: watch::Receiver<Endangered>,
    links: watch::Receiver<BTreeMap<TaskId, TaskNetwork>>,
) {
    let (mut before, mut changed_at) = (Endangered::new(), BTreeMap::new());
    while !changed_at.is_empty() || endangered.changed().await.is_ok() {
        let now = endangered.borrow_and_update().clone();
        let changed = before.iter().filter(|(task, entry)| now.get(task) != Some(entry));
        changed_at.extend(changed.flat_map(|(_, task)| &task.addresses).map(|address| (*address, Instant::now())));
        changed_at.retain(|_, at: &mut Instant| at.elapsed() < SOLICIT_DURATION);
        before = now;
        if changed_at.is_empty() {
            continue;
        }
        let peers = BTreeSet::from_iter(changed_at.keys().copied());
        let spaces = Vec::from_iter(
            links.borrow().values().filter(|linked| !linked.names.is_empty()).map(|linked| linked.netns.clone()),
        );
        let pins = pins.clone();
        // A task may have ended meanwhile.
        let solicit = move || {
            spaces
                .iter()
                .filter_map(|space| netns::enter(space, || connections::solicit_acks(&peers)).ok()?.err())
                .chain(connections::solicit_clients(&pins).err().map(std::io::Error::other))
                .collect::<Vec<_>>()
        };
        if let Ok([error, ..]) = tokio::task::spawn_blocking(solicit).await.as_deref() {
            tracing::warn!(error = chain(error), "failed to check the connections to lost tasks");
        }
        tokio::time::sleep(SOLICIT_INTERVAL).await;
    }
}

#[test]
fn a_task_is_gone_once_its_host_is_silent_and_it_cannot_return() {
    let backend = |number, slot| Backend {
        name: format!("db.{slot}.{number}"),
        ..Backend::new(
            TaskId::from_u128(number),
            Some(mesh_model::id::ServiceId::from_u128(9)),
            NodeId::from_u128(number),
        )
    };
    for (what, is_silent, is_non_serving, draining, other_slot, expected) in [
        ("replaced", true, true, false, 1, 1),
        ("shut down for good", true, true, true, 2, 1),
        ("it may be reinstated", true, true, false, 2, 0),
        ("only its daemon is gone", false, true, true, 1, 0),
        ("its node is not down yet", true, false, false, 1, 0),
    ] {
        let both = [Backend { is_non_serving, draining, ..backend(1, 1) }, backend(2, other_slot)];
        let assignments = Assignments {
            backends: both.map(|backend| (backend.id, backend)).to_vec().into(),
            ..Assignments::default()
        };
        let silent = BTreeSet::from_iter(is_silent.then_some(NodeId::from_u128(1)));
        assert_eq!(gone(&assignments, &silent).len(), expected, "{what}");
    }
}
