//! The demo: nodes and a client on one machine, each in a network namespace of its own, real daemons, real packets. It
//! prints each step and its result, and fails on an unexpected one.
//!
//! `demo` plays the life of a swarm, by `meshctl`, or with `docker` by the docker CLI; `demo path` the data path
//! alone; `keep` leaves a swarm to play with until it is interrupted.

#![expect(clippy::print_stdout, reason = "the demo prints to the terminal")]

mod autoscale;
mod datapath;
mod environment;
mod shipping;
mod sick_replica;
mod tutorial;

use anyhow::{Result, bail};
use environment::Cli;
use tutorial::End;

fn main() -> Result<()> {
    harness::require_root()?;
    let (mut cli, mut end) = (Cli::Meshctl, End::Clean);
    for word in std::env::args().skip(1) {
        match word.as_str() {
            "path" => return datapath::play(),
            "docker" => cli = Cli::Docker,
            "keep" => end = End::Keep,
            other => bail!("unknown argument {other:?}: expected docker, keep or path"),
        }
    }
    tutorial::play(cli, end)
}

fn heading(text: &str) {
    println!("\n== {text}");
}
