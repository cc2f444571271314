//! Tasks. A task is one run of a container on one node. When it ends, a new task takes its slot; its node restarts it only while no manager
//! can do that. Only the task of a standalone container can have [further runs](TaskStatus::run).

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use mesh_base::cidr::Cidr;
use serde::{Deserialize, Serialize};

use super::container::ContainerSpec;
use super::container_options::{Bridge, ContainerOptions};
use super::endpoint::{Endpoint, Port};
use super::history::{Monitored, SlotHistory};
use super::id::{NetworkId, NodeId, ServiceId, TaskId};
use super::meta::{Annotations, Meta, Version};
use super::one_off::OneOff;
use super::payload::Payload;
use super::reason::Reason;
use super::resources::{GenericResource, Placement, ResourceRequirements};
use super::state::TaskState;
use super::volume::{Clearance, Contents, Stamp};

/// Length limit of a status error, in bytes.
const MAX_ERROR: usize = 4096;
/// Length limit of the other strings in a status.
const MAX_WORD: usize = 256;
/// Length limit of [`ContainerStatus::listeners`].
pub const MAX_LISTENERS: usize = 16;
/// Length limit of [`ContainerStatus::contents`]. Further mounts count as having files.
const MAX_CONTENTS: usize = 64;

/// The task template of a service.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TaskSpec {
    /// The container spec.
    pub container: ContainerSpec,
    /// Limits and reservations.
    pub resources: ResourceRequirements,
    /// The restart policy.
    pub restart: RestartPolicy,
    /// Placement constraints and preferences.
    pub placement: Placement,
    /// The log driver. None: the runtime's default.
    pub log_driver: Option<LogDriver>,
    /// The networks it is in.
    pub networks: Vec<NetworkAttachmentSpec>,
    /// A counter that forces an update when raised.
    pub force_update: u64,
    /// The runtime asked for by name. Empty: containers.
    pub runtime: String,
    /// Registry credentials as Docker clients encode them. Sent to the task's node and never shown. Changing them
    /// replaces no task.
    pub registry_auth: Option<Payload>,
    /// Whether the image comes from the managers instead of a registry.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_pushed_image: bool,
    /// The spec as the Docker API client sent it, so that unknown fields round-trip.
    /// Only `api` reads it.
    pub docker: Option<serde_json::Value>,
}

/// A requested network attachment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkAttachmentSpec {
    /// The network.
    pub network_id: NetworkId,
    /// Additional DNS names of the service in this network.
    #[serde(default)]
    pub aliases: Vec<String>,
    /// Options to the network's driver.
    #[serde(default)]
    pub driver_options: BTreeMap<String, String>,
    /// Addresses asked for; empty: any.
    #[serde(default)]
    pub addresses: Vec<std::net::IpAddr>,
}

/// Whether and when a terminal task is replaced.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RestartPolicy {
    /// Which exits cause a restart.
    pub condition: RestartCondition,
    /// Delay before the replacement starts.
    pub delay: Duration,
    /// Maximum number of restarts within the window. 0: no limit.
    pub max_attempts: u64,
    /// The window for `max_attempts`. 0: the lifetime of the slot.
    pub window: Duration,
}

impl Default for RestartPolicy {
    fn default() -> Self {
        Self {
            condition: RestartCondition::Any,
            delay: Duration::from_secs(5),
            max_attempts: 0,
            window: Duration::ZERO,
        }
    }
}

/// Which exits cause a restart.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RestartCondition {
    /// Never restart.
    None,
    /// Only if the task failed.
    OnFailure,
    /// Always; for a job, only if the task failed.
    #[default]
    Any,
}

/// A log driver and its options.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LogDriver {
    /// `json-file`, `local`, `none`, ...
    pub name: String,
    /// Driver options.
    pub options: BTreeMap<String, String>,
}

