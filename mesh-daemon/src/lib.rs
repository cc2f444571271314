//! The library behind meshd, the node daemon of mesh, and meshctl, its command line client.
//!
//! - [`model`]: cluster objects as plain data.
//! - [`store`]: the replicated object store.
//! - [`cluster`]: Raft, gossip, RPC and the certificate authority.
//! - [`manager`]: the leader's orchestrators, allocator, scheduler and dispatcher.
//! - [`agent`]: runs the tasks assigned to this node.
//! - [`runtime`]: container runtimes and images.
//! - [`dns`]: the embedded DNS server.
//! - [`datapath`]: reconciles eBPF programs and maps with a [`datapath::Desired`] state.
//! - [`doctor`]: host diagnostics.
//! - [`atomic_file`]: atomic file replacement.
//! - `report`: error formatting.
//! - [`malloc`]: allocator tuning.
//! - [`supervisor`]: restarts failed components.
//! - [`api`]: the Docker Engine API.
//! - [`node`]: wires the components into a daemon.
//! - [`cli`]: the meshctl commands.
//! - [`config`]: the daemon's configuration file.
//!
//! Modules depend downward only; `cargo xtask tidy` knows the allowed edges.

pub mod agent;
pub mod api;
pub mod atomic_file;
pub mod cli;
pub mod cluster;
pub mod config;
pub mod datapath;
pub mod dns;
pub mod doctor;
pub mod malloc;
pub mod manager;
pub mod model;
pub mod node;
mod report;
pub mod runtime;
pub mod store;
pub mod supervisor;
