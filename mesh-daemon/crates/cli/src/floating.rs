//! `meshctl address`: floating addresses.

use anyhow::Result;
use clap::Subcommand;

use super::client::{Client, escape};
use super::columns::{Listing, json, line, warn};
use super::table::Output;
use crate::types;

/// More nodes on standby are only counted.
const MAX_NAMES: usize = 3;

#[derive(Subcommand)]
pub(super) enum Command {
    /// Add an address at which published ports answer, or replace its constraints.
    Add {
        /// A free IPv4 or IPv6 address on the link of the nodes, such as 192.0.2.200/24.
        address: String,
        /// Placement constraints for the nodes that may hold it (repeatable).
        #[arg(long)]
        constraint: Vec<String>,
    },
    /// List addresses and their holders; works on any node, also without a quorum.
    #[command(visible_alias = "list")]
    Ls {
        /// Output format.
        #[arg(short, long, value_enum, default_value_t)]
        output: Output,
    },
    /// Remove one or more addresses.
    #[command(visible_alias = "remove")]
    Rm {
        /// The addresses.
        #[arg(required = true)]
        addresses: Vec<String>,
    },
}

pub(super) fn run(client: &Client, command: Command) -> Result<()> {
    match command {
        Command::Add { address, constraint } => {
            let spec = types::FloatingAddressSpec { address, constraints: constraint, ..Default::default() };
            let added: types::FloatingAddressAdded = client.post("/mesh/addresses", &spec)?;
            added.warnings.iter().for_each(|warning| warn(&format!("WARNING: {warning}")));
            line(added.address)
        }
        Command::Ls { output } => list(client, output),
        Command::Rm { addresses } => addresses.into_iter().try_for_each(|given| {
            let address = given.split('/').next().unwrap_or_default().trim();
            client.delete(&format!("/mesh/addresses/{}", escape(address)))?;
            line(given)
        }),
    }
}

fn list(client: &Client, output: Output) -> Result<()> {
    let addresses: Vec<types::FloatingAddress> = client.get("/mesh/addresses")?;
    if output == Output::Json {
        return json(&addresses);
    }
    let mut listing = Listing::new(["ADDRESS", "HOLDER", "STANDBY", "HOOK", "CONSTRAINTS"]);
    for types::FloatingAddress { address, constraints, holders, standby, .. } in addresses {
        let name =
            |it: &types::AddressHolder| format!("{}{}", it.hostname, if it.is_absent { " (daemon away)" } else { "" });
        let standby = if standby.len() > MAX_NAMES { format!("{} nodes", standby.len()) } else { joined(standby) };
        let hooks = holders.iter().map(|holder| holder.hook.clone()).filter(|hook| !hook.is_empty());
        listing.push([address, joined(holders.iter().map(name)), standby, joined(hooks), joined(constraints)]);
    }
    listing.print()
}

fn joined(items: impl IntoIterator<Item = String>) -> String {
    let text = items.into_iter().collect::<Vec<_>>().join(", ");
    if text.is_empty() { "-".to_owned() } else { text }
}
