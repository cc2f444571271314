//! Takes off the machine what outlives a daemon: containers, their networks, the packet path, the place held.

use super::port_holder;
use super::runtime::{self, Opened};
use super::{Config, NodeError, Paths, now};
use crate::api;
use crate::datapath::{Pins, reconcile};
use crate::runtime::{Runtime as _, RuntimeWithEvents, netns};

/// Ends all that a daemon which is no more has left running. What is stored stays: the next daemon is the same node.
///
/// # Errors
/// A daemon runs, or what runs containers does not answer.
pub async fn clean(config: Config) -> Result<(), NodeError> {
    api::check_unused(&config.socket)?;
    let paths = Paths { root: config.root, run: config.run };
    // Its sockets of names are of no use any more.
    drop(port_holder::take_over(&paths.port_holder()));
    let Opened { runtime, .. } = runtime::open(&paths.root, &config.socket, &config.runtime, now).await?;
    machine(&paths, &RuntimeWithEvents::new(runtime), &config.packets.pins).await;
    Ok(())
}

/// Removes containers, links and namespaces of tasks, and the packet path. What cannot go is told in the log.
pub(super) async fn machine(paths: &Paths, told: &RuntimeWithEvents, pins: &Pins) {
    if let Err(error) = told.leave().await {
        tracing::warn!(error = &error as &dyn std::error::Error, "containers stay behind");
    }
    let spaces = std::fs::read_dir(paths.namespaces()).into_iter().flatten().flatten();
    let spaces: Vec<_> = spaces.collect();
    let tasks = spaces.iter().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    if let Err(error) = crate::agent::remove_links(&tasks.collect::<Vec<_>>()).await {
        tracing::warn!(error = &error as &dyn std::error::Error, "links of tasks stay behind");
    }
    for entry in spaces {
        if let Err(error) = netns::remove(&entry.path()) {
            tracing::warn!(error = &error as &dyn std::error::Error, "a network namespace stays behind");
        }
    }
    if let Err(error) = reconcile::remove(pins).await {
        tracing::warn!(error = &error as &dyn std::error::Error, "the packet path stays behind");
    }
}
