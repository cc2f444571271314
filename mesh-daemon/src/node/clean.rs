//! Removes what outlives the daemon: containers, their networks, the data path and the port holder.

use super::error::NodeError;
use super::paths::Paths;
use super::startup::config::Config;
use super::startup::port_holder;
use super::startup::runtime::{self, Opened, now};
use crate::api;
use crate::datapath::{Pins, reconcile};
use crate::report::chain;
use crate::runtime::{Runtime, netns};

/// Stops everything that a stopped daemon left running. Stored state is kept, so the node keeps its identity.
///
/// # Errors
///
/// If a daemon is running, or the container runtime is unavailable.
pub async fn clean(config: Config) -> Result<(), NodeError> {
    api::check_unused(&config.listeners.socket)?;
    let paths = Paths { root: config.root, run: config.run };
    // The DNS sockets that it hands over are no longer needed.
    drop(port_holder::take_over(&paths.port_holder()));
    let Opened { runtime, .. } = runtime::open(&paths.root, &config.listeners.socket, &config.runtime, now).await?;
    machine(&paths, &runtime, &config.datapath.pins).await;
    Ok(())
}

/// Removes containers, task links, namespaces and the data path. Failures are logged.
pub(super) async fn machine(paths: &Paths, runtime: &Runtime, pins: &Pins) {
    if let Err(error) = runtime.leave().await {
        tracing::warn!(error = &error as &dyn std::error::Error, "failed to remove containers");
    }
    if let Err(error) = crate::tree::remove(&paths.restarts()) {
        tracing::warn!(error = chain(&error), "failed to remove the restart state of containers");
    }
    let spaces = std::fs::read_dir(paths.namespaces()).into_iter().flatten().flatten();
    let spaces: Vec<_> = spaces.collect();
    let tasks = spaces.iter().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    if let Err(error) = crate::agent::remove_links(&tasks.collect::<Vec<_>>()).await {
        tracing::warn!(error = &error as &dyn std::error::Error, "failed to remove task interfaces");
    }
    for entry in spaces {
        if let Err(error) = netns::remove(&entry.path()) {
            tracing::warn!(error = &error as &dyn std::error::Error, "failed to remove a network namespace");
        }
    }
    if let Err(error) = reconcile::remove(pins).await {
        tracing::warn!(error = &error as &dyn std::error::Error, "failed to remove the data path");
    }
}
