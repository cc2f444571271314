//! Builds and runs the demo (tests/demo), after setting up what it needs.

use crate::{bpffs, command, setup, workspace};
use anyhow::{Result, bail};
use clap::Args;
use nix::unistd::Uid;

/// Arguments of `cargo xtask demo`.
#[derive(Args)]
pub(crate) struct Demo {
    /// Show only the data path, without a swarm.
    #[arg(long, conflicts_with_all = ["keep", "docker"])]
    path: bool,
    /// Use the installed docker CLI instead of meshctl.
    #[arg(long)]
    docker: bool,
    /// Keep the swarm running until Enter is pressed.
    #[arg(long)]
    keep: bool,
}

impl Demo {
    pub(crate) fn run(self) -> Result<()> {
        if !Uid::effective().is_root() {
            bail!("the demo makes network namespaces: `sudo -E env PATH=\"$PATH\" cargo xtask demo`");
        }
        setup::ensure(setup::Purpose::Demo)?;
        println!("building the demo (takes minutes the first time)");
        let mut build = command::cargo();
        // Line tables and the cache for incremental builds cost a first build time that it does not get back.
        build.env("CARGO_INCREMENTAL", "0").env("CARGO_PROFILE_DEV_DEBUG", "0");
        // As in .ci/run: one unit for each crate, and huge pages for rustc's allocator, save CPU time.
        build.env("CARGO_PROFILE_DEV_CODEGEN_UNITS", "1").env("MALLOC_CONF", "thp:always,metadata_thp:always");
        build.args(["build", "-p", "mesh-daemon", "-p", "mesh-tests"]);
        build.args(["meshd", "meshctl", "whoami", "demo"].iter().flat_map(|program| ["--bin", program]));
        command::run(&mut build)?;
        bpffs::ensure()?;
        let programs = workspace::target().join("debug");
        let mut demo = command::program(programs.join("demo"));
        demo.env("MESH_BIN_DIR", &programs);
        let wanted = [(self.path, "path"), (self.docker, "docker"), (self.keep, "keep")];
        demo.args(wanted.into_iter().filter_map(|(is_wanted, word)| is_wanted.then_some(word)));
        command::run(&mut demo)
    }
}
