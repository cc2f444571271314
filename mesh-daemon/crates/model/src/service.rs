//! Services: task template, mode, update policy and endpoint.

use std::ops::Bound;
use std::time::Duration;

use jiff::Timestamp;
use mesh_base::cidr::Cidr;
use serde::{Deserialize, Serialize};

use super::autoscale::{Policy, Step};
pub use super::endpoint::FormerTarget;
pub use super::endpoint::{Endpoint, EndpointMode, EndpointSpec, Port, Protocol, PublishMode, Vip};
use super::history::{Move, Rollout};
use super::https;
use super::https::status::{BadRelease, SiteStatus};
use super::id::{NetworkId, ServiceId};
use super::meta::{Annotations, Labels, Meta, Version};
use super::schedule::ScheduleStatus;
use super::task::{NetworkAttachmentSpec, RestartCondition, TaskSpec};
use super::volume::VolumeGroup;

/// The label with the name of the stack that an object belongs to.
pub const STACK_LABEL: &str = "com.docker.stack.namespace";
/// The service label by which `meshctl stack deploy` knows which keys of its Compose files a stack has adopted.
pub const KEYS_LABEL: &str = "mesh.compose-keys";
/// Service label that enables rebalancing: the seconds between moves.
pub const REBALANCE_LABEL: &str = "mesh.rebalance-seconds";
/// Service label: the seconds for which a stopping task serves those who dial its own address.
pub const DISCOVERY_LABEL: &str = "mesh.discovery-seconds";
/// Its highest value.
pub const MAX_DISCOVERY_SECONDS: u64 = 3600;

/// The least and the longest time in which a client that dials tasks learns that one has gone. Traefik asks every 15 s, and a JVM keeps a
/// name for 30 s.
#[must_use]
pub fn discovery_time(labels: &super::meta::Labels) -> [Duration; 2] {
    let set = labels.get(DISCOVERY_LABEL).and_then(|text| text.parse().ok());
    set.map_or([20, 35], |seconds| [MAX_DISCOVERY_SECONDS.min(seconds); 2]).map(Duration::from_secs)
}

/// Whether a service's labels ask Traefik to send it clients.
#[must_use]
pub fn is_behind_traefik(labels: &Labels) -> bool {
    let is_disabled = labels.get("traefik.enable").is_some_and(|value| value.eq_ignore_ascii_case("false"));
    labels.keys().any(|key| key.starts_with("traefik.")) && !is_disabled
}

/// The start of the labels that mesh reads.
pub const OWN_LABELS: &str = "mesh.";
/// Lists the labels that `meshctl stack deploy` has kept although the stack's file does not set them.
pub const KEPT_LABEL: &str = "mesh.kept-labels";

/// The entries that a list of banned or denied addresses loses by a new value. Any other label has none.
pub fn lost_entries<'a>(label: &str, old: &'a str, new: &'a str) -> impl Iterator<Item = &'a str> {
    let is_list = label.ends_with(".ban") || label.ends_with(".deny");
    old.split(',').map(str::trim).filter(move |entry| is_list && new.split(',').all(|it| it.trim() != *entry))
}

/// Service label that selects the load balancing algorithm.
pub const BALANCING_LABEL: &str = "mesh.balancing";

/// The values of [`BALANCING_LABEL`].
pub const BALANCINGS: &[&str] =
    &["adaptive", "maglev", "round-robin", "least-connections", "client", "client-ip", "prefer-local"];

/// Service label for the session affinity timeout, in seconds.
pub const AFFINITY_LABEL: &str = "mesh.affinity-seconds";

/// Service label that limits the new flows per second and node.
pub const NEW_FLOWS_LABEL: &str = "mesh.new-flows-per-second";

/// The shortest restart delay of a [periodic](ServiceSpec::is_periodic) service.
pub const PERIODIC_DELAY: Duration = Duration::from_mins(1);

/// Service label that selects the return path of replies.
pub const RETURN_LABEL: &str = "mesh.return-path";

/// The values of [`RETURN_LABEL`].
pub const RETURN_PATHS: &[&str] = &["tunnel", "direct", "dsr"];

/// Prefix of per-port labels, such as `mesh.port.8080.allow`.
pub const PORT_LABEL: &str = "mesh.port.";

/// The name of a per-port label; `what` is `allow`, `deny` or `bind`. Its value is a comma-separated list.
#[must_use]
pub fn port_label(published: u16, what: &str) -> String {
    format!("{PORT_LABEL}{published}.{what}")
}

