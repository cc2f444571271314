//! What describes the node and the swarm as a whole: `docker info`, events, metrics and diagnostics.

mod all_services;
pub(crate) mod auth;
pub(crate) mod cut_off;
pub(crate) mod denial;
pub(crate) mod doctor;
mod earlier_calls;
pub(crate) mod events;
pub(crate) mod explain;
mod flow_findings;
pub(crate) mod flows;
mod listeners;
pub mod metrics;
mod party;
pub(crate) mod service_findings;
pub(crate) mod system;
mod update_findings;
pub(crate) mod usage;
mod wrong_addresses;
