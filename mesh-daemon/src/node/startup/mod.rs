//! What the daemon checks and opens on its host before it resumes its membership.

mod closed_ports;
pub(crate) mod config;
pub(crate) mod covered_root;
pub(crate) mod listeners;
pub(crate) mod permissions;
pub mod port_holder;
pub(crate) mod preflight;
pub(crate) mod runtime;
pub(crate) mod socket_mounts;