/// Whether there is any per-port label.
#[must_use]
pub fn has_port_labels(labels: &Labels) -> bool {
    let mut from = labels.range::<str, _>((Bound::Included(PORT_LABEL), Bound::Unbounded));
    from.next().is_some_and(|(label, _)| label.starts_with(PORT_LABEL))
}

/// The user's settings for a service.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceSpec {
    /// Name and labels.
    pub annotations: Annotations,
    /// The task template.
    pub task: TaskSpec,
    /// The service mode.
    pub mode: ServiceMode,
    /// The update policy. None: the defaults.
    pub update: Option<UpdateConfig>,
    /// The rollback policy. None: the defaults.
    pub rollback: Option<UpdateConfig>,
    /// Networks of the service, where those of the template are not given (old clients).
    pub networks: Vec<NetworkAttachmentSpec>,
    /// Endpoint mode and published ports.
    pub endpoint: EndpointSpec,
    /// The spec as the Docker API client sent it, so that unknown fields round-trip.
    /// Only `api` reads it.
    pub docker: Option<serde_json::Value>,
}

impl ServiceSpec {
    /// The networks of its tasks: those of the template, else those of the service.
    #[must_use]
    pub fn networks(&self) -> &[NetworkAttachmentSpec] {
        if self.task.networks.is_empty() { &self.networks } else { &self.task.networks }
    }

    /// Whether a long restart delay makes it run from time to time, as a backup does. Its program is meant to end.
    #[must_use]
    pub fn is_periodic(&self) -> bool {
        let restart = &self.task.restart;
        restart.condition == RestartCondition::Any
            && restart.delay >= PERIODIC_DELAY
            && self.endpoint.ports.is_empty()
            && !self.mode.is_job()
    }

    /// Whether it has a port, or a label by which a reverse proxy sends it clients.
    #[must_use]
    pub fn is_for_clients(&self) -> bool {
        let labels = &self.annotations.labels;
        let is_of_caddy = |key: &String| key.split(['.', '_']).next() == Some("caddy");
        !self.endpoint.ports.is_empty()
            || !self.task.container.extensions.loopback_ports.is_empty()
            || is_behind_traefik(labels)
            || self.has_sites()
            || labels.keys().any(is_of_caddy)
    }

    /// Whether the swarm's proxy sends it clients.
    #[must_use]
    pub fn has_sites(&self) -> bool {
        https::has_sites(&self.annotations.labels)
    }

    /// Its policy, if it is autoscaled.
    #[must_use]
    pub fn autoscale(&self) -> Option<Policy> {
        Policy::of(&self.annotations.labels).filter(|_| matches!(self.mode, ServiceMode::Replicated { .. }))
    }

    /// The effective update policy.
    #[must_use]
    pub fn update(&self) -> UpdateConfig {
        self.update.clone().unwrap_or_default()
    }

    /// The effective rollback policy.
    #[must_use]
    pub fn rollback(&self) -> UpdateConfig {
        self.rollback.clone().unwrap_or_default()
    }
}

/// How many tasks a service has, and whether they end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ServiceMode {
    /// A fixed number of tasks.
    Replicated {
        /// The number of tasks.
        replicas: u64,
    },
    /// One task on each eligible node.
    Global,
    /// A number of tasks that run to completion.
    ReplicatedJob {
        /// Maximum number of concurrent tasks.
        max_concurrent: u64,
        /// The number of tasks that must complete.
        total_completions: u64,
    },
    /// One task on each eligible node that runs to completion.
    GlobalJob,
}

impl Default for ServiceMode {
    fn default() -> Self {
        Self::Replicated { replicas: 1 }
    }
}

impl ServiceMode {
    /// Whether tasks run to completion.
    #[must_use]
    pub const fn is_job(self) -> bool {
        match self {
            Self::ReplicatedJob { .. } | Self::GlobalJob => true,
            Self::Replicated { .. } | Self::Global => false,
        }
    }

    /// Whether each eligible node has a task.
    #[must_use]
    pub const fn is_global(self) -> bool {
        match self {
            Self::Global | Self::GlobalJob => true,
            Self::Replicated { .. } | Self::ReplicatedJob { .. } => false,
        }
    }
}

/// The policy of an update or rollback.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct UpdateConfig {
    /// Slots updated at a time. 0: all.
    pub parallelism: u64,
    /// Delay between batches.
    pub delay: Duration,
    /// What to do when too many fail.
    pub failure_action: FailureAction,
    /// How long a new task is monitored for failure.
    pub monitor: Duration,
    /// The tolerated fraction of failed tasks.
    pub max_failure_ratio: f32,
    /// Stop-first or start-first.
    pub order: UpdateOrder,
}

