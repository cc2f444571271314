//! `meshctl explain`: whether one service reaches another, and if not, why.

use std::io::Write as _;

use anyhow::Result;
use mesh_base::access_rule::CONTAINER_PREFIX;
use mesh_base::finding::{Finding, Level};

use super::client::{Client, escape};
use super::table::{Output, to_stdout};
use super::{columns, doctor};

#[derive(clap::Args)]
pub(super) struct Args {
    /// The service or container that connects, or `outside` for a client of a published port.
    source: String,
    /// The name that it connects to, and the port.
    #[arg(value_name = "NAME[:PORT[/udp]]")]
    destination: String,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
}

pub(super) fn run(client: &Client, args: &Args) -> Result<()> {
    let destination = args.destination.strip_prefix(CONTAINER_PREFIX).unwrap_or(&args.destination);
    let (to, port) = match destination.split_once(':') {
        Some((name, port)) => (name, format!("&port={}", escape(port))),
        None => (destination, String::new()),
    };
    let findings: Vec<Finding> =
        client.get(&format!("/mesh/explain?from={}&to={}{port}", escape(&args.source), escape(to)))?;
    match args.output {
        Output::Json => columns::json(&findings)?,
        Output::Table => to_stdout(|out| {
            doctor::write_trouble(out, &findings)?;
            let fine: Vec<_> = findings.iter().filter(|it| it.level == Level::Ok).map(|it| it.found.as_str()).collect();
            Ok(if fine.is_empty() { Ok(()) } else { writeln!(out, "{:<8} {}", "ok", fine.join("; ")) }?)
        })?,
    }
    doctor::verdict(&findings)
}
