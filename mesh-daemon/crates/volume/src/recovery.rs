//! What holds after a recovery, whose state may be older than a slot's last move.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use mesh_model::id::NodeId;
use mesh_model::node::{Node, NodeState};
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_model::volume::{Claim, ClaimState, Contents, FoundCopy, Volume};
use mesh_model::volume_move::{MovePhase, VolumeMove};
use mesh_store::{Error, Store, Tables, is_current};

use super::copy::VolumeCopy;
use super::doubt::{Cause, MAX_NAMED};
use super::slot::{Kind, Source};
use super::{Registry, Slot, Survey};

/// For so long after a recovery, a first placement needs the answer of every host.
const ABSENCE_PERIOD: SignedDuration = SignedDuration::from_hours(7 * 24);
/// For so long a silent node keeps the tasks of other nodes unverified.
const ANSWER_TIMEOUT: Duration = Duration::from_mins(1);
/// A task that has run for so long confirms its volumes. That is longer than nodes have to reconnect to a new leader.
const CONFIRM_DELAY: Duration = Duration::from_mins(2);
/// For so long a returning node can stop a task. Later nobody may be there to release it.
const RECOVERY_PERIOD: Duration = Duration::from_hours(1);

/// What becomes of a task that has run on through a recovery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Survivor {
    /// It stays as it is.
    Watched,
    /// No node has shown a successor, so it may get new clients.
    Verified,
    /// It becomes an ordinary task.
    Confirmed,
    /// Its slot has run on another node since.
    Stopped,
}

/// Marks all that a restored state says about the places of data. Takes as many transactions as that needs.
///
/// # Errors
/// A write fails.
pub async fn doubt_all(store: &Store, now: Timestamp) -> Result<(), Error> {
    let view = store.view();
    let volumes = Vec::from_iter(view.volumes().iter().map(|it| it.id));
    let doubt = |volume: &mut Volume| {
        let own = volume.claims.iter_mut().filter(|it| it.state != ClaimState::Left);
        own.for_each(|claim| claim.state = claim.state.max(ClaimState::Unverified));
    };
    // It may have ended since, and its target have the only current copy.
    let moves = Vec::from_iter(view.volume_moves().iter().filter(|it| !it.phase.is_final()).map(|it| it.id));
    let end = |it: &mut VolumeMove| (it.phase, it.error) = (MovePhase::Failed, "the swarm was restored".to_owned());
    let has_data = |task: &&Arc<Task>| {
        Slot::of_task(&view, task).is_some_and(|it| it.waits() || task.spec.container.writes_shared_files())
    };
    let placed = view.tasks().iter().filter(|task| task.status.state.is_on_node()).filter(has_data);
    let tasks = Vec::from_iter(placed.map(|task| task.id));
    let mark = |task: &mut Task| (task.restored_at, task.is_unverified) = (Some(now), true);
    let marked = async {
        store.batch(None, &volumes, |tx, id| tx.modify::<Volume>(*id, doubt)).await?;
        store.batch(None, &moves, |tx, id| tx.modify::<VolumeMove>(*id, end)).await?;
        store.batch(None, &tasks, |tx, id| tx.modify::<Task>(*id, mark)).await
    };
    marked.await.map_err(|(_, error)| error)
}

/// The addresses of the former managers and newer nodes that have not joined since the last recovery, for a message.
#[must_use]
pub fn absent_hosts(view: &Tables) -> Option<String> {
    absent_addresses(view).iter().map(IpAddr::to_string).reduce(|all, next| format!("{all}, {next}"))
}

fn absent_addresses(view: &Tables) -> BTreeSet<IpAddr> {
    let Some(recovery) = view.cluster().and_then(|it| it.recovery.as_ref()) else { return BTreeSet::new() };
    let mut absent: BTreeSet<_> = recovery.former_managers.iter().map(SocketAddr::ip).collect();
    absent.extend(&recovery.newer_nodes);
    let present = view.nodes().iter().flat_map(|node| [node.status.addr.parse().ok(), node.listens.map(|at| at.ip())]);
    for host in present.flatten() {
        absent.remove(&host);
    }
    absent
}

