//! The test testbed: network namespaces that stand for machines, real programs in them, and packets
//! built, captured and described byte by byte.
//!
//! It owns everything it makes: names begin with `mesh-t-`, all of it goes when the [`Testbed`] is
//! dropped, and what a killed run leaves behind goes with the next one. It never touches the root
//! namespace's links, addresses or routes, and knows nothing of the programs under test.

pub mod api;
mod bytecode;
pub mod capture;
pub mod cli_output;
pub mod clients;
pub mod consistency;
pub mod disk;
pub mod docker_swarm;
pub mod dockerd;
pub mod floating;
pub mod footprint;
pub mod https;
pub mod image;
pub mod load_generator;
pub mod loaded;
pub mod loop_disk;
pub mod meshd;
pub mod netns;
pub mod nodes;
mod outages;
pub mod packet;
pub mod pcap;
pub mod postgres;
pub mod process;
pub mod prog_test_run;
mod registry;
pub mod replicas;
pub mod requests;
pub mod servers;
pub mod swarm;
mod timeout;
pub mod topology;
mod tun;
pub mod ufw;
mod vlan;
pub mod vpn;
pub mod weather;
pub mod workstation;
mod xdp_pass;

pub use capture::Capture;
pub use netns::{Netns, Transport};
pub use packet::{Packet, assert_packet_eq, describe};
pub use process::{Output, Proc};
pub use registry::mounts_below;
pub use registry::sweep;
pub use topology::{Host, KernelVxlan, Plan, Task, TaskPlan, Testbed, Wire};
pub use xdp_pass::XdpPass;

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};

/// A program of this workspace: in `MESH_BIN_DIR`, else beside the test executable's `deps`.
pub fn program(name: &str) -> Result<PathBuf> {
    let path = program_dir()?.join(name);
    ensure!(path.is_file(), "no program {}; build it or set MESH_BIN_DIR", path.display());
    Ok(path)
}

/// Where [`program`] looks.
fn program_dir() -> Result<PathBuf> {
    if let Some(dir) = std::env::var_os("MESH_BIN_DIR") {
        return Ok(PathBuf::from(dir));
    }
    let exe = std::env::current_exe().context("finding the test executable")?;
    let deps = exe.parent().context("the test executable has no directory")?;
    Ok(deps.parent().context("the test executable's directory has no parent")?.to_path_buf())
}

/// An error unless this process may make network namespaces. A test that needs them fails without
/// them; it is never skipped.
pub fn require_root() -> Result<()> {
    ensure!(nix::unistd::geteuid().is_root(), "this test makes network namespaces: run as root");
    Ok(())
}

/// Repeats a read that a signal has interrupted. A socket with a timeout fails with `EINTR` even for `SIGCHLD`, if the thread
/// that is spawning a program has that blocked (signal(7)).
pub fn uninterrupted<T>(mut read: impl FnMut() -> std::io::Result<T>) -> std::io::Result<T> {
    loop {
        match read() {
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}
