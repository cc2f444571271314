//! The objects of the swarm, and this node's membership in it.

pub(crate) mod backup;
pub(crate) mod deployments;
pub(crate) mod firewall;
pub(crate) mod floating;
pub(crate) mod json_cache;
pub(crate) mod membership;
pub(crate) mod networks;
pub(crate) mod node_volumes;
pub(crate) mod nodes;
pub(crate) mod notifications;
pub(crate) mod problems;
pub(crate) mod pushed_images;
pub(crate) mod revisions;
pub(crate) mod runs;
pub(crate) mod secrets_configs;
pub(crate) mod services;
pub(crate) mod sites;
pub(crate) mod tasks;
pub(crate) mod volume_archives;
pub(crate) mod volume_moves;
