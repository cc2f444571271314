//! Plays a script of the docker CLI on a mesh node and on a real Swarm beside it, and compares.

use crate::{bpffs, command, setup, workspace};
use anyhow::{Result, bail};
use clap::Args;
use nix::unistd::Uid;

/// Arguments of `cargo xtask conformance`.
#[derive(Args)]
pub(crate) struct Conformance {}

impl Conformance {
    pub(crate) fn run(self) -> Result<()> {
        run_beside_docker("conformance", &[])
    }
}

/// Builds and runs the test program of the task with this name.
pub(crate) fn run_beside_docker(name: &str, arguments: &[String]) -> Result<()> {
    if !Uid::effective().is_root() {
        bail!("nodes are network namespaces: `sudo -E env PATH=\"$PATH\" cargo xtask {name}`");
    }
    setup::ensure(setup::Purpose::Test)?;
    let mut build = command::cargo();
    build.args(["build", "--quiet", "-p", "mesh-daemon", "-p", "mesh-tests", "--bins"]);
    command::run(&mut build)?;
    let _bpffs = bpffs::ensure()?;
    let programs = workspace::target().join("debug");
    command::run(command::program(programs.join(name)).args(arguments).env("MESH_BIN_DIR", &programs))
}
