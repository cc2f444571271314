//! `meshctl doctor`: prints diagnostics with suggested fixes.

use std::io::Write as _;

use anyhow::Result;
use serde_json::json;

use super::batch;
use super::client::{ApiError, Client};
use super::table::{self, Output, Row};
use crate::datapath::{Pins, pins};
use crate::doctor::{self, Finding, Level};

#[derive(clap::Args)]
pub(super) struct Args {
    /// Directory for pinned BPF maps and programs, checked if the daemon is not running.
    #[arg(long, env = "MESH_PIN_DIR", default_value = pins::DEFAULT_DIR)]
    pin_dir: std::path::PathBuf,
    /// Only display warnings and failures.
    #[arg(short, long)]
    quiet: bool,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
}

pub(super) fn run(client: &Client, args: &Args) -> Result<()> {
    let findings = match client.get("/doctor") {
        Ok(findings) => findings,
        Err(error) if error.is::<ApiError>() => return Err(error),
        // The host checks do not need the daemon.
        Err(error) => {
            let mut findings = doctor::machine(&Pins::new(&args.pin_dir), None);
            let fix = "start `meshd node` (the remaining checks need the daemon)";
            findings.push(Finding::broken("daemon", format!("{error:#}"), fix));
            findings
        }
    };
    let visible: Vec<&Finding> = findings.iter().filter(|finding| !args.quiet || finding.level != Level::Ok).collect();
    table::to_stdout(|out| match args.output {
        Output::Json => Ok(writeln!(out, "{:#}", json!(visible))?),
        Output::Table => table::write(out, &visible.iter().map(|finding| row(finding)).collect::<Vec<_>>()),
    })?;
    match findings.iter().filter(|finding| finding.level == Level::Broken).count() {
        0 => Ok(()),
        1 => Err(batch::bare("1 check failed")),
        broken => Err(batch::bare(format!("{broken} checks failed"))),
    }
}

fn row(finding: &Finding) -> Row {
    let level = match finding.level {
        Level::Ok => "ok",
        Level::Warning => "warning",
        Level::Broken => "BROKEN",
    };
    let cells = [
        ("node", finding.node.as_str()),
        ("check", &finding.check),
        ("level", level),
        ("found", &finding.found),
        ("what_to_do", &finding.fix),
    ];
    cells.into_iter().map(|(name, value)| (name.to_owned(), json!(value))).collect()
}
