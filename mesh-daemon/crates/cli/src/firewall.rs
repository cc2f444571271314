//! `meshctl firewall`: rules for the clients of all published ports, and for the destinations of tasks.

use anyhow::{Context as _, Result};
use clap::Subcommand;
use mesh_base::cidr::Cidr;

use super::client::Client;
use super::columns::{Listing, json, warn};
use super::service;
use super::table::Output;
use crate::types::{self, EGRESS_LABELS};

/// The actions of [`EGRESS_LABELS`].
const ACTIONS: [&str; 2] = ["ban", "admit"];

#[derive(Subcommand)]
pub(super) enum Command {
    /// Drop traffic from clients to all published ports, or with --egress reject that of tasks to destinations; also in established
    /// connections.
    Ban(Change),
    /// Exempt addresses from a wider ban (the longest prefix wins).
    Admit(Change),
    /// Remove one or more rules.
    Rm(Change),
    /// List the rules in effect on this node.
    Ls {
        #[command(flatten)]
        rules: Which,
        /// Output format.
        #[arg(short, long, value_enum, default_value_t)]
        output: Output,
    },
}

#[derive(clap::Args)]
pub(super) struct Which {
    /// Rules for where tasks send to, instead of those for clients.
    #[arg(long)]
    egress: bool,
    /// Rules for the tasks of this service, which are kept in its labels (requires a manager).
    #[arg(long, requires = "egress")]
    service: Option<String>,
}

#[derive(clap::Args)]
pub(super) struct Change {
    /// IP addresses or subnets in CIDR format.
    #[arg(required = true)]
    subnets: Vec<String>,
    /// Apply to all nodes in the swarm (requires a manager).
    #[arg(long, conflicts_with = "service")]
    all_nodes: bool,
    #[command(flatten)]
    rules: Which,
}

impl Which {
    const fn path(&self) -> &'static str {
        if self.egress { "/mesh/firewall/egress" } else { "/mesh/firewall" }
    }
}

pub(super) fn run(client: &Client, command: Command) -> Result<()> {
    let (action, Change { subnets, all_nodes, rules }) = match command {
        Command::Ban(change) => ("ban", change),
        Command::Admit(change) => ("admit", change),
        Command::Rm(change) => ("remove", change),
        Command::Ls { rules, output } => return list(client, &rules, output),
    };
    if let Some(name) = &rules.service {
        return change_service(client, name, action, &subnets);
    }
    if action == "remove" {
        warn_of_missing(&client.get::<Vec<_>>(rules.path())?, &subnets, if all_nodes { "swarm" } else { "node" });
    }
    client.post_empty(
        rules.path(),
        &types::FirewallChange { subnets, action: action.to_owned(), all_nodes, ..Default::default() },
    )
}

fn prefix(text: &str) -> Option<Cidr> {
    Cidr::or_host(text.trim()).map(Cidr::canonical)
}

/// Removing a rule that is not there succeeds, but the user has often meant another list.
fn warn_of_missing(rules: &[types::FirewallRule], subnets: &[String], scope: &str) {
    let has = |wanted| rules.iter().any(|rule| rule.scope == scope && prefix(&rule.subnet) == Some(wanted));
    for subnet in subnets.iter().filter(|subnet| prefix(subnet).is_some_and(|wanted| !has(wanted))) {
        warn(&format!(
            "WARNING: the {scope} has no such rule for {subnet}: see `firewall ls` and `firewall ls --egress`"
        ));
    }
}

fn change_service(client: &Client, name: &str, action: &str, subnets: &[String]) -> Result<()> {
    let read = |text: &String| {
        prefix(text).with_context(|| format!("{text:?} is neither an address nor a subnet like 192.0.2.0/24"))
    };
    let changed = subnets.iter().map(read).collect::<Result<Vec<_>>>()?;
    let mut service = service::get(client, name)?;
    for (label, its_action) in EGRESS_LABELS.into_iter().zip(ACTIONS) {
        let before = service.spec.labels.remove(label).unwrap_or_default();
        let kept = before.split(',').filter(|text| prefix(text).is_some_and(|it| !changed.contains(&it)));
        let added = subnets.iter().map(String::as_str).filter(|_| action == its_action);
        let list = kept.chain(added).map(str::trim).collect::<Vec<_>>().join(",");
        if !list.is_empty() {
            service.spec.labels.insert(label.to_owned(), list);
        }
    }
    service::put(client, &service, "", &[])
}

fn list(client: &Client, which: &Which, output: Output) -> Result<()> {
    let mut rules: Vec<types::FirewallRule> = client.get(which.path())?;
    if let Some(name) = &which.service {
        let labels = service::get(client, name)?.spec.labels;
        for (label, action) in EGRESS_LABELS.into_iter().zip(ACTIONS) {
            rules.extend(labels.get(label).into_iter().flat_map(|list| list.split(',')).map(|subnet| {
                types::FirewallRule {
                    subnet: subnet.trim().to_owned(),
                    action: action.to_owned(),
                    scope: "service".to_owned(),
                    ..Default::default()
                }
            }));
        }
    }
    if output == Output::Json {
        return json(&rules);
    }
    let mut listing = Listing::new(["SUBNET", "ACTION", "SCOPE"]);
    rules.into_iter().for_each(|rule| listing.push([rule.subnet, rule.action, rule.scope]));
    listing.print()
}
