//! `meshctl stack rm`: removes all objects of a stack.

use std::time::Duration;

use anyhow::Result;

use super::super::batch;
use super::super::client::{Client, filters, is_not_found};
use super::super::columns::{line, warn};
use super::history::History;
use super::namespace::Namespace;
use crate::types;

/// Interval between polls of the stopping tasks.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(super) fn run(client: &Client, name: &Namespace<'_>, detach: bool) -> Result<()> {
    let label = name.filter();
    let query = filters(&[("label", &label)]);
    // First, so that no deployment creates further services.
    History::new(client, name).remove()?;
    let services: Vec<types::Service> = client.get(&format!("/services{query}"))?;
    let secrets: Vec<types::Payload> = client.get(&format!("/secrets{query}"))?;
    let configs: Vec<types::Payload> = client.get(&format!("/configs{query}"))?;
    let networks: Vec<types::Network> = client.get(&format!("/networks{query}"))?;
    if services.is_empty() && secrets.is_empty() && configs.is_empty() && networks.is_empty() {
        warn(&format!("Nothing found in stack: {}", name.text()));
        return Ok(());
    }
    let mut all: Vec<(&'static str, String, String)> = Vec::new();
    all.extend(services.into_iter().map(|one| ("service", one.spec.name, one.id)));
    all.extend(secrets.into_iter().map(|one| ("secret", one.spec.name, one.id)));
    all.extend(configs.into_iter().map(|one| ("config", one.spec.name, one.id)));
    all.extend(networks.into_iter().map(|one| ("network", one.name, one.id)));
    // Services go first, because they refer to the other kinds.
    let kinds = ["service", "secret", "config", "network"];
    all.sort_by_key(|(kind, name, _)| (kinds.iter().position(|other| other == kind), name.clone()));
    let begin = |one: &(&'static str, String, String)| {
        line(format!("Removing {} {}", one.0, one.1))?;
        Ok(one.clone())
    };
    let end = |(kind, name, id): (&str, String, String)| match client.delete(&format!("/{kind}s/{id}")) {
        Err(error) if !is_not_found(&error) => Ok(Some(format!("Failed to remove {kind} {name}: {error:#}"))),
        _ => Ok(None),
    };
    let mut failed = Vec::new();
    for one_kind in all.chunk_by(|(one, ..), (other, ..)| one == other) {
        failed.extend(batch::in_parallel(one_kind, begin, end)?.into_iter().flatten());
    }
    if !failed.is_empty() {
        let text = format!("{}\nFailed to remove some resources from stack: {}", failed.join("\n"), name.text());
        return Err(batch::bare(text));
    }
    if !detach {
        wait(client, &label)?;
    }
    Ok(())
}

/// Waits until all tasks of the stack are in a terminal state.
fn wait(client: &Client, label: &str) -> Result<()> {
    loop {
        let tasks: Vec<types::Task> = client.get(&format!("/tasks{}", filters(&[("label", label)])))?;
        let over = ["complete", "shutdown", "failed", "rejected", "remove", "orphaned"];
        if tasks.iter().all(|task| over.contains(&task.status.state.as_str())) {
            return Ok(());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
