//! Builds and runs the drill (tests/drill): a chaos test of a swarm under load.

use crate::programs::{self, Programs};
use crate::test::released;
use crate::{bpffs, command, setup, workspace};
use anyhow::{Result, bail, ensure};
use clap::Args;
use nix::unistd::Uid;
use std::panic::resume_unwind;

/// Arguments of `cargo xtask drill`.
#[derive(Args)]
pub(crate) struct Drill {
    /// Random seeds, each with a swarm of its own, all at once. The same seed gives the same steps.
    #[arg(default_values_t = [1])]
    seeds: Vec<u64>,
    /// Kinds of steps to begin with, on the database's node. `quorum=7200` lasts two hours, and so does `idle=7200`.
    #[arg(long, value_name = "KIND", value_delimiter = ',')]
    first: Vec<String>,
    /// Duration in minutes.
    #[arg(long, default_value_t = 10)]
    minutes: u64,
    /// Create the swarm with the daemon of this commit, and upgrade it first.
    #[arg(long, value_name = "COMMIT")]
    from: Option<String>,
    /// Use release builds, so that several drills fit on two cores.
    #[arg(long, conflicts_with = "package")]
    release: bool,
    /// Use cards that need tunnel TSO, and send requests that are large enough for it.
    #[arg(long, conflicts_with = "from")]
    tunnel_tso: bool,
    #[command(flatten)]
    programs: Programs,
}

impl Drill {
    pub(crate) fn run(self) -> Result<()> {
        if !Uid::effective().is_root() {
            bail!("nodes are network namespaces: `sudo -E env PATH=\"$PATH\" cargo xtask drill`");
        }
        setup::ensure(setup::Purpose::Test)?;
        let mut daemons = self.programs.build(&["drill"])?;
        bpffs::ensure()?;
        if self.release {
            command::run(command::cargo().args(["build", "--release"]))?;
            daemons = workspace::target().join("release");
        }
        let released = self.from.as_deref().map(released::meshd).transpose()?;
        let play = |seed: u64| {
            let mut drill = command::program(programs::built().join("drill"));
            drill.env("MESH_BIN_DIR", &daemons).envs(released.iter().map(|meshd| ("MESH_RELEASED", meshd)));
            drill.envs(self.tunnel_tso.then_some(("MESH_TUNNEL_TSO", "1")));
            drill.args([seed, 60 * self.minutes].map(|number| number.to_string())).args(&self.first);
            command::run(&mut drill)
        };
        let failed: Vec<String> = std::thread::scope(|scope| {
            let drills: Vec<_> = self.seeds.iter().map(|seed| scope.spawn(move || play(*seed))).collect();
            let ended = drills.into_iter().map(|drill| drill.join().unwrap_or_else(|panic| resume_unwind(panic)));
            ended.filter_map(|outcome| Some(format!("{:#}", outcome.err()?))).collect()
        });
        ensure!(failed.is_empty(), "{}", failed.join("\n"));
        Ok(())
    }
}
