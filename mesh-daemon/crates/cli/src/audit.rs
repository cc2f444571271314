//! `meshctl audit`: the audit log of one node.

use anyhow::Result;

use super::client::Client;
use super::columns::{Listing, json};
use super::table::Output;
use crate::types::{AuditCaller, AuditEntry};

#[derive(clap::Args)]
pub(super) struct Args {
    /// Number of entries to show from the end of the log (at most 10000).
    #[arg(short = 'n', long, default_value_t = 100)]
    tail: usize,
    /// Show the requests that the read-only API refused.
    #[arg(long)]
    refused: bool,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
}

pub(super) fn run(client: &Client, args: &Args) -> Result<()> {
    let entries: Vec<AuditEntry> = client.get(&format!("/mesh/audit?tail={}&refused={}", args.tail, args.refused))?;
    if args.output == Output::Json {
        return json(&entries);
    }
    let mut listing = Listing::new(["TIME", "LISTENER", "WHO", "ACTION", "OBJECT", "RESULT", "DETAILS"]);
    for AuditEntry { time, listener, who, action, object, details, result, status, lost_before, .. } in entries {
        let time = time.split_once('.').map_or_else(|| time.clone(), |(seconds, _)| format!("{seconds}Z"));
        let result = if result == "failed" { format!("failed ({status})") } else { result };
        let lost = (lost_before > 0).then(|| format!("({lost_before} entries before this one are lost)"));
        let details: Vec<_> = details.iter().map(|(name, value)| format!("{name}={value}")).chain(lost).collect();
        listing.push([time, listener, caller(&who), action, object, result, details.join(" ")]);
    }
    listing.print()
}

fn caller(who: &AuditCaller) -> String {
    match who.uid {
        Some(uid) => {
            let user = if who.user.is_empty() { format!("uid {uid}") } else { who.user.clone() };
            who.pid.map_or_else(|| user.clone(), |pid| format!("{user} (pid {pid})"))
        }
        None if who.address.is_empty() => String::new(),
        None => format!("{} ({})", who.subject, who.address),
    }
}
