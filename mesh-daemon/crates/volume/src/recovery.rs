//! What holds after a recovery, whose state may be older than a slot's last move.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use mesh_model::node::{Node, NodeState};
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_model::volume::{ClaimState, Volume};
use mesh_model::volume_move::{MovePhase, VolumeMove};
use mesh_store::{Error, Store, Tables, is_current};

use super::doubt::MAX_NAMED;
use super::site::{Site, latest};
use super::{Doubt, Place, Registry, Slot, Survey};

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
    /// A volume of the slot that only a backup knows. An update that exchanges it does not end the doubt.
    pub(crate) fn doubted(&self, slot: &Slot) -> Option<&Arc<Volume>> {
        let doubted = self.claims(&slot.user).filter(|(_, claim)| claim.state.is_in_doubt());
        let mut own =
            doubted.filter(|(it, claim)| slot.source(&it.source).is_some() || claim.service_id == slot.service_id);
        let is_verified = self.home(slot).is_some_and(|(_, claim)| claim.state.is_held() && !claim.state.is_in_doubt());
        own.next().filter(|_| !is_verified).map(|(volume, _)| volume)
    }

    /// The copies beside the slot's home that it may have used since the backup. Version 0.3 has left no marks, so those count too.
    pub(crate) fn rivals<'a>(&'a self, slot: &'a Slot, survey: &'a Survey, home: &Volume) -> Vec<Site<'a>> {
        let is_unknown = |it: &Site<'_>| it.is_unmarked() && it.sharers().next().is_none() && !it.is_siblings();
        let mut sites = self.sites(slot, survey);
        sites.retain(|it| it.node.id != home.node && (it.has_news() || is_unknown(it)));
        sites
    }

    /// Its home, if that has data, and its [rivals](Self::rivals).
    pub(crate) fn candidates<'a>(&'a self, slot: &'a Slot, survey: &'a Survey, home: &Volume) -> Vec<Site<'a>> {
        let own = self.sites(slot, survey).into_iter().filter(|it| it.node.id == home.node && it.has_data());
        own.chain(self.rivals(slot, survey, home)).collect()
    }

    /// A slot without `wait` goes to the latest copy that is known, and says that a backup has placed it.
    pub(crate) fn after_recovery(&self, slot: &Slot, survey: &Survey, volume: &Volume) -> Place {
        let (mut sites, home) = (latest(&self.candidates(slot, survey, volume)), self.hostname(volume));
        sites.retain(|it| slot.allows(it.node));
        sites.sort_by_key(|it| (it.own_use().is_none(), it.node.id != volume.node));
        match sites.first().filter(|it| it.node.id != volume.node) {
            Some(_) => Place::at(&sites[..1])
                .with(Some(format!("a restored backup had its data on node {home}: check the volume here"))),
            None => Place { homes: vec![(volume.node, home.to_owned())], ..Place::default() }
                .with(Some("placed as a restored backup says: another node may have later data".to_owned())),
        }
    }

    /// A recovery may have forgotten a service, so every host must answer that the user has not excluded. Otherwise no host need, because
    /// a large swarm always has a node that is down.
    pub(crate) fn unheard(&self, slot: &Slot, survey: &Survey, sites: &[Site<'_>], now: Timestamp) -> Option<Doubt> {
        let recovery = self.cluster()?.recovery.as_ref()?;
        let is_restored = sites.iter().flat_map(Site::claims).any(|it| it.state.is_in_doubt());
        let volume =
            slot.volumes().next().filter(|_| is_restored || now.duration_since(recovery.at) < ABSENCE_PERIOD)?;
        let silent = survey.silent(self).filter(|node| !slot.rules_out(node));
        let silent = silent.map(|node| (name_or_id(node), format!("node.id!={}", node.id)));
        let is_excluded =
            |at: &String| slot.parsed_constraints().any(|it| it.names_one_node() || it.excludes_address(at));
        let absent = absent_addresses(self).into_iter().map(|it| it.to_string()).filter(|it| !is_excluded(it));
        let all = silent.chain(absent.map(|address| (address.clone(), format!("node.ip!={address}"))));
        let (hosts, constraints): (Vec<_>, Vec<_>) = all.take(MAX_NAMED).unzip();
        let (hosts, constraints) = (hosts.join(", "), constraints.join(", "));
        let found =
            format!("volume {volume} may have data from before the recovery on hosts that do not answer: {hosts}");
        let fix = format!(
            "start them, and let those that `docker node ls` lacks leave and join. If they are lost or never had the volume, add the \
             constraints {constraints}"
        );
        (!hosts.is_empty()).then(|| Doubt::new(slot, found, &fix))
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
        let home = self.home(slot).filter(|(volume, claim)| volume.node == id && claim.state != ClaimState::Chosen);
        let rivals = home.map(|(volume, _)| self.rivals(slot, survey, volume)).unwrap_or_default();
        let own = self.sites(slot, survey).into_iter().find(|it| it.node.id == id);
        let runs = own.iter().flat_map(Site::reported).flat_map(|it| it.tasks()).any(|it| it == task.id);
        let rivals = Vec::from_iter(rivals.iter().filter(|it| !own.as_ref().is_some_and(|own| own.follows(it))));
        let stamp = own.as_ref().and_then(Site::own_use).map_or(&task.stamp, |it| &it.stamp).clone();
        let (has_rival, has_successor) = (!rivals.is_empty(), rivals.iter().any(|it| it.has_news()));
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
