//! Prints the differences between two states of a stack, for `--dry-run` and `stack diff`.

use std::collections::BTreeMap;

use anyhow::Result;
use mesh_deployment::difference::{FieldDifference, ServiceDifference, between};

use super::super::client::Client;
use super::super::columns::line;
use super::passwords::{HIDDEN, Passwords};
use crate::types::{Network, ServiceSpec};

/// Prepares differences for readers: names in place of IDs, and no passwords.
pub(super) fn readable(
    client: &Client,
    before: &[ServiceSpec],
    after: &[ServiceSpec],
    passwords: Option<&Passwords>,
) -> Result<Vec<ServiceDifference>> {
    let mut differences = between(before, after);
    let networks: Vec<Network> = client.get("/networks")?;
    let networks =
        BTreeMap::from_iter(networks.iter().map(|it| (format!("\"{}\"", it.id), format!("\"{}\"", it.name))));
    for service in &mut differences {
        let is_id = |field: &FieldDifference| field.path.ends_with(".SecretID") || field.path.ends_with(".ConfigID");
        if !service.fields.iter().all(is_id) {
            service.fields.retain(|field| !is_id(field));
        }
        for FieldDifference { path, from, to } in &mut service.fields {
            let is_hidden = passwords.is_some_and(|it| from.iter().chain(&*to).any(|value| it.hides(path, value)));
            for value in from.iter_mut().chain(to) {
                *value = if is_hidden { HIDDEN } else { networks.get(value).unwrap_or(value) }.to_owned();
            }
        }
    }
    Ok(differences)
}

pub(super) fn print(differences: &[ServiceDifference]) -> Result<()> {
    for ServiceDifference { name, action, fields } in differences {
        let sign = match *action {
            "create" => '+',
            "remove" => '-',
            _ => '~',
        };
        line(format!("{sign} service {name}"))?;
        for FieldDifference { path, from, to } in fields {
            line(match (from, to) {
                (Some(from), Some(to)) => format!("    ~ {path}: {from} -> {to}"),
                (Some(from), None) => format!("    - {path}: {from}"),
                (None, to) => format!("    + {path}: {}", to.as_deref().unwrap_or_default()),
            })?;
        }
    }
    Ok(())
}
