//! Gives tasks the constraints of their service, if their node meets those.
//!
//! Such a change replaces no task. With its former constraints, the task would stop when its node loses a label that no spec names, and
//! pass them on to a successor that keeps its spec.

use std::collections::BTreeMap;
use std::sync::Arc;

use mesh_model::service::Service;
use mesh_store::{Tables, node_matches};

use super::slot::{Slot, SlotId, is_live};
use super::{Action, Plan};

/// Changes `slots` too, for the later steps of the plan.
pub(super) fn plan(view: &Tables, service: &Service, slots: &mut BTreeMap<SlotId, Slot>, plan: &mut Plan) {
    let wanted = &service.spec.task.placement.constraints;
    let tasks = slots.values_mut().flat_map(|slot| &mut slot.tasks);
    for task in tasks.filter(|task| is_live(task) && task.spec.placement.constraints != *wanted) {
        if task.node_id.and_then(|node| view.nodes().get(node)).is_some_and(|node| node_matches(node, wanted)) {
            Arc::make_mut(task).spec.placement.constraints.clone_from(wanted);
            plan.actions.push(Action::Constrain { task: task.id, constraints: wanted.clone() });
        }
    }
}
