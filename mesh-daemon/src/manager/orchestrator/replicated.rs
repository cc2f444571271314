//! Replicated services: scales to the number of replicas.

use std::collections::{BTreeMap, BTreeSet};

use crate::model::id::NodeId;
use crate::model::service::Service;
use crate::model::state::TaskState;

use super::super::action::Action;
use super::slot::{Slot, SlotId};
use super::{Context, Plan};

/// Adds or removes slots to match `replicas`. Returns the remaining slots.
pub(super) fn plan<'a>(
    context: &mut Context<'_>,
    service: &Service,
    slots: &'a BTreeMap<SlotId, Slot>,
    replicas: u64,
    plan: &mut Plan,
) -> Vec<&'a Slot> {
    let mut filled: Vec<_> = slots.values().filter(|slot| context.is_filled(service, slot)).collect();
    let wanted = usize::try_from(replicas).unwrap_or(usize::MAX);
    if filled.len() > wanted {
        let surplus = rank(&mut filled).split_off(wanted);
        for slot in surplus {
            let tasks = slot.tasks.iter().filter(|task| task.desired_state < TaskState::Remove);
            plan.actions.extend(tasks.map(|task| Action::SetDesiredState { task: task.id, state: TaskState::Remove }));
        }
        filled.truncate(wanted);
    }
    let taken: BTreeSet<_> = filled.iter().map(|slot| slot.slot_id).collect();
    let free = (1..).map(SlotId::Slot).filter(|slot_id| !taken.contains(slot_id));
    for slot_id in free.take(wanted.saturating_sub(filled.len())) {
        plan.actions.push(context.fill(service, slot_id));
    }
    filled
}

/// Sorts the slots to keep to the front: running ones first, spread evenly over nodes.
fn rank<'a>(slots: &mut Vec<&'a Slot>) -> Vec<&'a Slot> {
    slots.sort_by_key(|slot| (!slot.runs(), slot.slot_id));
    let mut on_node: BTreeMap<Option<NodeId>, usize> = BTreeMap::new();
    let mut ranked: Vec<_> = slots
        .iter()
        .map(|slot| {
            let node = slot.live().next().and_then(|task| task.node_id);
            let nth = on_node.entry(node).or_default();
            *nth += 1;
            (!slot.runs(), *nth, slot.slot_id, *slot)
        })
        .collect();
    ranked.sort_by_key(|(idle, nth, slot_id, _)| (*idle, *nth, *slot_id));
    *slots = ranked.into_iter().map(|(.., slot)| slot).collect();
    slots.clone()
}