/// A task.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Task {
    /// Its id.
    pub id: TaskId,
    /// Version and timestamps.
    #[serde(default)]
    pub meta: Meta,
    /// Its own name and labels. An empty name: `SERVICE.SLOT.ID`, see [`Task::name`].
    #[serde(default)]
    pub annotations: Annotations,
    /// The service's template when the task was made.
    pub spec: TaskSpec,
    /// Which version of the service's spec that was.
    #[serde(default)]
    pub spec_version: Version,
    /// None: a standalone container, see [`standalone`](super::standalone).
    pub service_id: Option<ServiceId>,
    /// The name of the service when the task was made.
    #[serde(default)]
    pub service_name: String,
    /// The labels of the service when the task was made.
    #[serde(default)]
    pub service_labels: super::meta::Labels,
    /// The slot number, from 1. It is 0 for a global service, where the node identifies the slot.
    #[serde(default)]
    pub slot: u64,
    /// Where it runs: chosen by the scheduler, or by the orchestrator of a global service.
    #[serde(default)]
    pub node_id: Option<NodeId>,
    /// The desired state.
    pub desired_state: TaskState,
    /// The observed status.
    #[serde(default)]
    pub status: TaskStatus,
    /// The networks it is in, once it has its addresses.
    #[serde(default)]
    pub networks: Vec<NetworkAttachment>,
    /// The service's endpoint when the task was allocated.
    #[serde(default)]
    pub endpoint: Option<Endpoint>,
    /// The generic resources assigned to it.
    #[serde(default)]
    pub generic_resources: Vec<GenericResource>,
    /// For a job: the iteration that created it.
    #[serde(default)]
    pub job_iteration: Option<Version>,
    /// For a standalone container: whether it is deleted on exit.
    #[serde(default)]
    pub auto_remove: bool,
    /// For a standalone container: its further settings.
    #[serde(default, skip_serializing_if = "is_default")]
    pub options: ContainerOptions,
    /// Whether it may start while earlier tasks of its slot run, as in a start-first update or a burst of autoscaling.
    #[serde(default, skip_serializing_if = "is_default")]
    pub starts_first: bool,
    /// The restarts and failures of its predecessors.
    #[serde(default, skip_serializing_if = "is_default")]
    pub history: SlotHistory,
    /// Whether it has ended and the restart policy gave it no successor.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_last_attempt: bool,
    /// What an update has seen of it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub monitored: Option<Monitored>,
    /// Whether it still runs at a place that its service's spec has left. Only its node knows that place by other names.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_left_behind: bool,
    /// The notice that it runs without its slot's data.
    #[serde(default, skip_serializing_if = "is_default")]
    pub notice: Option<String>,
    /// Orders it after the earlier tasks of its slot, if it has a volume. Its node writes that into the volume's [mark](super::volume::Mark).
    #[serde(default, skip_serializing_if = "is_default")]
    pub stamp: Stamp,
    /// What its node has to know to check its data.
    #[serde(default, skip_serializing_if = "is_default")]
    pub clearance: Clearance,
    /// The time of the restore, while only a backup places it with its data. It may go on running, but must not
    /// start.
    #[serde(default, skip_serializing_if = "is_default")]
    pub restored_at: Option<Timestamp>,
    /// Whether the nodes have yet to say if this restored task has had a successor.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_unverified: bool,
    /// Whether it was shut down only because its node was down, and may yet be reinstated. See [`Task::is_spared`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub may_return: bool,
    /// The earlier task whose anonymous volumes it inherits, if it gets the same node. Only a lone `stop-first` replica has one.
    #[serde(default, skip_serializing_if = "is_default")]
    pub predecessor: Option<Predecessor>,
    /// Set if it is a container of `meshctl run`. It then has the name, the labels and a slot number of that service.
    #[serde(default, skip_serializing_if = "is_default")]
    pub one_off: Option<OneOff>,
}

/// The last task of a slot that has run with [anonymous volumes to pass on](ContainerStatus::has_inheritable_volumes).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Predecessor {
    /// Its id.
    pub task: TaskId,
    /// Its node.
    pub node: NodeId,
    /// Whether no task has come between. Otherwise one has failed to start, or was cancelled.
    pub is_direct: bool,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// A task that has run for so long works: it has left a crash loop, and an exit with 0 is the end of its work.
pub const STEADY: jiff::SignedDuration = jiff::SignedDuration::from_mins(1);

impl Task {
    /// Whether its last state came before it could have run [steadily](STEADY). It may first have waited for its restart delay.
    #[must_use]
    pub fn was_brief(&self) -> bool {
        let delay = self.spec.restart.delay.try_into().unwrap_or(jiff::SignedDuration::MAX);
        self.status.timestamp.duration_since(self.meta.created_at) < STEADY.saturating_add(delay)
    }

    /// Whether it keeps running and serving although it is shut down: the managers have yet to choose between it and its successor.
    #[must_use]
    pub fn is_spared(&self) -> bool {
        self.may_return && self.desired_state == TaskState::Shutdown && self.status.state == TaskState::Running
    }

