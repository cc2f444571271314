//! The twin test: services drawn from seeds run on mesh and on a Swarm of Debian's dockerd, and must see the same.
//!
//! `twin FIRST COUNT` compares whether each spec is accepted, what a probe sees in its task, how that ends, and its events. A
//! difference fails the run unless `known` lists it.

#![expect(clippy::print_stdout, reason = "the report goes to the terminal")]

mod case;
mod known;
mod report;
mod side;

use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc;

use anyhow::{Context as _, Result};
use case::Case;
use harness::dockerd::{self, Dockerd};
use harness::nodes::{NodeOptions, Nodes};
use harness::{Plan, Testbed};
use report::Report;
use side::Side;

/// Cases at a time. Most of a case is waiting.
const THREADS: usize = 6;

fn main() -> Result<ExitCode> {
    harness::require_root()?;
    let number = |at| std::env::args().nth(at).and_then(|word| word.parse::<u64>().ok()).context("twin FIRST COUNT");
    let (first, count) = (number(1)?, number(2)?);
    let bed = Testbed::new(&Plan { nodes: 1, clients: 0, ..Plan::default() })?;
    let (image, folder) = (side::image()?, bed.folder("twin")?);
    let (archive, resolv_conf) = (folder.join("image.tar"), folder.join("resolv.conf"));
    image.write_tar(std::fs::File::create(&archive)?)?;
    std::fs::write(&resolv_conf, dockerd::RESOLV_CONF)?;
    let options = NodeOptions { resolv_conf: Some(resolv_conf), ..NodeOptions::default() };
    let (nodes, engine) = (Nodes::start_on(bed, &image, |_| options.clone())?, Dockerd::start()?);
    engine.load(&archive)?;
    let docker = Side::new(engine.socket(), &engine.host.ip4.to_string(), folder.join("docker"))?;
    let mesh = Side::new(nodes.nodes[0].socket(), &nodes.nodes[0].host.ip4.to_string(), folder.join("mesh"))?;

    let (next, mut report) = (AtomicU64::new(first), Report::default());
    let (played, results) = mpsc::channel();
    std::thread::scope(|scope| {
        for played in vec![played; THREADS] {
            let seeds = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
            let mut cases = seeds.take_while(|seed| *seed < first + count).map(Case::draw);
            let play = |case: Case| (docker.play(&case), mesh.play(&case), case);
            scope.spawn(move || cases.all(|case| played.send(case.map(play)).is_ok()));
        }
        results.into_iter().try_for_each(|result| result.map(|(docker, mesh, case)| report.add(&case, docker, mesh)))
    })?;
    Ok(report.print())
}
