//! The object model: services, tasks, nodes, networks, secrets, configs and the cluster, as plain data.
//!
//! No I/O, clock or randomness: the store sets timestamps, and the caller supplies the source for ids. An object has a
//! spec, fields set by controllers, an observed status and a [`meta::Meta`]. Defaults are Docker Swarm's
//! (docs/design/swarm-compatibility.md). Objects are stored and sent as JSON: a field may be added with a default, and
//! never changes its meaning.
//!
//! - [`id`], [`meta`], [`cidr`]: ids, metadata, addresses
//! - [`service`], [`task`], [`container`], [`resources`]: workloads; [`state`]: task states; [`ports`]: port list encoding
//! - [`constraint`]: placement constraints; [`signal`]: signal names; `template`: templates in specs
//! - [`history`]: what the orchestrator remembers; [`home`]: where slots keep their data; [`autoscale`]: counts that follow the load
//! - [`standalone`]: containers from `docker run`
//! - [`node`], [`network`], [`payload`] (secrets and configs), [`cluster`]
//! - [`pushed_image`]: images that the managers keep; [`revision`]: past deployments of stacks
//! - [`assignment`]: the state sent to nodes

pub mod assignment;
pub mod autoscale;
pub mod base36;
pub mod clock;
pub mod cluster;
pub mod constraint;
pub mod container;
mod container_options;
mod endpoint;
pub mod expansion;
pub mod firewall;
pub mod floating;
pub mod format;
mod format_number;
#[cfg(test)]
mod fuzz;
pub mod history;
pub mod home;
mod home_record;
pub mod host_names;
pub mod id;
pub mod inspection;
pub mod listener;
pub mod local_network;
pub mod mac;
pub mod meta;
pub mod network;
pub mod node;
pub mod payload;
pub mod places;
pub mod problem;
pub mod pushed_image;
pub mod resources;
pub mod revision;
pub mod service;
pub mod signal;
pub mod standalone;
pub mod state;
pub mod task;
pub mod template;
#[cfg(test)]
mod tests;
pub mod unknown;

pub use endpoint::ports;

pub use mesh_base::cidr;
