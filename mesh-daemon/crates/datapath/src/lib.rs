//! The data path: reconciles the kernel's programs, maps and attachments with a desired state.
//!
//! [`Desired`] (plain data) and [`facts::Facts`] (the host's network) are rendered into [`tables::Tables`], compared
//! with the applied tables, and only the differences are applied. Everything is pinned below one bpffs directory, so
//! packets flow while no daemon runs, and the next one adopts what it finds.
//!
//! It knows nothing of Raft, tasks or Docker.
//!
//! | Event | What the daemon does |
//! |---|---|
//! | first start | pins and fills maps, and attaches TC and then XDP |
//! | every 0.5 s | rereads facts if netlink reported a change; renders, plans and applies |
//! | missing veth or next hop | reports it once as `waiting`, and retries |
//! | a map is full | loads the programs with a larger copy of it, replaces each atomically, and then applies the change |
//! | exit | leaves maps and programs in place |
//! | restart | adopts pinned maps, applies the difference, and replaces each program atomically |
//! | other ABI version | shares `FLOWS` with the old programs, and copies the other maps by BTF field name |

pub mod attach;
pub mod clsact;
pub mod connections;
pub mod desired;
pub mod doctor;
mod driver;
pub mod esp;
pub mod ethtool;
pub mod event_maps;
pub mod facts;
pub mod features;
pub mod file_driver;
pub mod floating;
mod flow_cache;
#[cfg(test)]
mod fuzz;
pub mod gate;
mod gro_device;
mod growth;
mod legacy;
pub mod loader;
mod loopback;
mod lro;
pub mod maglev;
mod map_types;
pub mod maps;
pub mod masquerade;
pub mod names;
pub mod netlink;
mod netlink_client;
pub mod observability;
pub mod offload;
pub mod pair_history;
pub mod pins;
mod pmtu;
pub mod preflight;
mod program_log;
pub mod reconcile;
pub mod render;
mod reserved;
pub mod reset_guard;
pub mod responses;
pub mod routes;
pub mod sightings;
pub mod sizes;
pub mod sleep;
pub mod sockets;
pub mod status;
pub mod subnet;
mod sys;
pub mod tables;
pub mod toml_file;
pub mod traffic_stats;
mod unresolved;
mod verifier;
pub mod xdp;
mod xdp_policy;

pub use desired::{Desired, balancing, port};
pub use mesh_common::addr::Mac;
pub use mesh_common::limits::SERVICES as MAX_SERVICES;
pub use pins::Pins;
