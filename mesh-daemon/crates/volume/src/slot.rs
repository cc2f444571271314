//! A slot as the user of volumes: its name, its policy, and what it mounts.

use std::fmt;

use mesh_model::constraint::Constraint;
use mesh_model::container::{Mount, MountKind};
use mesh_model::home::{MAX_HOMES, Policy};
use mesh_model::id::{NodeId, ServiceId};
use mesh_model::node::Node;
use mesh_model::service::{Service, ServiceMode};
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_model::volume::{Claim, Contents, Rank, Stamp, Use};
use mesh_store::{Tables, node_matches};

/// A slot with data on its node.
#[derive(Debug, Clone)]
pub struct Slot {
    /// Its service's name, its number and its rank, without a stamp.
    pub(crate) user: Use,
    pub(crate) service_id: Option<ServiceId>,
    /// What it does if its home cannot take it.
    pub policy: Policy,
    /// Never empty. Named volumes come first.
    pub(crate) sources: Vec<Source>,
    /// Those of the service as it is now.
    pub(crate) constraints: Vec<String>,
    /// The number of its service's slots.
    pub(crate) replicas: u64,
    /// Its node while an import can be undone.
    pub(crate) pin: Option<NodeId>,
}

/// Something that ties a slot to its node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Source {
    pub(crate) kind: Kind,
    /// As other services would spell it.
    pub(crate) name: String,
    /// Where the slot can write to it. Empty if it only reads.
    pub(crate) targets: Vec<String>,
}

impl Source {
    pub(crate) const fn is_writable(&self) -> bool {
        !self.targets.is_empty()
    }

    /// Whether its name means something else in each service.
    pub(crate) fn is_private(&self) -> bool {
        self.name.contains(".Service.")
    }

    /// Whether the slot has written files to the copy of this claim, or may have. A backup may be older than the first files.
    pub(crate) fn has_files(&self, claim: &Claim) -> bool {
        match claim.contents {
            Some(Contents::Files) => true,
            None => self.is_writable(),
            Some(Contents::Empty) => claim.state.is_in_doubt() && self.is_writable(),
            Some(Contents::Shared | Contents::Untouched) => false,
        }
    }

    /// What a task has found in it.
    pub(crate) fn reported_by(&self, task: &Task) -> Option<Contents> {
        task.status.container.as_ref()?;
        let found = self.targets.iter().filter_map(|target| task.contents_at(target)).max();
        Some(found.unwrap_or(Contents::Untouched))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    /// A plain named volume. Only these are reported by the nodes, and can be moved.
    Volume,
    /// A volume with a `device`, that device, or a volume whose name only a node can expand.
    Device,
    /// A writable bind mount. A path says less than a name, since many services have the same one for backups or logs.
    Directory,
    /// A mount that holds no data of the slot and leads no other service here, such as a socket.
    Other,
}

impl Slot {
    /// None if the slot has no home.
    #[must_use]
    pub fn of_service(service: &Service, number: u64) -> Option<Self> {
        Self::with_mounts(service, number, &service.spec.task.container.mounts)
    }

    /// The slot with the mounts of this task, which may have an earlier spec or have outlived its service.
    #[must_use]
    pub fn of_task(view: &Tables, task: &Task) -> Option<Self> {
        let mounts = Some(&task.spec.container.mounts).filter(|mounts| !mounts.is_empty())?;
        let id = task.service_id?;
        if let Some(service) = view.services().get(id) {
            return Self::with_mounts(service, task.slot, mounts);
        }
        let policy = Policy::of(&task.service_labels)?;
        let rank = Rank::of(policy == Policy::Wait, task.job_iteration.is_some());
        let user = Use { service: task.service_name.clone(), slot: task.slot, rank, stamp: Stamp::default() };
        Self {
            user,
            service_id: Some(id),
            policy,
            sources: Vec::new(),
            constraints: Vec::new(),
            replicas: 0,
            pin: None,
        }
        .with(mounts)
    }

    fn with_mounts(service: &Service, slot: u64, mounts: &[Mount]) -> Option<Self> {
        let spec = Some(&service.spec).filter(|_| !mounts.is_empty())?;
        let policy = Policy::of(&spec.annotations.labels).filter(|_| !spec.mode.is_global())?;
        let (rank, constraints) = (Rank::of(spec.waits(), spec.mode.is_job()), spec.task.placement.constraints.clone());
        let user = Use { service: spec.annotations.name.clone(), slot, rank, stamp: Stamp::default() };
        let (pin, replicas) = (service.imported.as_ref().and_then(|it| it.homes.get(&slot).copied()), count(service));
        Self { user, service_id: Some(service.id), policy, sources: Vec::new(), constraints, replicas, pin }
            .with(mounts)
    }

