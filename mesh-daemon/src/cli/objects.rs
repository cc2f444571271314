//! `meshctl network`, `meshctl secret`, `meshctl config`.

use std::io::Read as _;

use anyhow::{Context as _, Result, bail};
use clap::Subcommand;
use jiff::Timestamp;

use super::batch::{self, Batch};
use super::client::{self, Client, escape, filters};
use super::columns::{Listing, Style, line};
use super::formatter::{ago, short};
use super::key_value;
use crate::api::types;

/// Maximum input size, above the size limit of a config.
const MAX_BYTES: u64 = 1024 * 1024;

#[derive(Subcommand)]
pub(super) enum NetworkCommand {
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
    /// Remove one or more networks.
    Rm {
        /// Network names or IDs.
        #[arg(required = true)]
        networks: Vec<String>,
    },
}

#[derive(Subcommand)]
pub(super) enum PayloadCommand {
    /// Make one of a file, or of standard input.
    Create {
        /// Its name.
        name: String,
        /// The file, or -.
        file: String,
        /// KEY=VALUE.
        #[arg(short, long)]
        label: Vec<String>,
    },
    /// List them.
    Ls {
        #[command(flatten)]
        style: Style,
    },
    /// Print them as JSON.
    Inspect(batch::InspectOpts),
    /// Remove them.
    Rm {
        /// By id or name.
        #[arg(required = true)]
        names: Vec<String>,
    },
}

pub(super) fn network(client: &Client, command: NetworkCommand) -> Result<()> {
    match command {
        NetworkCommand::Create {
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
            line(created.id)
        }
        NetworkCommand::Ls { style } => {
            let query = filters(&client::filter_pairs(&style.filter)?);
            let mut networks: Vec<types::Network> = client.get(&format!("/networks{query}"))?;
            networks.sort_by(|a, b| a.name.cmp(&b.name));
            style.print(
                &networks,
                |network| short(&network.id),
                |networks| {
                    let mut list = Listing::new(["NETWORK ID", "NAME", "DRIVER", "SCOPE"]);
                    for network in networks {
                        list.push([
                            short(&network.id),
                            network.name.clone(),
                            network.driver.clone(),
                            network.scope.clone(),
                        ]);
                    }
                    list
                },
            )
        }
        NetworkCommand::Inspect { networks, verbose } => {
            let query = if verbose { "?verbose=true" } else { "" };
            batch::inspect(client, &networks.names, |name| format!("/networks/{}{query}", escape(name)))
        }
        NetworkCommand::Rm { networks } => {
            Batch::new(&networks).for_each_printing(|name| client.delete(&format!("/networks/{}", escape(name))))
        }
    }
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

/// Reads a file, or standard input for `-`.
pub(super) fn read(file: &str) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if file == "-" {
        std::io::stdin().lock().take(MAX_BYTES + 1).read_to_end(&mut bytes).context("error reading from STDIN")?;
        if bytes.is_empty() {
            return Err(batch::bare("error reading from STDIN: data is empty"));
        }
    } else {
        let opened = std::fs::File::open(file).with_context(|| format!("open {file}"))?;
        opened.take(MAX_BYTES + 1).read_to_end(&mut bytes).with_context(|| format!("read {file}"))?;
    }
    if bytes.len() as u64 > MAX_BYTES {
        bail!("{file} has more than {MAX_BYTES} bytes");
    }
    Ok(bytes)
}

pub(super) fn secret(client: &Client, command: PayloadCommand) -> Result<()> {
    match command {
        PayloadCommand::Create { name, file, label } => {
            let data = types::base64::encode(&read(&file)?);
            let spec =
                types::SecretSpec { name, labels: key_value::labels(&label), data, ..types::SecretSpec::default() };
            line(client.post::<types::Created>("/secrets/create", &spec)?.id)
        }
        PayloadCommand::Ls { style } => {
            let query = filters(&client::filter_pairs(&style.filter)?);
            let secrets: Vec<types::Secret> = client.get(&format!("/secrets{query}"))?;
            let now = Timestamp::now();
            style.print(
                &secrets,
                |secret| secret.id.clone(),
                |secrets| {
                    let mut list = Listing::new(["ID", "NAME", "DRIVER", "CREATED", "UPDATED"]);
                    for secret in secrets {
                        let driver = secret.spec.driver.as_ref().map(|driver| driver.name.clone()).unwrap_or_default();
                        let (created, updated) = (ago(&secret.created_at, now), ago(&secret.updated_at, now));
                        list.push([secret.id.clone(), secret.spec.name.clone(), driver, created, updated]);
                    }
                    list
                },
            )
        }
        PayloadCommand::Inspect(secrets) => {
            batch::inspect(client, &secrets.names, |name| format!("/secrets/{}", escape(name)))
        }
        PayloadCommand::Rm { names } => {
            Batch::new(&names).for_each_printing(|name| client.delete(&format!("/secrets/{}", escape(name))))
        }
    }
}

pub(super) fn config(client: &Client, command: PayloadCommand) -> Result<()> {
    match command {
        PayloadCommand::Create { name, file, label } => {
            let data = types::base64::encode(&read(&file)?);
            let spec =
                types::ConfigSpec { name, labels: key_value::labels(&label), data, ..types::ConfigSpec::default() };
            line(client.post::<types::Created>("/configs/create", &spec)?.id)
        }
        PayloadCommand::Ls { style } => {
            let query = filters(&client::filter_pairs(&style.filter)?);
            let configs: Vec<types::Config> = client.get(&format!("/configs{query}"))?;
            let now = Timestamp::now();
            style.print(
                &configs,
                |config| config.id.clone(),
                |configs| {
                    let mut list = Listing::new(["ID", "NAME", "CREATED", "UPDATED"]);
                    for config in configs {
                        let (created, updated) = (ago(&config.created_at, now), ago(&config.updated_at, now));
                        list.push([config.id.clone(), config.spec.name.clone(), created, updated]);
                    }
                    list
                },
            )
        }
        PayloadCommand::Inspect(configs) => {
            batch::inspect(client, &configs.names, |name| format!("/configs/{}", escape(name)))
        }
        PayloadCommand::Rm { names } => {
            Batch::new(&names).for_each_printing(|name| client.delete(&format!("/configs/{}", escape(name))))
        }
    }
}
