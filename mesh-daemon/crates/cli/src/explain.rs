//! `meshctl explain`: whether one service reaches another, and if not, why.

use std::io::Write as _;

use anyhow::Result;
use mesh_base::access_rule::CONTAINER_PREFIX;
use mesh_base::finding::{Finding, Level};

use super::client::{Client, escape};
use super::table::{Output, escaped, to_stdout};
use super::{columns, doctor};

#[derive(clap::Args)]
pub(super) struct Args {
    /// The service or container that connects, or `outside` for a client of a published port.
    source: String,
    /// The name or node address that it connects to, and the port.
    #[arg(value_name = "NAME[:PORT[/udp]]")]
    destination: String,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
}

pub(super) fn run(client: &Client, args: &Args) -> Result<()> {
    let (to, port) = split(&args.destination);
    let port = port.map(|port| format!("&port={}", escape(port))).unwrap_or_default();
    let findings: Vec<Finding> =
        client.get(&format!("/mesh/explain?from={}&to={}{port}", escape(&args.source), escape(to)))?;
    match args.output {
        Output::Json => columns::json(&findings)?,
        Output::Table => to_stdout(|out| {
            doctor::write_trouble(out, &findings)?;
            let fine: Vec<_> = findings.iter().filter(|it| it.level == Level::Ok).map(|it| it.found.as_str()).collect();
            Ok(if fine.is_empty() { Ok(()) } else { writeln!(out, "{:<8} {}", "ok", escaped(&fine.join("; "), &[])) }?)
        })?,
    }
    doctor::verdict(&findings)
}

/// Separates the name or address from the port, also in a URL.
fn split(destination: &str) -> (&str, Option<&str>) {
    if let Some((scheme, rest)) = destination.split_once("://") {
        let authority = rest.split(['/', '?']).next().unwrap_or(rest);
        let (name, port) = split(authority.rsplit('@').next().unwrap_or(authority));
        let default = [("http", "80"), ("https", "443")].into_iter().find(|(known, _)| *known == scheme);
        return (name, port.or(default.map(|(_, port)| port)));
    }
    let destination = destination.strip_prefix(CONTAINER_PREFIX).unwrap_or(destination);
    let is_address = destination.trim_matches(['[', ']']).parse::<std::net::IpAddr>().is_ok();
    let parts = destination.rsplit_once(':').filter(|_| !is_address);
    let (name, port) = parts.map_or((destination, None), |(name, port)| (name, Some(port)));
    (name.trim_matches(['[', ']']), port)
}

#[test]
fn a_destination_is_a_name_or_an_address_of_either_family() {
    for (destination, expected) in [
        ("db:53/udp", ("db", Some("53/udp"))),
        ("http://web/a:b", ("web", Some("80"))),
        ("postgres://shop:secret@db:5432/shop", ("db", Some("5432"))),
        ("container:solo", ("solo", None)),
        ("container:solo:80", ("solo", Some("80"))),
        ("[2001:db8::1]:80", ("2001:db8::1", Some("80"))),
        ("2001:db8::1", ("2001:db8::1", None)),
    ] {
        assert_eq!(split(destination), expected);
    }
}