impl Default for UpdateConfig {
    fn default() -> Self {
        Self {
            parallelism: 1,
            delay: Duration::ZERO,
            failure_action: FailureAction::Pause,
            monitor: Duration::from_secs(5),
            max_failure_ratio: 0.0,
            order: UpdateOrder::StopFirst,
        }
    }
}

/// What to do when too many new tasks fail.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FailureAction {
    /// Stop, until the user changes the service again.
    #[default]
    Pause,
    /// Continue the update.
    Continue,
    /// Roll back to the previous spec. During a rollback, the same as `Pause`.
    Rollback,
}

/// The order of operations when a task is replaced.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UpdateOrder {
    /// The old one stops, then the new one starts.
    #[default]
    StopFirst,
    /// The new one runs, then the old one stops.
    StartFirst,
}

impl Port {
    /// The address that clients are told: its own, or the wildcard.
    #[must_use]
    pub fn host_address(&self) -> std::net::IpAddr {
        self.host_ip.unwrap_or(std::net::Ipv4Addr::UNSPECIFIED.into())
    }

    /// Whether the port is bound to a loopback address.
    #[must_use]
    pub fn is_on_loopback(&self) -> bool {
        self.host_ip.is_some_and(|address| address.is_loopback())
    }
}

impl Protocol {
    /// The lower-case name.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Sctp => "sctp",
        }
    }
}

impl Endpoint {
    /// A copy for a task, with host-mode ports only. Ingress ports belong to the service and may number thousands.
    #[must_use]
    pub fn of_task(&self) -> Self {
        let host =
            |ports: &[Port]| ports.iter().filter(|port| port.publish_mode == PublishMode::Host).cloned().collect();
        let spec = EndpointSpec { mode: self.spec.mode, ports: host(&self.spec.ports) };
        Self { spec, ports: host(&self.ports), vips: self.vips.clone(), most_tasks: self.most_tasks, ..Self::default() }
    }
}

/// The status of a service update.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UpdateStatus {
    /// The state.
    pub state: UpdateState,
    /// When it began.
    pub started_at: Option<Timestamp>,
    /// When it ended.
    pub completed_at: Option<Timestamp>,
    /// A message for users, such as `update in progress`.
    pub message: String,
}

impl UpdateStatus {
    /// The status of an update that begins now.
    #[must_use]
    pub fn begun(now: Timestamp) -> Self {
        let message = "update in progress".to_owned();
        Self { state: UpdateState::Updating, started_at: Some(now), completed_at: None, message }
    }
}

/// The state of a service update.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UpdateState {
    /// In progress.
    #[default]
    Updating,
    /// Paused after too many failures.
    Paused,
    /// Completed.
    Completed,
    /// A rollback is in progress.
    RollbackStarted,
    /// The rollback is paused after failures.
    RollbackPaused,
    /// The rollback is completed.
    RollbackCompleted,
}

/// The current iteration of a job.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobStatus {
    /// The service version that started the iteration.
    pub iteration: Version,
    /// When it began.
    pub last_execution: Option<Timestamp>,
}

/// A service.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Service {
    /// Its id.
    pub id: ServiceId,
    /// Version and timestamps.
    #[serde(default)]
    pub meta: Meta,
    /// The user's spec.
    pub spec: ServiceSpec,
    /// The service version that introduced this spec.
    #[serde(default)]
    pub spec_version: Version,
    /// The previous spec, for rollbacks.
    #[serde(default)]
    pub previous_spec: Option<Box<ServiceSpec>>,
    /// The version of `previous_spec`.
    #[serde(default)]
    pub previous_spec_version: Option<Version>,
    /// Its ports and VIPs; None until allocated.
    #[serde(default)]
    pub endpoint: Option<Endpoint>,
    /// The status of the last update.
    #[serde(default)]
    pub update_status: Option<UpdateStatus>,
    /// The current iteration, if it is a job.
    #[serde(default)]
    pub job_status: Option<JobStatus>,
    /// Its runs, if it is a scheduled job.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule_status: Option<ScheduleStatus>,
    /// The allocation error; empty if there is none.
    #[serde(default)]
    pub allocation_error: String,
    /// The counts of the update in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollout: Option<Rollout>,
    /// The last move, if it is rebalanced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_move: Option<Move>,
    /// Set while its replicas are all on one node, and this one is to leave.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub movable: Option<super::history::Movable>,
    /// The last addresses of removed tasks that had answered HTTP, oldest first. Proxies may still dial them, so a new
    /// leader must hold them back too.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_addresses: Vec<(NetworkId, Cidr)>,
    /// The last change of its count, if it is autoscaled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_step: Option<Step>,
    /// Set from its import until that is finished.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub imported: Option<super::import::Imported>,
    /// The record of `service update --force`, by which the user vouches for the service's data: the store's version at the last one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confirmed: Option<Version>,
    /// The volumes that its release needs together with its own, also for services that are still to come. None if no deployment has said.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume_group: Option<VolumeGroup>,
    /// Whether a new spec has ever replaced a task that was running steadily.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_served: bool,
    /// Set while it is a job whose last change was only of mesh's labels.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kept_run: Option<KeptRun>,
    /// Set once the leader has asked the proxies about its sites.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site_status: Option<SiteStatus>,
}

