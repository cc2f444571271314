//! `meshctl secret` and `meshctl config`.

use anyhow::Result;
use clap::Subcommand;
use jiff::Timestamp;

use super::batch::{self, Batch};
use super::client::{self, Client, escape, filters};
use super::columns::{Listing, Style, line};
use super::formatter::ago;
use super::{input, key_value};
use crate::types;

/// The two kinds of object that tasks receive as files. Displays as the singular noun.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PayloadKind {
    Secret,
    Config,
}

impl std::fmt::Display for PayloadKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Secret => "secret",
            Self::Config => "config",
        })
    }
}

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

/// Rewords the help of a [`Command`] for configs.
pub(super) fn config_help(command: clap::Command) -> clap::Command {
    fn reword(text: Option<&clap::builder::StyledStr>) -> String {
        text.map(ToString::to_string).unwrap_or_default().replace("secret", "config").replace("Secret", "Config")
    }
    let about = reword(command.get_about());
    command.about(about).mut_args(|argument| {
        let help = reword(argument.get_help());
        argument.help(help)
    })
}

pub(super) fn run(client: &Client, kind: PayloadKind, command: Command) -> Result<()> {
    let path = |name: &str| format!("/{kind}s/{}", escape(name));
    match command {
        Command::Create { name, file, label } => {
            let data = types::base64::encode(&input::read(&file)?);
            let spec = types::PayloadSpec { name, labels: key_value::labels(&label), data, ..Default::default() };
            line(client.post::<types::Created>(&path("create"), &spec)?.id)
        }
        Command::Ls { style } => {
            let query = filters(&client::filter_pairs(&style.filter)?);
            let all: Vec<types::Payload> = client.get(&format!("/{kind}s{query}"))?;
            style.print(&all, |payload| payload.id.clone(), |all| listing(kind, all))
        }
        Command::Inspect(objects) => batch::inspect(client, &objects.names, path),
        Command::Rm { names } => Batch::new(&names).for_each_printing(|name| client.delete(&path(name))),
    }
}

fn listing(kind: PayloadKind, all: &[types::Payload]) -> Listing {
    let now = Timestamp::now();
    let mut list = match kind {
        PayloadKind::Secret => Listing::new(["ID", "NAME", "DRIVER", "CREATED", "UPDATED"]),
        PayloadKind::Config => Listing::new(["ID", "NAME", "CREATED", "UPDATED"]),
    };
    for payload in all {
        let (id, name) = (payload.id.clone(), payload.spec.name.clone());
        let (created, updated) = (ago(&payload.created_at, now), ago(&payload.updated_at, now));
        let driver = payload.spec.driver.as_ref().map(|driver| driver.name.clone()).unwrap_or_default();
        match kind {
            PayloadKind::Secret => list.push([id, name, driver, created, updated]),
            PayloadKind::Config => list.push([id, name, created, updated]),
        }
    }
    list
}

/// The ID of the object with exactly this name.
pub(super) fn id(client: &Client, kind: PayloadKind, name: &str) -> Result<String> {
    let found: Vec<types::Payload> = client.get(&format!("/{kind}s{}", filters(&[("name", name)])))?;
    let found = found.into_iter().find(|payload| payload.spec.name == name);
    found.map(|payload| payload.id).ok_or_else(|| batch::bare(format!("{kind} not found: {name}")))
}
