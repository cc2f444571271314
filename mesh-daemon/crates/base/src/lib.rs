//! What the other crates of the daemon share. It knows nothing of swarms or packets.

pub mod access_rule;
pub mod atomic_file;
pub mod certificate;
pub mod cidr;
pub mod disk_space;
pub mod finding;
pub mod kinship;
pub mod locker;
pub mod malloc;
pub mod passwords;
pub mod report;
pub mod size;
pub mod supervisor;
pub mod tree;
