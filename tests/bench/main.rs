//! mesh-bench: measures the data path, the API and the cluster beside references, in one run on one machine.
//!
//! `mesh-bench [katran|datapath|live|net|api|commands|changes|cluster|deploy|volumes|standby|import|scale|fleet|outages|updates|sick|sites]... [--quick | --page FILE]`; `cargo xtask bench` builds and runs it.
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "it talks to the person who started it")]

mod api;
mod changes;
mod cluster;
mod commands;
mod datapath;
mod deploy;
mod fleet;
mod goal;
mod import;
mod live;
mod machine;
mod net;
mod page;
mod plot;
mod standby;
mod stats;
mod volumes;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, Result, ensure};

/// A part, by name: what it measures as Markdown.
type Part = (&'static str, fn(Effort) -> Result<String>);

/// How long to measure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effort {
    /// For figures that are shown to others.
    Full,
    /// While one changes something: fewer rounds, one world.
    Quick,
}

impl Effort {
    /// One number or the other.
    pub(crate) fn of(self, full: usize, quick: usize) -> usize {
        match self {
            Self::Full => full,
            Self::Quick => quick,
        }
    }
}

/// Whether `MESH_CASE` selects a row: it lists ends of names, separated by `|`.
pub(crate) fn is_wanted(name: &str) -> bool {
    std::env::var("MESH_CASE").unwrap_or_default().split('|').any(|end| name.ends_with(end))
}

/// Every part, in the order of the page.
const PARTS: &[Part] = &[
    ("katran", datapath::run_against_katran),
    ("datapath", datapath::run),
    ("live", live::run),
    ("net", net::run),
    ("api", api::run),
    ("commands", commands::run),
    ("changes", changes::run),
    ("cluster", cluster::run),
    ("deploy", deploy::run),
    ("volumes", volumes::run),
    ("standby", standby::run),
    ("import", import::run),
    ("scale", cluster::run_scale),
    ("fleet", fleet::run),
    ("outages", cluster::outages::run),
    ("updates", cluster::updates::run),
    ("sick", cluster::sick::run),
    ("sites", cluster::sites::run),
];

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<()> {
    let mut wanted = Vec::new();
    let mut file = None;
    let mut effort = Effort::Full;
    let mut args = std::env::args().skip(1);
    while let Some(arg) = args.next() {
        if arg == "--page" {
            file = Some(PathBuf::from(args.next().context("--page needs a file")?));
        } else if arg == "--quick" {
            effort = Effort::Quick;
        } else {
            wanted.push(*PARTS.iter().find(|(name, _)| *name == arg).with_context(|| format!("no part {arg:?}"))?);
        }
    }
    if wanted.is_empty() {
        wanted
            .extend(PARTS.iter().filter(|(name, _)| *name != "katran" || std::env::var_os(datapath::KATRAN).is_some()));
    }
    let mut failed = Vec::new();
    for (name, part) in wanted {
        let measured = match part(effort) {
            Ok(measured) => measured,
            // What one part needs and this machine has not is no loss for the others.
            Err(error) => {
                eprintln!("part {name}: {error:#}");
                failed.push(name);
                continue;
            }
        };
        let section = format!("{}\n{measured}", machine::describe());
        println!("{name}\n\n{section}");
        if let Some(file) = &file {
            let folder = file.parent().context("a page lies in a folder")?;
            let pictures = plot::draw(folder, name, &section)?;
            let target = match name {
                "katran" | "datapath" | "live" | "net" => file.clone(),
                "commands" => folder.join("commands.md"),
                _ => folder.join("control-plane.md"),
            };
            // The reference balancer is no peer that users have, so the page shows only its chart.
            let section = if name == "datapath" { machine::describe() } else { section };
            page::put(&target, name, &(section + &pictures))?;
        }
    }
    ensure!(failed.is_empty(), "not measured: {}", failed.join(", "));
    Ok(())
}
