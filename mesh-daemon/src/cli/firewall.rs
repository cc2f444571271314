//! `meshctl firewall`: source address rules for all published ports.

use anyhow::Result;
use clap::Subcommand;

use super::client::Client;
use super::columns::{Listing, json};
use super::table::Output;
use crate::api::types;

const PATH: &str = "/mesh/firewall";

#[derive(Subcommand)]
pub(super) enum Command {
    /// Drop traffic from clients to all published ports, including established connections.
    Ban(Clients),
    /// Exempt clients from a wider ban (the longest prefix wins).
    Admit(Clients),
    /// Remove one or more rules.
    Rm(Clients),
    /// List the rules in effect on this node.
    Ls {
        /// Output format.
        #[arg(short, long, value_enum, default_value_t)]
        output: Output,
    },
}

#[derive(clap::Args)]
pub(super) struct Clients {
    /// IP addresses or subnets in CIDR format.
    #[arg(required = true)]
    subnets: Vec<String>,
    /// Apply to all nodes in the swarm (requires a manager).
    #[arg(long)]
    all_nodes: bool,
}

pub(super) fn run(client: &Client, command: Command) -> Result<()> {
    let (action, Clients { subnets, all_nodes }) = match command {
        Command::Ban(clients) => ("ban", clients),
        Command::Admit(clients) => ("admit", clients),
        Command::Rm(clients) => ("remove", clients),
        Command::Ls { output } => return list(client, output),
    };
    client.post_empty(
        PATH,
        &types::FirewallChange { subnets, action: action.to_owned(), all_nodes, ..Default::default() },
    )
}

fn list(client: &Client, output: Output) -> Result<()> {
    let rules: Vec<types::FirewallRule> = client.get(PATH)?;
    if output == Output::Json {
        return json(&rules);
    }
    let mut listing = Listing::new(["SUBNET", "ACTION", "SCOPE"]);
    rules.into_iter().for_each(|rule| listing.push([rule.subnet, rule.action, rule.scope]));
    listing.print()
}
