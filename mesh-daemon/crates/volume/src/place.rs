//! The rule of placement: a task starts only where each of its volumes is the latest copy, unless the user has chosen otherwise.

use jiff::Timestamp;
use mesh_model::home::Policy;
use mesh_model::id::NodeId;
use mesh_model::node::NodeState;
use mesh_model::volume::ClaimState;

use super::doubt::{Cause, Notice};
use super::latest::{Latest, Search, Tie};
use super::slot::{Kind, Source};
use super::{Doubt, Registry, Slot, Survey};

/// Which nodes have to answer before a slot can be placed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Need {
    /// None: the store knows enough. The node's own ledger notices a loss.
    Nothing,
    /// This one, and all others if it has no files.
    Home(NodeId),
    /// All.
    All,
}

/// Where a slot's next task may start.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Place {
    /// The nodes with its volumes, the best first, each with its name. If there are none, the slot may run anywhere.
    pub homes: Vec<(NodeId, String)>,
    /// Whether it waits for those nodes. Otherwise it leaves them if they cannot take it.
    pub waits: bool,
    /// Whether it would lack files elsewhere.
    pub has_files: bool,
    /// The nodes that are best for a slot without a home.
    pub preferred: Vec<NodeId>,
    /// What users must know of a task that starts at its home.
    pub notice: Option<String>,
}

/// Finds the latest copy of each source, intersects their nodes, and applies the slot's policy to what is in doubt.
///
/// # Errors
/// The slot has to wait.
pub fn place(registry: &Registry, slot: &Slot, survey: &Survey, now: Timestamp) -> Result<Place, Doubt> {
    if let Some(place) = pinned(registry, slot) {
        return Ok(place);
    }
    if let Some(volume) = registry.doubted(slot).filter(|_| slot.policy.keeps_data()) {
        return Err(Doubt::new(slot, Cause::Held { node: volume.hostname.clone() }));
    }
    let latest = |source| (source, Search::new(registry, slot, source, survey).latest(now));
    let common = intersect(registry, slot, slot.sources.iter().map(latest).collect());
    let notice = match common.doubt.clone() {
        None => common.notice.clone(),
        Some(cause) => match cause.notice().filter(|_| !slot.policy.keeps_data()) {
            Some(notice) => Some(notice.to_string()),
            None => return Err(Doubt::new(slot, cause)),
        },
    };
    let waits = match slot.policy {
        Policy::Wait => true,
        Policy::Keep => common.tie >= Tie::Data,
        Policy::Move => common.tie == Tie::Binding,
    };
    let place = if common.tie == Tie::Preference {
        first_place(registry, slot, &common)
    } else {
        Place { homes: common.nodes, waits, has_files: common.has_files, ..Place::default() }
    };
    registry.during_moves(slot, Place { notice, ..place })
}

/// Which survey [`place`] needs.
#[must_use]
pub fn need(registry: &Registry, slot: &Slot) -> Need {
    if pinned(registry, slot).is_some() || slot.policy.keeps_data() && registry.doubted(slot).is_some() {
        return Need::Nothing;
    }
    let nobody = Survey::default();
    let need_of = |source| {
        let search = Search::new(registry, slot, source, &nobody);
        if search.follows_service() {
            return Need::Nothing;
        }
        let Some((copy, claim)) = search.own().filter(|(_, claim)| !claim.state.is_in_doubt()) else {
            return Need::All;
        };
        let Some(node) = copy.host() else { return Need::All };
        let has_tasks = claim.state == ClaimState::Bound && registry.tasks_at(slot, node.id).next().is_some();
        match claim.state {
            ClaimState::Chosen => Need::Nothing,
            _ if !(search.has_data(copy, claim) || has_tasks && registry.may_stay(slot, node.id)) => Need::All,
            _ if has_tasks && slot.allows(node) || node.status.state != NodeState::Ready => Need::Nothing,
            _ => Need::Home(node.id),
        }
    };
    let volumes = slot.sources.iter().filter(|source| source.kind == Kind::Volume);
    volumes.map(need_of).max().unwrap_or(Need::Nothing)
}

