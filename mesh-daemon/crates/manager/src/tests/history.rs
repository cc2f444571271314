//! Tests of restarts with a task history limit of 0.

use mesh_model::cluster::Cluster;
use mesh_model::id::ClusterId;
use mesh_model::node::NodeState;
use mesh_model::service::ServiceMode;
use mesh_model::state::TaskState;
use mesh_model::task::RestartCondition;

use super::{Fixture, MISSING, image, replicas};

fn without_history() -> Fixture {
    let mut world = Fixture::new(1);
    world.write(|tx| {
        tx.modify::<Cluster>(ClusterId::from_u128(1), |cluster| {
            cluster.spec.orchestration.task_history_retention_limit = 0
        })
    });
    world
}

#[test]
fn a_task_that_must_not_restart_has_one_attempt() {
    for mode in [
        ServiceMode::ReplicatedJob { max_concurrent: 1, total_completions: 1 },
        ServiceMode::GlobalJob,
        ServiceMode::Replicated { replicas: 1 },
        ServiceMode::Global,
    ] {
        let mut world = without_history();
        world.with_service(|spec| {
            image(MISSING)(spec);
            spec.mode = mode;
            spec.task.restart.condition = RestartCondition::None;
        });
        world.pass_time(6.0);
        let only = world.tasks()[0].id;
        assert!(world.log.iter().all(|(task, _)| *task == only), "{mode:?}");
    }
}

#[test]
fn a_task_that_must_not_restart_does_not_run_again_because_its_node_was_away() {
    let mut world = Fixture { stops_hang: true, ..Fixture::new(2) };
    world.with_service(|spec| spec.task.restart.condition = RestartCondition::None);
    let only = world.running().remove(0);
    for state in [NodeState::Down, NodeState::Ready] {
        world.on_node(only.node_id.unwrap().to_u128(), |node| node.status.state = state);
    }
    world.end(only.id, TaskState::Complete);
    world.pass_time(6.0);
    assert_eq!(world.tasks().len(), 1);
}

#[test]
fn a_failed_task_stays_for_the_restart_delay_only() {
    let mut world = without_history();
    world.with_service(replicas(1));
    let first = world.running()[0].id;
    world.end(first, TaskState::Failed);
    assert!(world.running().is_empty());
    world.pass_time(6.0);
    assert_eq!((world.running().len(), world.tasks().len()), (1, 1));
}
