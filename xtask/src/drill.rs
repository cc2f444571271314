//! Builds and runs the drill (tests/drill): a chaos test of a swarm under load.

use crate::test::released;
use crate::{bpffs, command, setup, workspace};
use anyhow::{Result, bail};
use clap::Args;
use nix::unistd::Uid;

/// Arguments of `cargo xtask drill`.
#[derive(Args)]
pub(crate) struct Drill {
    /// Random seed; the same seed gives the same steps.
    #[arg(default_value_t = 1)]
    seed: u64,
    /// Duration in minutes.
    #[arg(long, default_value_t = 10)]
    minutes: u64,
    /// Create the swarm with the daemon of this commit, and upgrade it first.
    #[arg(long, value_name = "COMMIT")]
    from: Option<String>,
    /// Use release builds, so that several drills fit on two cores.
    #[arg(long)]
    release: bool,
}

impl Drill {
    pub(crate) fn run(self) -> Result<()> {
        if !Uid::effective().is_root() {
            bail!("nodes are network namespaces: `sudo -E env PATH=\"$PATH\" cargo xtask drill`");
        }
        setup::ensure(setup::Purpose::Test)?;
        let mut build = command::cargo();
        build.args(["build", "--quiet", "-p", "mesh-daemon", "-p", "mesh-tests"]);
        build.args(["meshd", "meshctl", "whoami", "drill"].iter().flat_map(|program| ["--bin", program]));
        command::run(&mut build)?;
        let _bpffs = bpffs::ensure()?;
        let programs = workspace::target().join("debug");
        let mut drill = command::program(programs.join("drill"));
        drill.env("MESH_BIN_DIR", &programs);
        if self.release {
            command::run(command::cargo().args(["build", "--release"]))?;
            drill.env("MESH_BIN_DIR", workspace::target().join("release"));
        }
        if let Some(revision) = &self.from {
            drill.env("MESH_RELEASED", released::meshd(revision)?);
        }
        drill.args([self.seed, 60 * self.minutes].map(|number| number.to_string()));
        command::run(&mut drill)
    }
}