/// The run that a job keeps through a change of its labels.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptRun {
    /// See [`JobStatus::iteration`].
    pub iteration: Version,
    /// Whether the job gets no tasks, because it has lost its schedule between two runs.
    pub is_over: bool,
}

impl Service {
    /// A new, unallocated service.
    #[must_use]
    pub fn new(id: ServiceId, spec: ServiceSpec) -> Self {
        Self {
            id,
            meta: Meta::default(),
            spec,
            spec_version: Version::default(),
            previous_spec: None,
            previous_spec_version: None,
            endpoint: None,
            update_status: None,
            job_status: None,
            schedule_status: None,
            allocation_error: String::new(),
            rollout: None,
            last_move: None,
            movable: None,
            former_addresses: Vec::new(),
            last_step: None,
            imported: None,
            confirmed: None,
            volume_group: None,
            has_served: false,
            kept_run: None,
            site_status: None,
        }
    }

    /// Its mode with the count in force. That of an autoscaled service's spec is only the first.
    #[must_use]
    pub fn mode(&self) -> ServiceMode {
        let (ServiceMode::Replicated { replicas }, Some(policy)) = (self.spec.mode, self.spec.autoscale()) else {
            return self.spec.mode;
        };
        let replicas = self.last_step.as_ref().map_or(replicas, |step| step.replicas);
        ServiceMode::Replicated { replicas: replicas.clamp(policy.min, policy.max) }
    }

    /// The count in force, if it is replicated.
    #[must_use]
    pub fn replicas(&self) -> Option<u64> {
        if let ServiceMode::Replicated { replicas } = self.mode() { Some(replicas) } else { None }
    }

    /// Whether an exit with 0 is the end of its work: its policy does not restart it then, and it is evidently no server.
    #[must_use]
    pub fn is_one_shot(&self) -> bool {
        let is_server = self.spec.is_for_clients() || self.has_served;
        self.spec.task.restart.condition != RestartCondition::Any && !is_server && !self.spec.mode.is_job()
    }

    /// Whether it has no tasks until a client wakes it.
    #[must_use]
    pub fn is_asleep(&self) -> bool {
        self.replicas() == Some(0) && self.spec.autoscale().is_some()
    }

    /// The policy in force: the rollback's during a rollback, else the update's.
    #[must_use]
    pub fn update_config(&self) -> UpdateConfig {
        let is_rollback = self.update_status.as_ref().is_some_and(|it| it.state == UpdateState::RollbackStarted);
        if is_rollback { self.spec.rollback() } else { self.spec.update() }
    }

    /// Whether its tasks get a link into the [proxies' network](https::PROXY_NETWORK_ID).
    #[must_use]
    pub fn needs_proxy_network(&self) -> bool {
        self.id == https::PROXY_ID || self.spec.has_sites()
    }

    /// The evidence against its last update, if there is any.
    #[must_use]
    pub fn bad_release(&self) -> Option<BadRelease> {
        let update = self.update_status.as_ref().filter(|_| self.spec.has_sites())?;
        let is_release = matches!(update.state, UpdateState::Updating | UpdateState::Paused | UpdateState::Completed);
        self.site_status.as_ref()?.bad_release.filter(|found| is_release && Some(found.update) == update.started_at)
    }

    /// Whether it has ingress-mode ports.
    #[must_use]
    pub fn publishes(&self) -> bool {
        self.spec.endpoint.ports.iter().any(|port| port.publish_mode == PublishMode::Ingress)
    }
}
