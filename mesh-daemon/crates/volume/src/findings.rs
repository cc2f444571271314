//! What users are told about volumes: their states, copies that no service uses, and services that are split.

use std::collections::BTreeSet;

use mesh_model::container::Mount;
use mesh_model::home::Policy;
use mesh_model::id::NodeId;
use mesh_model::service::Service;
use mesh_model::task::{Task, TaskSpec};
use mesh_model::volume::{Claim, ClaimState, Contents, Rank, Volume};
use mesh_store::{Key, Tables};

use super::slot::is_live;
use super::slot::{Kind, slots};
use super::{Registry, Slot, Survey};

/// The state of a volume, from those of its claims. docs/reference/volumes.md explains each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VolumeState {
    /// A task is on its way to it.
    Assigned,
    /// It has the data of a service.
    Bound,
    /// No service has it.
    Released,
    /// Its users have gone on to another node.
    Outdated,
    /// It is being moved.
    Moving,
    /// Its node has found it gone or empty.
    Missing,
    /// Only a backup says that it is the latest copy.
    Unverified,
    /// Another copy has writes that it lacks, and the reverse.
    Diverged,
}

impl VolumeState {
    /// The word that users see.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Assigned => "assigned",
            Self::Bound => "bound",
            Self::Released => "released",
            Self::Outdated => "outdated",
            Self::Moving => "moving",
            Self::Missing => "missing",
            Self::Unverified => "unverified",
            Self::Diverged => "diverged",
        }
    }
}

impl Registry {
    /// The state of a volume.
    #[must_use]
    pub fn state(&self, volume: &Volume) -> VolumeState {
        let is_moving = self
            .open_moves()
            .any(|it| it.phase.is_undecided() && it.from == volume.node && it.volumes.contains(&volume.source));
        match self.current_claims(volume).map(|it| it.state).max() {
            _ if is_moving => VolumeState::Moving,
            None if volume.claims.iter().all(|it| it.state == ClaimState::Left) => VolumeState::Outdated,
            None => VolumeState::Released,
            Some(ClaimState::Diverged) => VolumeState::Diverged,
            Some(ClaimState::Unverified) => VolumeState::Unverified,
            Some(_) if volume.claims.iter().any(|claim| self.misses_files(volume, claim)) => VolumeState::Missing,
            Some(ClaimState::Left | ClaimState::Assigned) => VolumeState::Assigned,
            Some(ClaimState::Bound | ClaimState::Chosen | ClaimState::Moved) => VolumeState::Bound,
        }
    }

    /// Whether the claim's slot waits on the volume's node for its files.
    pub(crate) fn misses_files(&self, volume: &Volume, claim: &Claim) -> bool {
        claim.is_missing && self.claimant(volume, claim).is_some()
    }

