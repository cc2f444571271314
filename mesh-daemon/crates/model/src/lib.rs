//! The object model: services, tasks, nodes, networks, secrets, configs and the cluster, as plain data.
//!
//! No I/O, clock or randomness: the store sets timestamps, and the caller supplies the source for ids. An object has a
//! spec, fields set by controllers, an observed status and a [`meta::Meta`]. Defaults are Docker Swarm's.
//! Objects are stored and sent as JSON: a field may be added with a default, and
//! never changes its meaning.
//!
//! - [`id`], [`meta`], [`cidr`]: ids, metadata, addresses
//! - [`service`], [`task`], [`container`], [`resources`]: workloads; [`state`], [`reason`]: task states; [`ports`]: port list encoding
//! - [`constraint`]: placement constraints; [`signal`]: signal names; `template`: templates in specs
//! - [`history`]: what the orchestrator remembers; [`home`], [`volume`], [`volume_move`]: where slots keep their data; [`autoscale`]: counts that follow the load
//! - [`standalone`]: containers from `docker run`; [`one_off`]: those from `meshctl run`
//! - [`https`]: sites, their proxy and their certificates
//! - [`node`], [`network`], [`payload`] (secrets and configs), [`cluster`], [`notifications`]
//! - [`pushed_image`]: images that the managers keep; [`deployment`], [`revision`]: present and past deployments of stacks
//! - [`assignment`]: the state sent to nodes; [`kept_log`]: the logs that they keep of removed tasks
//!
//! # Semantics of Swarm that are easy to miss
//!
//! Tasks:
//!
//! - The restart policy looks only at the exit. After `docker stop`, `any` replaces the task, and `on-failure` does not if it
//!   exited with 0.
//! - A replacement is READY during the restart delay, so the image pull overlaps it. It waits for the old task to stop, unless
//!   that node is down. A drain has no delay.
//! - A task is STARTING, and neither balanced nor in DNS, until it is healthy. An unhealthy task is stopped.
//! - Two tasks can share a slot during start-first updates or after a partition. Replica counts are of slots.
//! - Global tasks are created with their node set, and shut down when it is down, so that updates do not hang.
//! - Scaling down removes tasks that are not running first, then those of the zones and nodes with most replicas.
//!
//! Updates:
//!
//! - Every update of a job runs it again, also one that changes nothing.
//! - Secrets and configs are immutable, except for their labels.
//! - A paused update stays paused until the next update. `service rollback` swaps the two specs and uses `rollback_config`.
//! - Only tasks created by an update count as its failures, and only within `monitor` of their start.
//!
//! Networks:
//!
//! - `--opt encrypted` encrypts whatever its value, even `false`.
//! - A published port stays reserved with zero replicas, and an assigned port is kept across updates.
//! - An ingress port conflicts with any other use of that protocol and port. The scheduler resolves conflicts between host-mode
//!   ports.
//! - A network exists on nodes with a task on it, and cannot be removed while a service or container uses it. Tasks that are
//!   stopping keep a removed network until they have ended. An alias lasts as long as any task has it.
//! - Tasks of a node that is down keep their addresses until they are ORPHANED after 24 h.
//!
//! Nodes:
//!
//! - N managers tolerate (N-1)/2 failures, so two tolerate none. mesh warns about an even number. The last manager cannot be
//!   demoted.
//! - A worker that leaves stays listed as down. `node rm` needs `--force` for a node that is not down.

pub mod ailment;
pub mod assignment;
pub mod autoscale;
pub mod base36;
pub mod clock;
pub mod cluster;
pub mod constraint;
pub mod container;
mod container_options;
pub mod deployment;
pub mod digest;
pub mod encryption;
mod endpoint;
pub mod expansion;
pub mod extension;
pub mod firewall;
pub mod floating;
pub mod format;
mod format_number;
#[cfg(test)]
mod fuzz;
pub mod history;
pub mod home;
pub mod host_names;
pub mod https;
pub mod id;
pub mod import;
pub mod inspection;
pub mod kept_log;
pub mod listener;
pub mod local_network;
pub mod mac;
pub mod meta;
pub mod network;
pub mod node;
pub mod notifications;
pub mod one_off;
mod passwords;
pub mod payload;
pub mod permission;
pub mod places;
pub mod problem;
pub mod pushed_image;
pub mod reason;
pub mod resources;
pub mod revision;
pub mod schedule;
pub mod service;
pub mod short_hash;
pub mod signal;
pub mod silence;
pub mod standalone;
pub mod standby;
pub mod state;
pub mod task;
pub mod template;
#[cfg(test)]
mod tests;
pub mod unknown;
pub mod volume;
pub mod volume_move;

pub use endpoint::ports;

pub use mesh_base::cidr;
