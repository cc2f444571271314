//! Plays a script of the docker CLI on a mesh node and on a real Swarm beside it, and compares.

use crate::programs::{self, Programs};
use crate::{bpffs, command, setup};
use anyhow::{Result, bail};
use clap::Args;
use nix::unistd::Uid;

/// Arguments of `cargo xtask conformance`.
#[derive(Args)]
pub(crate) struct Conformance {
    #[command(flatten)]
    programs: Programs,
}

impl Conformance {
    pub(crate) fn run(self) -> Result<()> {
        run_beside_docker("conformance", &self.programs, &[])
    }
}

/// Builds and runs the test program of the task with this name.
pub(crate) fn run_beside_docker(name: &str, programs: &Programs, arguments: &[String]) -> Result<()> {
    if !Uid::effective().is_root() {
        bail!("nodes are network namespaces: `sudo -E env PATH=\"$PATH\" cargo xtask {name}`");
    }
    setup::ensure(setup::Purpose::Test)?;
    let daemons = programs.build(&[name])?;
    bpffs::ensure()?;
    command::run(command::program(programs::built().join(name)).args(arguments).env("MESH_BIN_DIR", daemons))
}
