//! Property tests over random sequences of cluster events.

use std::collections::{BTreeMap, BTreeSet};

use mesh_model::id::TaskId;
use mesh_model::node::{Availability, NodeState};
use mesh_model::service::UpdateState;
use mesh_model::state::TaskState;
use proptest::prelude::*;

use super::{Fixture, SERVICE, image, replicas};

/// Something that happens to a cluster.
#[derive(Debug, Clone)]
enum ClusterEvent {
    Scale(u64),
    Change(u8),
    Fail(usize),
    NodeDown(u128),
    NodeUp(u128),
    Drain(u128),
    Leader,
    Time(u8),
}

fn cluster_event() -> impl Strategy<Value = ClusterEvent> {
    let node = 1_u128..4;
    prop_oneof![
        (0_u64..8).prop_map(ClusterEvent::Scale),
        any::<u8>().prop_map(ClusterEvent::Change),
        any::<usize>().prop_map(ClusterEvent::Fail),
        node.clone().prop_map(ClusterEvent::NodeDown),
        node.clone().prop_map(ClusterEvent::NodeUp),
        node.prop_map(ClusterEvent::Drain),
        Just(ClusterEvent::Leader),
        (1_u8..40).prop_map(ClusterEvent::Time),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    /// After any sequence of events the service converges to its spec.
    #[test]
    fn after_everything_the_service_is_as_wanted(steps in proptest::collection::vec(cluster_event(), 1..25)) {
        let mut world = Fixture::new(3);
world.with_service(replicas(3));
        let mut wanted = 3;
        for step in steps {
            match step {
                ClusterEvent::Scale(count) => { wanted = count; world.change(replicas(count)); }
                ClusterEvent::Change(number) => world.change(|spec| image(&format!("image{number}"))(spec)),
                ClusterEvent::Fail(which) => {
                    let running = world.running();
                    if let Some(task) = running.get(which % running.len().max(1)) {
                        world.end(task.id, TaskState::Failed);
                    }
                }
                ClusterEvent::NodeDown(number) => world.on_node(number, |node| node.status.state = NodeState::Down),
                ClusterEvent::NodeUp(number) => world.on_node(number, |node| {
                    node.status.state = NodeState::Ready;
                    node.spec.availability = Availability::Active;
                }),
                ClusterEvent::Drain(number) => world.on_node(number, |node| node.spec.availability = Availability::Drain),
                ClusterEvent::Leader => world.new_leader(),
                ClusterEvent::Time(tenths) => world.pass_time(f64::from(tenths) / 10.0),
            }
        }
        for number in 1..=3 {
            world.on_node(number, |node| {
                node.status.state = NodeState::Ready;
                node.spec.availability = Availability::Active;
            });
        }
        world.pass_time(120.0);
        let service = world.store.view().services().get(SERVICE).cloned().unwrap();
        if service.update_status.as_ref().is_none_or(|status| status.state != UpdateState::Paused) {
            let slots: BTreeSet<_> = world.running().iter().map(|task| task.slot).collect();
            prop_assert_eq!(slots.len(), usize::try_from(wanted).unwrap(), "{:#?}", world.states());
            prop_assert_eq!(world.running().len(), slots.len(), "one in each place: {:#?}", world.states());
            let current = world.running().iter().all(|task| task.spec.container == service.spec.task.container);
            prop_assert!(current, "{:#?}", world.states());
        }
        let mut seen: BTreeMap<TaskId, TaskState> = BTreeMap::new();
        for (task, state) in &world.log {
            let before = seen.insert(*task, *state);
            prop_assert!(before.is_none_or(|before| before <= *state), "{} went from {:?} to {}", task, before, state);
        }
    }
}