    /// The names of the services that have data in a volume, or read what it has.
    #[must_use]
    pub fn services_of<'a>(&self, volume: &'a Volume) -> BTreeSet<&'a str> {
        let has_data = |claim: &&Claim| {
            let Some(slot) = self.claimant(volume, claim) else { return false };
            slot.source(&volume.source).is_some_and(|source| match source.kind {
                Kind::Volume => slot.waits() || !matches!(claim.contents, Some(Contents::Empty | Contents::Shared)),
                Kind::Device | Kind::Directory => claim.state.is_held() && slot.has_data(source, claim),
                Kind::Other => false,
            })
        };
        volume.claims.iter().filter(has_data).map(|claim| claim.user.service.as_str()).collect()
    }

    /// The files on a node that no claim records, each with its service: the volumes and directories of global services, and the targets
    /// of anonymous volumes.
    #[must_use]
    pub fn unclaimed_data(&self, node: NodeId) -> BTreeSet<(&str, &str)> {
        let is_kept = |task: &Task| {
            let service = task.service_id.and_then(|id| self.services().get(id));
            let policy = service.and_then(|service| Policy::of(&service.spec.annotations.labels));
            task.slot == 0 && is_live(task) && policy.is_some_and(Policy::keeps_data)
        };
        let tasks = self.tasks().by_key(Key::Node(node)).filter(|task| is_kept(task));
        let with_files = tasks.flat_map(|task| {
            let mounts = task.kept_mounts().filter(|mount| task.contents_at(&mount.target) == Some(Contents::Files));
            mounts.map(|mount| (mount.source.as_str(), task.service_name.as_str()))
        });
        let running = self.tasks().by_key(Key::Node(node)).filter(|task| is_live(task));
        let anonymous = running.flat_map(|task| {
            self.anonymous_data(task).iter().map(|target| (target.as_str(), task.service_name.as_str()))
        });
        with_files.chain(anonymous).collect()
    }

    /// The copies with data of a service's volumes that the store does not know, each as its node's name and its own.
    #[must_use]
    pub fn strays(&self, service: &Service, survey: &Survey) -> BTreeSet<(String, String)> {
        let mut strays = BTreeSet::new();
        for slot in slots(service) {
            // A home that has not answered may have joined anew, and the copy be the only one.
            let Some((home, _)) = self.home(&slot).filter(|(volume, _)| survey.copies.contains_key(&volume.node))
            else {
                continue;
            };
            for source in &slot.sources {
                let rivals = self.rivals(&slot, source, survey, home.node).into_iter().filter(|copy| !copy.is_left());
                strays.extend(rivals.map(|copy| (copy.hostname(), source.name.clone())));
            }
        }
        strays
    }

    /// The copies that a slot of an existing service has left because they were empty, and that got files all the same.
    pub fn late_files(&self) -> impl Iterator<Item = (&Volume, &Claim)> {
        let claims = self.volumes().iter().flat_map(|volume| volume.claims.iter().map(move |claim| (&**volume, claim)));
        let left = claims.filter(|(_, claim)| claim.state == ClaimState::Left && claim.notice.is_some());
        left.filter(|(_, claim)| self.services().named(&claim.user.service).is_some())
    }

    /// A volume of another service that this one mounts too, but on no common node: its name, that service, and its node's name.
    /// Constraints that keep the two apart, as for the members of a database cluster, are no split.
    #[must_use]
    pub fn split(&self, service: &Service) -> Option<(&str, &str, &str)> {
        let slot = Slot::of_service(service, 1).filter(|it| !it.is_job())?;
        for name in slot.volumes() {
            let all = Vec::from_iter(self.volumes().by_name(name).filter(|it| it.source == *name));
            let has = |volume: &Volume, service: &str| {
                self.current_claims(volume).any(|it| it.user.service == service && it.state.is_held())
            };
            let own = Vec::from_iter(all.iter().filter(|it| has(it, &slot.user.service)));
            for volume in
                all.iter().filter(|it| !own.is_empty() && self.nodes().get(it.node).is_some_and(|it| slot.allows(it)))
            {
                let mut others =
                    self.current_claims(volume).filter(|it| it.state.is_held() && it.user.rank != Rank::Job);
                if let Some(other) = others.find(|other| !own.iter().any(|own| has(own, &other.user.service))) {
                    return Some((&volume.source, &other.user.service, self.hostname(volume)));
                }
            }
        }
        None
    }

    /// A volume that a slot would lack because its constraints exclude the node: its name, its service, and that node's name.
    #[must_use]
    pub fn excluded(&self, service: &Service) -> Option<(String, String, String)> {
        let (slot, nobody) = (Slot::of_service(service, 1)?, Survey::default());
        let shareable = slot.sources.iter().filter(|source| source.kind < Kind::Directory && !source.is_private());
        shareable.filter(|_| self.home(&slot).is_none()).find_map(|source| {
            let mut copies = self.copies(&slot, source, &nobody);
            copies.retain(|copy| copy.host().is_some() && !copy.is_left());
            let copy = copies.first().filter(|_| !copies.iter().any(|copy| copy.is_allowed()))?;
            let other = copy
                .claims()
                .find(|claim| claim.state != ClaimState::Left && claim.user.service != slot.user.service)?;
            Some((source.name.clone(), other.user.service.clone(), copy.hostname()))
        })
    }

    /// The named volumes in which the first slot of a service of this name has had files.
    pub fn used_by(&self, service: &str) -> impl Iterator<Item = &str> {
        let user = mesh_model::volume::Use { service: service.to_owned(), slot: 1, ..Default::default() };
        let has_files = |claim: &Claim| claim.state.is_held() && matches!(claim.contents, None | Some(Contents::Files));
        let mut held = Vec::from_iter(self.claims(&user).filter(|(_, claim)| has_files(claim)));
        held.sort_by_key(|(volume, _)| std::cmp::Reverse(volume.meta.version));
        held.into_iter().map(|(volume, _)| volume.source.as_str())
    }
}

/// The volume or directory that a rollback would give a service in place of one to which a task has written since.
/// Only the user knows which has the later data.
#[must_use]
pub fn former_volume<'a>(view: &Tables, service: &'a Service) -> Option<&'a str> {
    fn locations(spec: &TaskSpec) -> BTreeSet<[&str; 3]> {
        spec.container.shared_writable_mounts().map(Mount::location).collect()
    }
    let previous = service.previous_spec.as_deref().filter(|spec| spec.keeps_data() || service.spec.keeps_data())?;
    let is_labelled = previous.waits() || service.spec.waits();
    let (had, has) = (locations(&previous.task), locations(&service.spec.task));
    let has_files =
        |task: &Task, mount: &Mount| is_labelled || task.contents_at(&mount.target) == Some(Contents::Files);
    let has_written = |task: &Task| {
        let mut mounts = task.spec.container.shared_writable_mounts();
        let is_new = |mount: &Mount| has.contains(&mount.location()) && !had.contains(&mount.location());
        task.has_written() && mounts.any(|mount| is_new(mount) && has_files(task, mount))
    };
    let is_used = view.tasks().by_key(Key::Service(service.id)).any(|task| has_written(task));
    had.difference(&has).next().filter(|_| is_used).map(|[source, ..]| *source)
}
