//! Replicated services: scales to the number of replicas.

use std::collections::{BTreeMap, BTreeSet};

use mesh_model::node::Node;
use mesh_model::resources::Preference;
use mesh_model::service::Service;
use mesh_model::state::TaskState;
use mesh_store::Tables;

use super::super::action::Action;
use super::super::scheduler::label_value;
use super::slot::{Slot, SlotId, is_finished};
use super::{Context, Plan, inheritance};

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
        let registry = mesh_volume::Registry::new(context.view);
        let has_data = |slot: &Slot| has_data(&registry, service, slot);
        // A slot that waits for its node must not lose to a later one, which runs on an empty volume.
        let keeps_first = service.spec.waits() || service.spec.keeps_data() && filled.iter().any(|slot| has_data(slot));
        if !keeps_first {
            // One with data counts as running between two of its tasks too.
            let (running, idle) = filled.into_iter().partition(|slot| slot.runs() && !slot.is_sick() || has_data(slot));
            let preferences = &service.spec.task.placement.preferences;
            let step = service
                .last_step
                .as_ref()
                .filter(|step| service.spec.autoscale().is_some() && step.replicas == replicas);
            let lightness = |slot: &&Slot| match (step, slot.slot_id) {
                (Some(step), SlotId::Slot(number)) => (step.idle.contains(&number), !step.busy.contains(&number)),
                (None, _) | (_, SlotId::Node(_)) => (false, true),
            };
            let order = |mut slots: Vec<_>| {
                // The busy ones stay anyway, so they count first on their nodes.
                slots.sort_by_key(lightness);
                let mut slots = spread(context.view, preferences, slots);
                slots.sort_by_key(lightness);
                slots
            };
            filled = [running, idle].into_iter().flat_map(order).collect();
        }
        for slot in filled.split_off(wanted) {
            let state =
                if inheritance::is_kept_at_zero(service, slot) { TaskState::Shutdown } else { TaskState::Remove };
            let tasks = slot.tasks.iter().filter(|task| task.desired_state < state);
            plan.actions.extend(tasks.map(|task| Action::SetDesiredState { task: task.id, state }));
        }
    }
    let taken: BTreeSet<_> = filled.iter().map(|slot| slot.slot_id).collect();
    // The tasks that autoscaling has removed take their time, and a burst does not wait for them.
    let may_skip =
        service.spec.autoscale().is_some_and(|it| it.max > 1) && !service.spec.task.container.writes_shared_files();
    let is_leaving = |slot: &Slot| may_skip && !slot.tasks.iter().all(|task| is_finished(task));
    let free = (1..).map(SlotId::Slot).filter(|it| !taken.contains(it) && !slots.get(it).is_some_and(is_leaving));
    for slot_id in free.take(wanted.saturating_sub(filled.len())) {
        plan.actions.push(context.fill(service, slot_id));
    }
    filled
}

/// Whether a slot has data on some node.
pub(super) fn has_data(registry: &mesh_volume::Registry, service: &Service, slot: &Slot) -> bool {
    let SlotId::Slot(number) = slot.slot_id else { return false };
    mesh_volume::Slot::of_service(service, number).is_some_and(|slot| registry.has_data(&slot))
}

/// Orders slots so that any number from the front is spread as the scheduler would: over the values of each preference, then over nodes.
fn spread<'a>(view: &Tables, preferences: &[Preference], slots: Vec<&'a Slot>) -> Vec<&'a Slot> {
    let mut groups: BTreeMap<Option<String>, Vec<&Slot>> = BTreeMap::new();
    for slot in slots {
        let node = slot.live().next().and_then(|task| view.nodes().get(task.node_id?));
        let key = |node: &Node| match preferences.first() {
            Some(Preference::Spread(label)) => label_value(node, label),
            None => node.id.to_string(),
        };
        groups.entry(node.map(|node| key(node))).or_default().push(slot);
    }
    let inside = |group| match preferences.split_first() {
        Some((_, rest)) => spread(view, rest, group),
        None => group,
    };
    let mut ranked: Vec<_> = groups.into_values().flat_map(|group| inside(group).into_iter().enumerate()).collect();
    ranked.sort_by_key(|(nth, slot)| (*nth, slot.slot_id));
    ranked.into_iter().map(|(_, slot)| slot).collect()
}
