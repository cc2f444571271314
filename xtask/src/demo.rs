//! Builds and runs the demo (tests/demo), after setting up what it needs.

use crate::{bpffs, command, setup, workspace};
use anyhow::{Result, bail};
use clap::Args;
use nix::unistd::Uid;
use std::process::Command;

/// The settings of the profile `dev` that shorten a first build.
const PROFILE: [&str; 8] = [
    "incremental=false",
    "debug=false",
    "debug-assertions=false",
    "overflow-checks=false",
    // Nothing outlasts the demo, so its daemons need not survive a panic.
    "panic='abort'",
    "package.tokio.opt-level=0",
    // One unit takes the least CPU time, but the last crate is compiled alone.
    "codegen-units=1",
    "package.mesh-daemon.codegen-units=4",
];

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
        println!("building the demo (takes minutes the first time)");
        setup::ensure_while_building(setup::Purpose::Demo, cargo())?;
        let mut build = cargo();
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

fn cargo() -> Command {
    let mut cargo = command::cargo();
    cargo.args(PROFILE.map(|setting| format!("--config=profile.dev.{setting}")));
    // As in .ci/run: huge pages for rustc's allocator save CPU time.
    cargo.env("MALLOC_CONF", "thp:always,metadata_thp:always");
    cargo
}