    /// A new, unallocated task.
    #[must_use]
    pub fn new(id: TaskId, service_id: Option<ServiceId>, spec: TaskSpec) -> Self {
        Self {
            id,
            meta: Meta::default(),
            annotations: Annotations::default(),
            spec,
            spec_version: Version::default(),
            service_id,
            service_name: String::new(),
            service_labels: super::meta::Labels::new(),
            slot: 0,
            node_id: None,
            desired_state: TaskState::Running,
            status: TaskStatus::default(),
            networks: Vec::new(),
            endpoint: None,
            generic_resources: Vec::new(),
            job_iteration: None,
            auto_remove: false,
            options: ContainerOptions::default(),
            starts_first: false,
            history: SlotHistory::default(),
            is_last_attempt: false,
            monitored: None,
            is_left_behind: false,
            notice: None,
            stamp: Stamp::default(),
            clearance: Clearance::default(),
            restored_at: None,
            is_unverified: false,
            may_return: false,
            predecessor: None,
            one_off: None,
        }
    }

    /// The service whose identity, rules and templates it has. Only a task with a `service_id` is one of its replicas.
    #[must_use]
    pub fn acts_as(&self) -> Option<ServiceId> {
        self.service_id.or(self.one_off.map(|one_off| one_off.service))
    }

    /// The number of its link to the node's bridge network, if it is in that network.
    #[must_use]
    pub fn bridge_link(&self) -> Option<usize> {
        match self.options.bridge {
            Bridge::Fallback => {
                (self.networks.is_empty() && !self.spec.container.extensions.has_no_network).then_some(0)
            }
            Bridge::Link(number) => Some(number),
            Bridge::Detached => None,
        }
    }

    /// Its networks without that of the proxies, which comes last. Only those have names, and clients that the swarm does not steer.
    #[must_use]
    pub fn own_networks(&self) -> &[NetworkAttachment] {
        match self.networks.split_last() {
            Some((last, others)) if last.network_id == super::https::PROXY_NETWORK_ID => others,
            Some(_) | None => &self.networks,
        }
    }

    /// The ports of its node that it asks for.
    pub fn host_ports(&self) -> impl Iterator<Item = &Port> {
        let published = self.endpoint.iter().flat_map(|endpoint| &endpoint.ports);
        let published = published.filter(|port| port.publish_mode == super::endpoint::PublishMode::Host);
        published.chain(&self.spec.container.extensions.loopback_ports)
    }

    /// The lowest link number that it does not use.
    #[must_use]
    pub fn free_link(&self) -> usize {
        let links = self.networks.iter().enumerate().map(|(index, network)| network.link.unwrap_or(index));
        let used: Vec<_> = links.chain(self.bridge_link()).collect();
        (0..used.len()).find(|number| !used.contains(number)).unwrap_or(used.len())
    }

    /// Its node, desired state and status.
    #[must_use]
    pub fn progress(&self) -> Progress {
        Progress { node_id: self.node_id, desired_state: self.desired_state, status: self.status.clone() }
    }

    /// A copy with this progress.
    #[must_use]
    pub fn with_progress(&self, progress: Progress) -> Self {
        let Progress { node_id, desired_state, status } = progress;
        Self { node_id, desired_state, status, ..self.clone() }
    }

    /// Whether it differs from `before` only in progress and metadata.
    #[must_use]
    pub fn is_progress_of(&self, before: &Self) -> bool {
        *self == Self { meta: self.meta.clone(), ..before.with_progress(self.progress()) }
    }

    /// The display name: `web.1.<id>`, or `web.<node id>.<id>` for a global service.
    #[must_use]
    pub fn name(&self) -> String {
        if !self.annotations.name.is_empty() {
            return self.annotations.name.clone();
        }
        match (self.node_id, self.public_slot()) {
            (Some(node), 0) => format!("{}.{node}.{}", self.service_name, self.id),
            (_, slot) => format!("{}.{slot}.{}", self.service_name, self.id),
        }
    }

    /// The slot that users see. Docker counts the slots of jobs from 0, and its CLI relies on it.
    #[must_use]
    pub const fn public_slot(&self) -> u64 {
        if self.job_iteration.is_some() { self.slot.saturating_sub(1) } else { self.slot }
    }
}

/// The fields that change as a task advances: a few hundred bytes, regardless of the spec's size.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// Where it runs.
    pub node_id: Option<NodeId>,
    /// The desired state.
    pub desired_state: TaskState,
    /// The observed status.
    pub status: TaskStatus,
}

