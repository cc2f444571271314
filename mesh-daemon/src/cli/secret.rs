//! `meshctl secret`: manages swarm secrets.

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
    /// Create a secret from a file or STDIN as content.
    Create {
        /// Secret name.
        name: String,
        /// Path to the file, or "-" to read from STDIN.
        file: String,
        /// Secret labels (KEY=VALUE).
        #[arg(short, long)]
        label: Vec<String>,
    },
    /// List secrets.
    Ls {
        #[command(flatten)]
        style: Style,
    },
    /// Display detailed information on one or more secrets.
    Inspect(batch::InspectOpts),
    /// Remove one or more secrets.
    Rm {
        /// Secret names or IDs.
        #[arg(required = true)]
        names: Vec<String>,
    },
}

pub(super) fn run(client: &Client, command: Command) -> Result<()> {
    match command {
        Command::Create { name, file, label } => {
            let data = types::base64::encode(&input::read(&file)?);
            let spec =
                types::SecretSpec { name, labels: key_value::labels(&label), data, ..types::SecretSpec::default() };
            line(client.post::<types::Created>("/secrets/create", &spec)?.id)
        }
        Command::Ls { style } => {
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
        Command::Inspect(secrets) => {
            batch::inspect(client, &secrets.names, |name| format!("/secrets/{}", escape(name)))
        }
        Command::Rm { names } => {
            Batch::new(&names).for_each_printing(|name| client.delete(&format!("/secrets/{}", escape(name))))
        }
    }
}
