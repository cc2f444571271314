//! `meshctl doctor`: prints diagnostics with suggested fixes.

use std::io::Write as _;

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
