//! `meshctl site`: the sites that the swarm serves by HTTPS.

use anyhow::Result;
use clap::Subcommand;

use super::client::Client;
use super::columns::{Listing, json, line, warn};
use super::table::Output;
use crate::types::{Site, SiteReplica, SiteRoot};

/// The length of a date in RFC 3339.
const DATE_LEN: usize = "2000-01-01".len();

#[derive(Subcommand)]
pub(super) enum Command {
    /// List sites with their certificates, and the requests of each replica in the last minute.
    #[command(visible_alias = "list")]
    Ls {
        /// Output format.
        #[arg(short, long, value_enum, default_value_t)]
        output: Output,
    },
    /// Print the root certificate that clients need for names below .test, .internal and .localhost.
    Root,
}

pub(super) fn run(client: &Client, command: Command) -> Result<()> {
    match command {
        Command::Ls { output } => list(client, output),
        Command::Root => client.get::<SiteRoot>("/mesh/sites/root")?.certificate.lines().try_for_each(line),
    }
}

fn list(client: &Client, output: Output) -> Result<()> {
    let sites: Vec<Site> = client.get("/mesh/sites")?;
    if output == Output::Json {
        return json(&sites);
    }
    let mut listing =
        Listing::new(["SITE", "CERTIFICATE", "EXPIRES", "SERVICE", "REPLICA", "REQ/MIN", "5XX", "LATENCY"]);
    for Site { name, service, port, certificate, replicas, .. } in &sites {
        let end = certificate.not_after.get(..DATE_LEN).unwrap_or("-");
        let mut own = [name.clone(), certificate.state.clone(), end.to_owned(), format!("{service}:{port}")];
        let none = replicas.is_empty().then(|| ["-"; 4].map(str::to_owned));
        for [replica, requests, errors, latency] in replicas.iter().map(figures).chain(none) {
            // Only the first row of a site names it.
            let [name, state, end, target] = std::mem::take(&mut own);
            listing.push([name, state, end, target, replica, requests, errors, latency]);
        }
    }
    listing.print()?;
    sites
        .iter()
        .filter(|site| !site.error.is_empty())
        .for_each(|site| warn(&format!("WARNING: {}: {}", site.name, site.error)));
    Ok(())
}

/// The name of a replica, its requests, its errors and its mean latency.
pub(super) fn figures(replica: &SiteReplica) -> [String; 4] {
    let name = if replica.task_id.is_empty() { "(waited)" } else { &replica.name };
    let tenths = (replica.latency_us / 100).checked_div(replica.requests);
    let latency = tenths.map_or("-".to_owned(), |tenths| format!("{}.{} ms", tenths / 10, tenths % 10));
    [name.to_owned(), replica.requests.to_string(), replica.server_errors.to_string(), latency]
}
