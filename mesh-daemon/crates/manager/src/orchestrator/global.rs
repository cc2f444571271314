//! Global services: one task on every eligible node.

use std::collections::BTreeMap;

use mesh_model::node::{Availability, Node, NodeState};
use mesh_model::service::Service;
use mesh_model::state::TaskState;
use mesh_store::{Tables, node_matches};

use super::super::action::Action;
use super::slot::{Slot, SlotId};
use super::{Context, Plan, drain, is_lost};

/// Creates missing tasks and stops those on ineligible nodes. Returns the remaining slots.
pub(super) fn plan<'a>(
    context: &mut Context<'_>,
    service: &Service,
    slots: &'a BTreeMap<SlotId, Slot>,
    plan: &mut Plan,
) -> Vec<&'a Slot> {
    let (mut staying, mut leaving) = (Vec::new(), Vec::new());
    let view = context.view;
    for node in view.nodes().iter() {
        let slot_id = SlotId::Node(node.id);
        let slot = slots.get(&slot_id).filter(|slot| context.is_filled(service, slot));
        match (eligibility(service, node), slot) {
            (NodeEligibility::Wanted, None) => {
                plan.actions.push(context.fill(service, slot_id));
            }
            (NodeEligibility::Wanted | NodeEligibility::Kept, Some(slot)) => staying.push(slot),
            (NodeEligibility::Ineligible, Some(slot)) => leaving.push(slot),
            (NodeEligibility::Kept | NodeEligibility::Ineligible, None) => {}
        }
    }
    let last_replica = drain::last_replica(context, service, &[&staying[..], &leaving].concat());
    for task in leaving.into_iter().flat_map(Slot::live) {
        match last_replica.filter(|(last, _)| *last == task.id && !is_lost(view, task)) {
            Some((_, until)) => plan.wake_at(until),
            None => plan.actions.push(Action::SetDesiredState { task: task.id, state: TaskState::Shutdown }),
        }
    }
    let gone = slots.values().filter(|slot| match slot.slot_id {
        SlotId::Node(node) => view.nodes().get(node).is_none(),
        SlotId::Slot(_) => true, // not placed by this rule: the service was not global, or its node is gone
    });
    for slot in gone {
        let tasks = slot.tasks.iter().filter(|task| task.desired_state < TaskState::Remove);
        plan.actions.extend(tasks.map(|task| Action::SetDesiredState { task: task.id, state: TaskState::Remove }));
    }
    staying
}

/// Whether the slot is a paused node. That takes no new task, so an update leaves its old one until the node is active again.
pub(super) fn is_paused(view: &Tables, slot: &Slot) -> bool {
    let SlotId::Node(node) = slot.slot_id else { return false };
    view.nodes().get(node).is_some_and(|node| node.availability() == Availability::Pause)
}

enum NodeEligibility {
    /// The node should have a task.
    Wanted,
    /// The node keeps its task but gets no new one.
    Kept,
    /// The node should have no task. Includes nodes that are down, so that updates do not wait for them.
    Ineligible,
}

fn eligibility(service: &Service, node: &Node) -> NodeEligibility {
    if !node_matches(node, &service.spec.task.placement.constraints) || node.status.state == NodeState::Down {
        return NodeEligibility::Ineligible;
    }
    match (node.availability(), node.status.state) {
        (Availability::Drain, _) => NodeEligibility::Ineligible,
        (Availability::Active, NodeState::Ready) => NodeEligibility::Wanted,
        (Availability::Active | Availability::Pause, _) => NodeEligibility::Kept,
    }
}
