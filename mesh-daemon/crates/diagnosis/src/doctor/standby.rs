//! The findings of standby copies.

use jiff::Timestamp;
use mesh_base::finding::Finding;
use mesh_model::node::NodeState;
use mesh_store::Tables;
use mesh_volume::{Registry, StandbyStatus, VolumeState};

const CHECK: &str = "standby";

/// One for each replica that is to have a standby copy.
pub fn findings(view: &Tables, now: Timestamp) -> Vec<Finding> {
    let registry = Registry::new(view);
    registry.standbys(now).iter().filter_map(|status| finding(&registry, status, now)).collect()
}

fn finding(registry: &Registry, status: &StandbyStatus, now: Timestamp) -> Option<Finding> {
    let (slot, StandbyStatus { volume, copy, error, .. }) = (status.slot.as_ref()?, status);
    let found = match copy {
        Some(copy) => format!("{slot} has a standby copy on {}, {:#} old", copy.hostname, copy.age(now)),
        None => format!("{slot} has no standby copy"),
    };
    let is_home_ready = registry.nodes().get(volume.node).is_some_and(|node| node.status.state == NodeState::Ready);
    if let Some(advice) =
        advice(status, now).filter(|_| !is_home_ready || registry.state(volume) == VolumeState::Missing)
    {
        let found = format!("{slot} does not reach its data on {}", registry.hostname(volume));
        return Some(Finding::warning(CHECK, found, advice).because_of(volume.node));
    }
    Some(match (status.is_late, copy, error.is_empty()) {
        (false, Some(_), _) => Finding::ok(CHECK, found),
        (false, None, true) => Finding::ok(CHECK, format!("{found} yet")),
        (_, _, true) => Finding::warning(
            CHECK,
            format!("{found}, and its round is still under way"),
            "wait, or give it a longer interval",
        ),
        (_, _, false) => {
            Finding::warning(CHECK, format!("{found}: {error}"), "mend that: the next round follows by itself")
        }
    })
}

/// How to go on without the data of its home.
pub(super) fn advice(status: &StandbyStatus, now: Timestamp) -> Option<String> {
    let (slot, age, choice) = (status.slot.as_ref()?, status.copy.as_ref()?.age(now), status.choice()?);
    Some(format!("{choice} starts {slot} from its standby copy, which is {age:#} old, and loses the later writes"))
}
