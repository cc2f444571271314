//! The node's own addresses and those of its managers, as stored in `node.json`.

pub(crate) mod listen_addr;
pub(crate) mod relocation;
pub(crate) mod remotes;
pub(crate) mod settings;