/// The observed status of a task.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TaskStatus {
    /// When the state was reached.
    pub timestamp: Timestamp,
    /// The state.
    pub state: TaskState,
    /// A short message, such as `started`.
    pub message: String,
    /// The reason as users read it; empty if there is none.
    pub err: String,
    /// Why it waits or has ended. Read it by [`TaskStatus::reason()`], because some statuses have only the text.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "Reason::if_known")]
    pub reason: Option<Reason>,
    /// The container's status, once it exists.
    pub container: Option<ContainerStatus>,
    /// Its host-mode ports.
    pub ports: Vec<Port>,
    /// The node that reported this status, if any.
    pub applied_by: Option<NodeId>,
    /// How often a user has started a standalone container after its end. States advance within one run.
    #[serde(skip_serializing_if = "is_default")]
    pub run: u32,
    /// In a node's report: that the task has started without data which it had there. The managers move it to [`Task::notice`].
    #[serde(skip_serializing_if = "is_default")]
    pub notice: Option<String>,
}

impl TaskStatus {
    /// Why the task waits or has ended.
    #[must_use]
    pub fn reason(&self) -> Option<Reason> {
        self.reason.clone().or_else(|| Reason::of_text(&self.err))
    }

    /// Sets the reason and its text.
    pub fn set_reason(&mut self, reason: Option<Reason>) {
        self.err = reason.as_ref().map(ToString::to_string).unwrap_or_default();
        self.reason = reason;
    }

    /// The same status with this reason.
    #[must_use]
    pub fn because(mut self, reason: Reason) -> Self {
        self.set_reason(Some(reason));
        self
    }

    /// Truncates all strings and lists to their limits.
    pub fn cut_texts(&mut self) {
        let cut = |text: &mut String, bytes| text.truncate(text.floor_char_boundary(bytes));
        cut(&mut self.err, MAX_ERROR);
        self.reason.take_if(|reason| reason.to_string().len() > MAX_ERROR);
        cut(&mut self.message, MAX_WORD);
        self.notice.iter_mut().for_each(|notice| cut(notice, MAX_WORD));
        self.container.iter_mut().for_each(|container| cut(&mut container.container_id, MAX_WORD));
        self.container.iter_mut().for_each(|container| container.listeners.truncate(MAX_LISTENERS));
        self.container.iter_mut().for_each(|container| container.http_ports.truncate(MAX_LISTENERS));
        self.container.iter_mut().for_each(|container| cut_contents(&mut container.contents));
        self.ports.iter_mut().for_each(|port| cut(&mut port.name, MAX_WORD));
    }
}

/// Keeps those of a task's [contents](ContainerStatus::contents) that a status can have.
pub fn cut_contents(contents: &mut BTreeMap<String, Contents>) {
    contents.retain(|target, contents| *contents != Contents::Files && target.len() <= MAX_WORD);
    while contents.len() > MAX_CONTENTS {
        contents.pop_last();
    }
}

/// The observed status of a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerStatus {
    /// The runtime's id.
    pub container_id: String,
    /// PID of the main process; 0 if there is none.
    pub pid: u32,
    /// Exit code of the main process.
    pub exit_code: i32,
    /// Whether it has no writable mount, not even a volume that its image declares.
    #[serde(skip_serializing_if = "is_default")]
    pub is_stateless: bool,
    /// Whether it has been started with an anonymous volume at a path where its image has no files. A manager of version 0.4 drops the field,
    /// so the node reports it again until it is stored.
    #[serde(skip_serializing_if = "is_default")]
    pub has_inheritable_volumes: bool,
    /// The targets of those anonymous volumes that have files.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub anonymous_data: Vec<String>,
    /// What its [data mounts](Task::data_mounts) hold, by their targets. Those that are missing have files.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub contents: BTreeMap<String, Contents>,
    /// The lowest [`MAX_LISTENERS`] TCP ports on which it listens for others. A new task of its service is expected to open them too.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub listeners: Vec<u16>,
    /// Whether it has started, and only has to open such ports.
    #[serde(skip_serializing_if = "is_default")]
    pub awaits_ports: bool,
    /// The ports at which another task may answer a proxy in its place: it speaks HTTP there, and has no data of its own.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub http_ports: Vec<u16>,
    /// What its node has found wrong with it, while that lasts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sickness: Option<super::ailment::Sickness>,
}

/// An allocated network attachment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkAttachment {
    /// The network.
    pub network_id: NetworkId,
    /// The task's addresses with prefix length, one per family.
    pub addresses: Vec<Cidr>,
    /// The number of its link, as in `eth0`. None: its position among the task's networks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub link: Option<usize>,
    /// DNS names in addition to the service name.
    #[serde(default)]
    pub aliases: Vec<String>,
    /// Options to the network's driver.
    #[serde(default)]
    pub driver_options: BTreeMap<String, String>,
}
