//! Runs services drawn from seeds on a mesh node and on a real Swarm beside it, and compares what their tasks see.

use anyhow::Result;
use clap::Args;

use crate::conformance;
use crate::programs::Programs;

/// Arguments of `cargo xtask twin`.
#[derive(Args)]
pub(crate) struct Twin {
    /// The first seed.
    #[arg(default_value_t = 1)]
    first: u64,
    /// How many seeds. With 1, the spec is printed.
    #[arg(default_value_t = 1000)]
    count: u64,
    #[command(flatten)]
    programs: Programs,
}

impl Twin {
    pub(crate) fn run(self) -> Result<()> {
        conformance::run_beside_docker("twin", &self.programs, &[self.first.to_string(), self.count.to_string()])
    }
}
