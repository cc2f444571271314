//! `meshctl config`: manages swarm configs.

use anyhow::Result;
use clap::Subcommand;
use jiff::Timestamp;

use super::batch::{self, Batch};
use super::client::{self, Client, escape, filters};
use super::columns::{Listing, Style, line};
use super::formatter::ago;
use super::{input, key_value};
use crate::api::types;

#[derive(Subcommand)]
pub(super) enum Command {
    /// Create a config from a file or STDIN.
    Create {
        /// Config name.
        name: String,
        /// Path to the file, or "-" to read from STDIN.
        file: String,
        /// Config labels (KEY=VALUE).
        #[arg(short, long)]
        label: Vec<String>,
    },
    /// List configs.
    Ls {
        #[command(flatten)]
        style: Style,
    },
    /// Display detailed information on one or more configs.
    Inspect(batch::InspectOpts),
    /// Remove one or more configs.
    Rm {
        /// Config names or IDs.
        #[arg(required = true)]
        names: Vec<String>,
    },
}

pub(super) fn run(client: &Client, command: Command) -> Result<()> {
    match command {
        Command::Create { name, file, label } => {
            let data = types::base64::encode(&input::read(&file)?);
            let spec =
                types::ConfigSpec { name, labels: key_value::labels(&label), data, ..types::ConfigSpec::default() };
            line(client.post::<types::Created>("/configs/create", &spec)?.id)
        }
        Command::Ls { style } => {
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
        Command::Inspect(configs) => {
            batch::inspect(client, &configs.names, |name| format!("/configs/{}", escape(name)))
        }
        Command::Rm { names } => {
            Batch::new(&names).for_each_printing(|name| client.delete(&format!("/configs/{}", escape(name))))
        }
    }
}