    fn with(mut self, mounts: &[Mount]) -> Option<Self> {
        let policy = if self.pin.is_some() { Policy::Wait } else { self.policy };
        let is_job = self.is_job();
        for mount in mounts.iter().filter(|mount| mount.ties(policy, is_job)) {
            let name = self.user.spell(&mount.source);
            let directory = mount.data_directory().filter(|_| self.policy.keeps_data());
            let kind = match mount.kind {
                MountKind::Bind if directory.is_some() => Kind::Directory,
                MountKind::Bind => Kind::Other,
                _ if name.contains("{{") || !mount.location()[1].is_empty() => Kind::Device,
                _ => Kind::Volume,
            };
            // Another service with `wait` may reach the device under another name.
            if let Some(device) = directory.filter(|_| kind == Kind::Device && self.waits()) {
                self.add(kind, self.user.spell(device), mount);
            }
            self.add(kind, name, mount);
        }
        // A job saves what a service has written to a directory. Beside a named volume, a writable one is for its output.
        let has_volume = !self.sources.is_empty();
        let is_input = |mount: &&Mount| mount.kind == MountKind::Bind && (mount.read_only || !has_volume);
        for mount in mounts.iter().filter(|_| is_job && policy == Policy::Keep).filter(is_input) {
            self.add(Kind::Directory, self.user.spell(&mount.source), &Mount { read_only: true, ..mount.clone() });
        }
        self.sources.sort();
        (!self.sources.is_empty() && (1..=MAX_HOMES).contains(&self.user.slot)).then_some(self)
    }

    fn add(&mut self, kind: Kind, name: String, mount: &Mount) {
        let target = (!mount.read_only).then(|| mount.target.clone());
        match self.sources.iter_mut().find(|known| known.name == name) {
            Some(known) => {
                known.kind = kind.min(known.kind);
                known.targets.extend(target);
            }
            None => self.sources.push(Source { kind, name, targets: Vec::from_iter(target) }),
        }
    }

    /// Whether all its sources are bind mounts.
    #[must_use]
    pub fn has_only_directories(&self) -> bool {
        self.sources.iter().all(|source| source.kind >= Kind::Directory)
    }

    /// Whether it can write to any of its sources.
    #[must_use]
    pub fn writes(&self) -> bool {
        self.sources.iter().any(Source::is_writable)
    }

    /// Whether the copy of one of its claims has data that it waits for. With `wait` the user has said so of every mount.
    pub(crate) fn has_data(&self, source: &Source, claim: &Claim) -> bool {
        self.waits() || source.has_files(claim)
    }

    /// The names of the volumes that nodes can be asked for.
    pub fn volumes(&self) -> impl Iterator<Item = &String> {
        self.sources.iter().filter(|it| it.kind == Kind::Volume).map(|it| &it.name)
    }

    /// Whether it has this volume or directory.
    #[must_use]
    pub fn mounts(&self, source: &str) -> bool {
        self.source(source).is_some()
    }

    /// Whether it is of a job.
    #[must_use]
    pub fn is_job(&self) -> bool {
        self.user.rank == Rank::Job
    }

    /// Its service's id and its number.
    #[must_use]
    pub fn key(&self) -> Option<(ServiceId, u64)> {
        Some((self.service_id?, self.user.slot))
    }

    /// The command that gives it a node whatever else is known.
    #[must_use]
    pub fn choice(&self) -> String {
        format!("`meshctl volume choose {self} --node NODE`")
    }

    pub(crate) fn source(&self, name: &str) -> Option<&Source> {
        self.sources.iter().find(|it| it.name == name)
    }

    pub(crate) fn waits(&self) -> bool {
        self.policy == Policy::Wait
    }

    pub(crate) fn allows(&self, node: &Node) -> bool {
        node_matches(node, &self.constraints)
    }

    pub(crate) fn parsed_constraints(&self) -> impl Iterator<Item = Constraint> {
        self.constraints.iter().filter_map(|text| Constraint::parse(text).ok())
    }

    /// Whether the user has excluded a node by its name or id. Labels may have been lost, or be older than a move.
    pub(crate) fn rules_out(&self, node: &Node) -> bool {
        self.parsed_constraints().any(|it| it.is_about_identity() && !it.matches(node))
    }

    /// Whether a use is of another slot that its service has now.
    pub(crate) fn is_sibling(&self, other: &Use) -> bool {
        other.service == self.user.service && other.slot != self.user.slot && other.slot <= self.replicas
    }
}

impl fmt::Display for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.user.service, self.user.slot)
    }
}

/// The number of a service's slots that can have a home.
pub(crate) fn count(service: &Service) -> u64 {
    match service.mode() {
        ServiceMode::Replicated { replicas: count } | ServiceMode::ReplicatedJob { total_completions: count, .. } => {
            count.min(MAX_HOMES)
        }
        ServiceMode::Global | ServiceMode::GlobalJob => 0,
    }
}

/// The slots that a service has now.
pub(crate) fn slots(service: &Service) -> impl Iterator<Item = Slot> {
    (1..=count(service)).map_while(|number| Slot::of_service(service, number))
}

pub(crate) fn is_live(task: &Task) -> bool {
    task.desired_state <= TaskState::Complete
}
