//! `meshctl network`: manages networks.

use anyhow::{Result, bail};
use clap::Subcommand;

use super::batch::{self, Batch};
use super::client::{self, Client, escape, filters};
use super::columns::{Listing, Style, line, warn};
use super::formatter::short;
use super::key_value;
use crate::types;

#[derive(Subcommand)]
pub(super) enum Command {
    /// Create a network.
    Create {
        /// Network name.
        name: String,
        /// Driver to manage the Network.
        #[arg(short, long, default_value = "overlay")]
        driver: String,
        /// Enable manual container attachment.
        #[arg(long)]
        attachable: bool,
        /// Restrict external access to the network.
        #[arg(long)]
        internal: bool,
        /// Create swarm routing-mesh network.
        #[arg(long)]
        ingress: bool,
        /// Enable IPv6 address assignment.
        #[arg(long)]
        ipv6: bool,
        /// Subnet in CIDR format that represents a network segment.
        #[arg(long)]
        subnet: Vec<String>,
        /// IPv4 or IPv6 Gateway, one per subnet.
        #[arg(long)]
        gateway: Vec<String>,
        /// Allocate container ip from a sub-range, one per subnet.
        #[arg(long)]
        ip_range: Vec<String>,
        /// Set metadata on a network (KEY=VALUE).
        #[arg(long)]
        label: Vec<String>,
        /// Set driver specific options (KEY=VALUE).
        #[arg(short, long)]
        opt: Vec<String>,
    },
    /// List networks.
    Ls {
        #[command(flatten)]
        style: Style,
    },
    /// Display detailed information on one or more networks.
    Inspect {
        #[command(flatten)]
        networks: batch::InspectOpts,
        /// Verbose output for diagnostics, including attached services.
        #[arg(short, long)]
        verbose: bool,
    },
    /// Update the labels of a network.
    #[command(group = clap::ArgGroup::new("change").required(true).multiple(true))]
    Update {
        /// Network name or ID.
        network: String,
        /// Add or update a network label (KEY=VALUE).
        #[arg(long, group = "change")]
        label_add: Vec<String>,
        /// Remove a network label.
        #[arg(long, group = "change")]
        label_rm: Vec<String>,
    },
    /// Remove one or more networks.
    Rm {
        /// Network names or IDs.
        #[arg(required = true)]
        networks: Vec<String>,
    },
}

pub(super) fn run(client: &Client, command: Command) -> Result<()> {
    match command {
        Command::Create {
            name,
            driver,
            attachable,
            internal,
            ingress,
            ipv6,
            subnet,
            gateway,
            ip_range,
            label,
            opt,
        } => {
            let request = types::NetworkCreateRequest {
                name,
                driver,
                attachable,
                internal,
                ingress,
                enable_ipv6: Some(ipv6),
                ipam: Some(ipam(&subnet, &gateway, &ip_range)?),
                labels: Some(key_value::labels(&label)),
                options: Some(key_value::labels(&opt)),
                ..types::NetworkCreateRequest::default()
            };
            let created: types::NetworkCreated = client.post("/networks/create", &request)?;
            created.warning.lines().for_each(warn);
            line(created.id)
        }
        Command::Ls { style } => list(client, &style),
        Command::Update { network, label_add, label_rm } => {
            relabel(client, &network, key_value::labels(&label_add), label_rm)?
                .iter()
                .for_each(|warning| warn(warning));
            line(network)
        }
        Command::Inspect { networks, verbose } => {
            let query = if verbose { "?verbose=true" } else { "" };
            batch::inspect(client, &networks.names, |name| format!("/networks/{}{query}", escape(name)))
        }
        Command::Rm { networks } => {
            Batch::new(&networks).for_each_printing(|name| client.delete(&format!("/networks/{}", escape(name))))
        }
    }
}

fn list(client: &Client, style: &Style) -> Result<()> {
    let query = filters(&client::filter_pairs(&style.filter)?);
    let mut networks: Vec<types::Network> = client.get(&format!("/networks{query}"))?;
    networks.sort_by(|a, b| a.name.cmp(&b.name));
    style.print(
        &networks,
        |network| short(&network.id),
        |networks| {
            let mut list = Listing::new(["NETWORK ID", "NAME", "DRIVER", "SCOPE"]);
            for network in networks {
                list.push([short(&network.id), network.name.clone(), network.driver.clone(), network.scope.clone()]);
            }
            list
        },
    )
}

/// Adds and removes labels, and returns the daemon's warnings.
pub(super) fn relabel(client: &Client, network: &str, add: types::Labels, remove: Vec<String>) -> Result<Vec<String>> {
    let change = types::LabelChange { add, remove, ..types::LabelChange::default() };
    let updated: types::Updated = client.post(&format!("/mesh/networks/{}/labels", escape(network)), &change)?;
    Ok(updated.warnings.unwrap_or_default())
}

fn ipam(subnets: &[String], gateways: &[String], ranges: &[String]) -> Result<types::Ipam> {
    if gateways.len() > subnets.len() || ranges.len() > subnets.len() {
        bail!("every ip-range or gateway must have a corresponding subnet");
    }
    let at = |list: &[String], at: usize| list.get(at).cloned().unwrap_or_default();
    let config = |(index, subnet): (usize, &String)| types::IpamConfig {
        subnet: subnet.clone(),
        gateway: at(gateways, index),
        ip_range: at(ranges, index),
        ..types::IpamConfig::default()
    };
    let config: Vec<_> = subnets.iter().enumerate().map(config).collect();
    Ok(types::Ipam { driver: "default".to_owned(), config: Some(config), ..types::Ipam::default() })
}
