//! The controller's part in a move of volumes: it chooses and checks the target, stops the tasks, and gives the volumes their new node.
//! The leader's driver has the files copied in between.

use std::collections::BTreeMap;
use std::sync::Arc;

use mesh_model::id::{NodeId, TaskId};
use mesh_model::node::NodeState;
use mesh_model::service::Endpoint;
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_model::volume_move::{MovePhase, VolumeMove};
use mesh_placement::Candidate;
use mesh_store::{Key, Tables};
use mesh_volume::Registry;

use super::action::Action;
use super::scheduler::misfit;

/// Further moves wait. All files pass through the leader.
const MAX_RUNNING: usize = 2;
/// The tasks that one transaction stops. The others follow in the next.
const MAX_STOPPED: usize = 64;
/// The moves that are kept after their end, for clients that have yet to read it.
const KEPT_MOVES: usize = 256;

/// The next step of each move.
pub(crate) fn plan(view: &Tables, actions: &mut Vec<Action>) {
    let mut all = Vec::from_iter(view.volume_moves().iter());
    all.sort_by_key(|it| it.meta.version);
    let ended = all.iter().rev().filter(|it| it.phase.is_final());
    actions.extend(ended.skip(KEPT_MOVES).map(|it| Action::ForgetMove(it.id)));
    all.retain(|it| it.phase.is_undecided());
    let running = all.iter().filter(|it| it.phase != MovePhase::Queued).count();
    // One at a time begins, so that the next sees its target.
    let next = all.iter().find(|it| it.phase == MovePhase::Queued).filter(|_| running < MAX_RUNNING).map(|it| it.id);
    for before in all.into_iter().filter(|it| it.phase != MovePhase::Queued || Some(it.id) == next) {
        let (mut registry, mut after) = (Registry::new(view), VolumeMove::clone(before));
        let stopped = advance(&mut registry, &mut after).unwrap_or_else(|why| {
            after.fail(why);
            Vec::new()
        });
        if after != **before || !stopped.is_empty() {
            actions.push(Action::MoveVolumes { after: Box::new(after), changes: registry.take_changes(), stopped });
        }
    }
}

/// Returns the tasks to stop.
fn advance(registry: &mut Registry, it: &mut VolumeMove) -> Result<Vec<TaskId>, String> {
    registry.check_move(it)?;
    let users = registry.users(it);
    let live = users.iter().filter(|task| task.desired_state <= TaskState::Complete);
    let live = Vec::from_iter(live.map(|task| task.id).take(MAX_STOPPED));
    let is_ready = |id: NodeId| registry.nodes().get(id).is_some_and(|node| node.status.state == NodeState::Ready);
    // After a change of leader, or a restart of a daemon, the nodes are back within moments.
    let are_ready = is_ready(it.from) && it.to.is_none_or(is_ready);
    match it.phase {
        MovePhase::Queued if are_ready => (it.to, it.phase) = (Some(target(registry, it)?), MovePhase::Copying),
        MovePhase::Copied if are_ready && users.iter().all(|task| task.job_iteration.is_none()) => {
            target(registry, it)?;
            registry.stop_slots(it);
            it.phase = MovePhase::Stopping;
            return Ok(live);
        }
        MovePhase::Stopping if users.is_empty() => it.phase = MovePhase::Syncing,
        MovePhase::Stopping => return Ok(live),
        MovePhase::Installed if it.to.is_some_and(is_ready) => {
            let to = target(registry, it)?;
            registry.nodes().get(to).cloned().into_iter().for_each(|to| registry.carry(it, &to));
            (it.phase, it.error) = (MovePhase::Retiring, String::new());
        }
        MovePhase::Queued
        | MovePhase::Copying
        | MovePhase::Copied
        | MovePhase::Syncing
        | MovePhase::Installing
        | MovePhase::Installed
        | MovePhase::Retiring
        | MovePhase::Undoing
        | MovePhase::Done
        | MovePhase::Failed => {}
    }
    Ok(Vec::new())
}

/// The move's target if all its tasks fit there. Without one, the node with the fewest tasks and arrivals on which they do.
fn target(registry: &Registry, it: &VolumeMove) -> Result<NodeId, String> {
    let tasks = successors(registry, it);
    let mut nodes = Candidate::all(registry.nodes().iter(), registry.tasks().iter());
    nodes.retain(|node| it.to.map_or(node.id() != it.from, |to| to == node.id()));
    let arrivals = |node: &Candidate| registry.open_moves().filter(|other| other.to == Some(node.id())).count();
    nodes.sort_by_cached_key(|node| node.task_count() + arrivals(node) as u64);
    let mut obstacle = None;
    for mut node in nodes {
        node.avoid_encrypted(registry.networks().iter());
        let Some(known) = registry.nodes().get(node.id()) else { continue };
        let fits = registry.check_target(it, known).and_then(|()| match misfit(&mut node, &tasks) {
            Some((task, why)) => {
                Err(format!("service {} does not fit node {}: {why}", task.service_name, known.name()))
            }
            None => Ok(()),
        });
        match fits {
            Ok(()) => return Ok(node.id()),
            Err(why) => obstacle = obstacle.or(Some(why)),
        }
    }
    Err(obstacle.unwrap_or_else(|| "the swarm has no other node".to_owned()))
}

/// The live task of each of its slots, as it would be scheduled now.
fn successors(registry: &Registry, it: &VolumeMove) -> Vec<Task> {
    let mut tasks = BTreeMap::new();
    for (id, slot) in registry.slots(it).iter().filter(|slot| !slot.is_job()).filter_map(|slot| slot.key()) {
        let Some(service) = registry.services().get(id) else { continue };
        let is_live = |task: &&Arc<Task>| task.slot == slot && task.desired_state <= TaskState::Running;
        let own = registry.tasks().by_key(Key::Service(id)).filter(is_live);
        if let Some(mut task) = own.max_by_key(|task| task.status.state).map(|task| Task::clone(task)) {
            task.spec.placement.constraints.clone_from(&service.spec.task.placement.constraints);
            task.endpoint = task.endpoint.or_else(|| service.endpoint.as_ref().map(Endpoint::of_task));
            tasks.insert((id, slot), task);
        }
    }
    tasks.into_values().collect()
}
