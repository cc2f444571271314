//! The library behind meshd, the node daemon of mesh, and meshctl, its command line client.
//!
//! [`node`] wires the crates below `crates/` into a daemon, and [`config`] reads its configuration file. [`cli`] adds the
//! commands that need a node to the client. ARCHITECTURE.md has the map of the crates, which are re-exported here.

pub mod cli;
pub mod config;
pub mod node;

pub use mesh_agent as agent;
pub use mesh_api as api;
use mesh_base::report;
pub use mesh_base::{access_rule, atomic_file, malloc, supervisor, tree};
pub use mesh_cluster as cluster;
pub use mesh_control as control;
pub use mesh_datapath as datapath;
pub use mesh_datapath::doctor;
pub use mesh_diagnosis as diagnosis;
pub use mesh_dns as dns;
pub use mesh_images as images;
pub use mesh_manager as manager;
pub use mesh_model as model;
pub use mesh_notifications as notifications;
pub use mesh_requests as requests;
pub use mesh_runtime as runtime;
pub use mesh_store as store;
pub use mesh_volume as volume;
