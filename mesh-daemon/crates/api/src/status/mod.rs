//! What describes the node and the swarm as a whole: `docker info`, events, metrics and diagnostics.

pub(crate) mod auth;
pub(crate) mod doctor;
pub(crate) mod events;
pub(crate) mod explain;
pub(crate) mod flows;
pub mod metrics;
pub(crate) mod system;
pub(crate) mod usage;