/// A node that had not registered by the time of a backup has no name.
pub(crate) fn name_or_id(node: &Node) -> String {
    if node.name().is_empty() { node.id.to_string() } else { node.name().to_owned() }
}

impl Registry {
    /// A volume with data of the slot that only a backup knows. An update that exchanges it does not end the doubt.
    pub(crate) fn doubted(&self, slot: &Slot) -> Option<&Arc<Volume>> {
        let has_data = |(volume, claim): &(&Arc<Volume>, &Claim)| match slot.source(&volume.source) {
            Some(source) => slot.has_data(source, claim),
            None => {
                let had_files = matches!(claim.contents, None | Some(Contents::Files));
                claim.service_id == slot.service_id && (slot.waits() || had_files)
            }
        };
        let is_verified = self.home(slot).is_some_and(|(_, claim)| claim.state.is_held() && !claim.state.is_in_doubt());
        let mut doubted = self.claims(&slot.user).filter(|(_, claim)| claim.state.is_in_doubt() && !is_verified);
        doubted.find(has_data).map(|(volume, _)| volume)
    }

    /// The copies beside the slot's home to which it may have written since the backup. Version 0.3 has left no marks, so those count too.
    pub(crate) fn rivals<'a>(
        &'a self,
        slot: &'a Slot,
        source: &'a Source,
        survey: &'a Survey,
        home: NodeId,
    ) -> Vec<VolumeCopy<'a>> {
        let is_unknown = |copy: &VolumeCopy<'_>| copy.is_unmarked() && copy.sharers.is_empty() && !copy.is_siblings();
        let mut copies = self.copies(slot, source, survey);
        copies.retain(|copy| source.is_writable() && copy.node != home && (copy.has_news() || is_unknown(copy)));
        copies
    }

    /// The copy at the home, if that has files, and its [rivals](Self::rivals).
    pub(crate) fn candidates<'a>(
        &'a self,
        slot: &'a Slot,
        source: &'a Source,
        survey: &'a Survey,
        home: NodeId,
    ) -> Vec<VolumeCopy<'a>> {
        let mut copies = self.copies(slot, source, survey);
        copies.retain(|copy| copy.node == home && copy.host().is_some() && copy.has_files());
        copies.extend(self.rivals(slot, source, survey, home));
        copies
    }

    /// The node as which the host of a removed home has joined again. A mark says whether it has the copy that the slot has left off with.
    pub(crate) fn rejoined<'a>(&'a self, slot: &'a Slot, survey: &'a Survey, removed: NodeId) -> Option<&'a Node> {
        slot.sources.iter().filter(|source| source.kind == Kind::Volume).find_map(|source| {
            let (volume, claim) = self.held(&slot.user, &source.name).filter(|(volume, _)| volume.node == removed)?;
            let stamp = &claim.user.stamp;
            let is_same = |copy: &VolumeCopy<'_>| match copy.own_use() {
                Some(own) => !stamp.is_empty() && own.stamp.includes(stamp),
                None => stamp.is_empty() && copy.hostname() == volume.hostname && !copy.is_siblings(),
            };
            let mut copies = self.copies(slot, source, survey);
            copies.retain(|copy| copy.found().is_some_and(|found| found.has_files) && !copy.is_left() && is_same(copy));
            if let [only] = &copies[..] { only.host() } else { None }
        })
    }

    /// A recovery may have forgotten a service, so every host must answer that the user has not excluded. Otherwise no host need, because
    /// a large swarm always has a node that is down.
    pub(crate) fn unheard(&self, slot: &Slot, source: &Source, survey: &Survey, now: Timestamp) -> Option<Cause> {
        let recovery = self.cluster()?.recovery.as_ref()?;
        let is_restored =
            self.named(&source.name).flat_map(|volume| &volume.claims).any(|claim| claim.state.is_in_doubt());
        if !is_restored && now.duration_since(recovery.at) >= ABSENCE_PERIOD {
            return None;
        }
        let silent = survey.silent(self).filter(|node| !slot.rules_out(node));
        let silent = silent.map(|node| (name_or_id(node), format!("node.id!={}", node.id)));
        let is_excluded =
            |at: &String| slot.parsed_constraints().any(|it| it.names_one_node() || it.excludes_address(at));
        let absent = absent_addresses(self).into_iter().map(|it| it.to_string()).filter(|it| !is_excluded(it));
        let all = silent.chain(absent.map(|address| (address.clone(), format!("node.ip!={address}"))));
        let (hosts, constraints): (Vec<_>, Vec<_>) = all.take(MAX_NAMED).unzip();
        let (hosts, constraints) = (hosts.join(", "), constraints.join(", "));
        (!hosts.is_empty()).then(|| Cause::Unheard { volume: source.name.clone(), hosts, constraints })
    }

    /// Judges a running task that has [`Task::restored_at`]. It ends the doubt about its volumes by running on, because a restart there
    /// loses nothing that its clients have now.
    pub fn judge(&mut self, slot: &Slot, task: &Task, survey: &Survey, now: Timestamp) -> Survivor {
        let nothing = slot.volumes().next().is_none().then(|| Survey::of_nothing(self));
        let survey = nothing.as_ref().unwrap_or(survey);
        let node = task.node_id.and_then(|id| self.nodes().get(id)).filter(|it| it.status.state == NodeState::Ready);
        let (Some(node), Some(restored_at), TaskState::Running) = (node, task.restored_at, task.status.state) else {
            return Survivor::Watched;
        };
        let (id, ready_at) = (node.id, restored_at.max(node.status.since.unwrap_or(restored_at)));
        let has_passed = |since: Timestamp, time: Duration| since.checked_add(time).is_ok_and(|due| due <= now);
        let is_at_home =
            self.home(slot).is_some_and(|(volume, claim)| volume.node == id && claim.state != ClaimState::Chosen);
        let (mut runs, mut has_rival, mut has_successor, mut stamp) = (false, false, false, task.stamp.clone());
        for source in slot.sources.iter().filter(|source| source.kind == Kind::Volume) {
            let own = self.copies(slot, source, survey).into_iter().find(|copy| copy.node == id);
            let mut rivals = self.rivals(slot, source, survey, id);
            rivals.retain(|rival| is_at_home && !own.as_ref().is_some_and(|own| own.follows(rival)));
            has_rival |= !rivals.is_empty();
            has_successor |= rivals.iter().any(VolumeCopy::has_news);
            runs |= own.iter().filter_map(VolumeCopy::found).flat_map(FoundCopy::tasks).any(|other| other == task.id);
            own.iter().filter_map(VolumeCopy::own_use).for_each(|user| stamp.merge(&user.stamp));
        }
        if has_successor && !runs {
            return Survivor::Watched;
        }
        if has_successor {
            self.change_claims(&slot.user, |volume, claim| {
                claim.state =
                    if volume.node == id && claim.state.is_held() { ClaimState::Diverged } else { claim.state };
            });
            return Survivor::Stopped;
        }
        let is_heard = survey.copies.contains_key(&id)
            && (survey.silent(self).next().is_none() || has_passed(restored_at, ANSWER_TIMEOUT));
        // One with an outdated spec would begin the update which the backup has caught.
        let is_current =
            task.service_id.and_then(|id| self.services().get(id)).is_some_and(|it| is_current(self, it, task));
        let is_alone = is_heard && runs && is_current && !has_rival && absent_hosts(self).is_none();
        if is_alone || has_passed(ready_at, CONFIRM_DELAY) {
            self.change_claims(&slot.user, |volume, claim| {
                if volume.node == id && claim.state == ClaimState::Unverified {
                    claim.state = ClaimState::Bound;
                    claim.user.stamp.merge(&stamp);
                }
            });
        }
        match is_heard && task.is_unverified {
            true => Survivor::Verified,
            false if has_passed(ready_at, CONFIRM_DELAY) && has_passed(restored_at, RECOVERY_PERIOD) => {
                Survivor::Confirmed
            }
            false => Survivor::Watched,
        }
    }
}