/// An imported slot waits for the node on which it ran under Docker, whatever other copies there are.
fn pinned(registry: &Registry, slot: &Slot) -> Option<Place> {
    let node = slot.pin.filter(|_| registry.doubted(slot).is_none())?;
    let name = registry.nodes().get(node).map_or_else(|| node.to_string(), |node| node.name().to_owned());
    Some(Place { homes: vec![(node, name)], waits: true, has_files: true, ..Place::default() })
}

/// Narrows the nodes of the source that ties most by those of the others. Sources with data and no common node are apart.
fn intersect(registry: &Registry, slot: &Slot, mut sources: Vec<(&Source, Latest)>) -> Latest {
    let home = registry.home(slot).map(|(volume, _)| volume.node);
    let is_at_home = |latest: &Latest| latest.nodes.iter().any(|(node, _)| Some(*node) == home);
    sources.sort_by_key(|(_, latest)| (latest.nodes.is_empty(), std::cmp::Reverse(latest.tie), !is_at_home(latest)));
    let Some((lead, mut common)) = sources.first().cloned() else { return Latest::default() };
    for (source, latest) in sources.iter().skip(1) {
        let is_there = |(node, _): &(NodeId, String)| latest.nodes.iter().any(|(other, _)| other == node);
        common.doubt = common.doubt.or_else(|| latest.doubt.clone());
        if common.nodes.iter().any(is_there) {
            common.nodes.retain(is_there);
            common.has_files |= latest.has_files;
        } else if let (Some((_, here)), Some((_, there))) = (common.nodes.first(), latest.nodes.first()) {
            let apart = Cause::apart((lead, here), (source, there));
            if latest.tie >= Tie::Data {
                common.doubt = common.doubt.or(Some(apart));
            } else if latest.has_files && source.kind != Kind::Directory {
                common.notice = common.notice.or(apart.notice().map(|notice| notice.to_string()));
            }
            continue;
        }
        common.rivalry = common.rivalry.or_else(|| latest.rivalry.clone());
        common.notice = common.notice.or_else(|| latest.notice.clone());
        common.alternatives.extend(latest.alternatives.iter().cloned());
    }
    let other = common.alternatives.iter().find(|alternative| common.nodes.first() != Some(alternative));
    common.notice = other.map(|(_, node)| Notice::AnotherCopy { node: node.clone() }.to_string()).or(common.notice);
    let rivalry = common.rivalry.take().filter(|_| common.nodes.len() > 1);
    Latest { doubt: common.doubt.or(rivalry), ..common }
}

/// For a slot that no source ties. An update that gives it another volume leaves it on its node, where the user may be about to copy the
/// data. New volumes go to the others that are needed with them.
fn first_place(registry: &Registry, slot: &Slot, common: &Latest) -> Place {
    let is_updated =
        registry.services().named(&slot.user.service).is_some_and(|service| service.previous_spec.is_some());
    let is_fit = |node: NodeId| is_updated && registry.nodes().get(node).is_some_and(|node| slot.allows(node));
    let mut held = registry.claims(&slot.user).filter(|(volume, claim)| claim.state.is_held() && is_fit(volume.node));
    if let Some((former, _)) = held.find(|(volume, _)| !slot.mounts(&volume.source)) {
        let homes = vec![(former.node, registry.hostname(former).to_owned())];
        return Place { homes, waits: slot.waits(), has_files: true, ..Place::default() };
    }
    let own = Vec::from_iter(common.nodes.iter().map(|(node, _)| *node));
    let mut preferred = registry.nodes_of_group(slot);
    if preferred.iter().any(|node| own.contains(node)) {
        preferred.retain(|node| own.contains(node));
    }
    Place { preferred: if preferred.is_empty() { own } else { preferred }, ..Place::default() }
}
