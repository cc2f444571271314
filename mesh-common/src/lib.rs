//! The ABI between mesh's eBPF programs and its daemon: map types, packet headers and hashes.
//!
//! The crate allocates nothing and does no I/O. Its only dependency is `aya`, behind the feature `user`, for map access by the daemon.
#![no_std]

#[macro_use]
pub mod abi;
pub mod access;
pub mod addr;
pub mod cache;
pub mod checksum;
pub mod counter;
pub mod drop;
pub mod endpoint;
pub mod esp;
pub mod event;
pub mod flow;
pub mod flow_view;
pub mod gate;
pub mod header;
pub mod layouts;
pub mod limits;
pub mod maglev;
pub mod node;
pub mod parse;
pub mod resolver;
pub mod response;
pub mod route;
pub mod service;
pub mod sleep;
pub mod snat;
pub mod stats;
pub mod tso;

/// Version of the layouts in this crate. It is part of the pin path, so that an upgrade never misreads a map. `cargo xtask gen` refuses
/// a layout change without a new version.
pub const ABI_VERSION: u32 = 20;

#[cfg(test)]
extern crate std;
#[cfg(test)]
mod tests;
