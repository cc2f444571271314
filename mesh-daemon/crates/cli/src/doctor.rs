//! `meshctl doctor`: prints diagnostics with suggested fixes.

use std::io::{IsTerminal as _, Write};

use anyhow::Result;
use mesh_base::finding::{Finding, Level};
use serde_json::json;

use super::batch;
use super::table::{self, Output, Row};

/// Output options.
#[derive(clap::Args)]
pub struct Args {
    /// Only display warnings and failures.
    #[arg(short, long)]
    quiet: bool,
    /// Display a table of all checks (implied if STDOUT is not a terminal).
    #[arg(short, long, conflicts_with = "quiet")]
    all: bool,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
}

/// Prints the findings.
///
/// # Errors
/// A check has failed.
pub fn print(findings: &[Finding], args: &Args) -> Result<()> {
    let visible: Vec<&Finding> = findings.iter().filter(|finding| !args.quiet || finding.level != Level::Ok).collect();
    table::to_stdout(|out| match args.output {
        Output::Json => Ok(writeln!(out, "{:#}", json!(visible))?),
        Output::Table if !args.all && out.is_terminal() => {
            write_trouble(out, findings)?;
            let passed = visible.iter().filter(|finding| finding.level == Level::Ok).count();
            Ok(if passed == 0 { Ok(()) } else { writeln!(out, "{:<8} {passed} checks have passed", "ok") }?)
        }
        Output::Table => table::write(out, &visible.iter().map(|finding| row(finding)).collect::<Vec<_>>()),
    })?;
    verdict(findings)
}

/// Writes what is broken, then the warnings, each with its fix below.
pub(super) fn write_trouble(out: &mut impl Write, findings: &[Finding]) -> Result<()> {
    let of_level = |level| findings.iter().filter(move |finding| finding.level == level);
    for Finding { node, check, level, found, fix, .. } in of_level(Level::Broken).chain(of_level(Level::Warning)) {
        let place = if node.is_empty() { String::new() } else { format!(" on {node}") };
        let [check, place, found, fix] = [check, &place, found, fix].map(|text| table::escaped(text, &[]));
        writeln!(out, "{:<8} {check}{place}: {found}", word(*level))?;
        if !fix.is_empty() {
            writeln!(out, "{:<8} -> {fix}", "")?;
        }
    }
    Ok(())
}

/// Fails if anything is broken.
pub(super) fn verdict(findings: &[Finding]) -> Result<()> {
    match findings.iter().filter(|finding| finding.level == Level::Broken).count() {
        0 => Ok(()),
        1 => Err(batch::bare("1 check failed")),
        broken => Err(batch::bare(format!("{broken} checks failed"))),
    }
}

const fn word(level: Level) -> &'static str {
    match level {
        Level::Ok => "ok",
        Level::Warning => "warning",
        Level::Broken => "BROKEN",
    }
}

fn row(finding: &Finding) -> Row {
    let cells = [
        ("node", finding.node.as_str()),
        ("check", &finding.check),
        ("level", word(finding.level)),
        ("found", &finding.found),
        ("what_to_do", &finding.fix),
    ];
    cells.into_iter().map(|(name, value)| (name.to_owned(), json!(value))).collect()
}
