//! Tells whether a host can be switched off.

use std::time::{Duration, Instant};

use anyhow::Result;

use super::resolve;
use crate::batch::ProgramExit;
use crate::client::{Client, escape};
use crate::columns::lines;
use crate::types::{self, Shutdown};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Prints the verdict on a node before its drain, and fails if anything would stop.
pub(super) fn check(client: &Client, name: &str) -> Result<()> {
    let Shutdown { stops, moving, .. } = ask(client, &resolve(client, name)?)?;
    if stops.is_empty() {
        let proviso = format!(
            "That holds if these services start on another node, which only the drain shows: {}",
            moving.join(", ")
        );
        return lines(
            ["After a drain, the host can be switched off.".to_owned()]
                .into_iter()
                .chain(Some(proviso).filter(|_| !moving.is_empty())),
        );
    }
    print_stops(&stops)?;
    Err(ProgramExit(1).into())
}

/// The services that only this node runs, and that a drain should start elsewhere. A worker cannot know them.
pub(super) fn moving(client: &Client, node: &str) -> Vec<String> {
    resolve(client, node).and_then(|id| ask(client, &id)).map(|verdict| verdict.moving).unwrap_or_default()
}

/// Prints the verdict on a node that is drained. Its services get until `deadline` to start elsewhere, or it fails. The swarm forgets where one of
/// those that were to move has run, once enough of its tasks have failed.
pub(super) fn tell(client: &Client, node: &str, were_to_move: &[String], deadline: Instant) -> Result<()> {
    loop {
        // The drain has succeeded all the same, as on a worker.
        let Ok(Shutdown { mut stops, mut moving, stopping, .. }) =
            resolve(client, node).and_then(|id| ask(client, &id))
        else {
            return lines([
                "Whether the host can be switched off, `meshctl node drain --check NODE` tells on a manager."
                    .to_owned(),
            ]);
        };
        let services: Vec<types::Service> =
            if were_to_move.is_empty() { Vec::new() } else { client.get("/services?status=true")? };
        let is_down = |it: &types::Service| {
            it.service_status.as_ref().is_some_and(|it| it.running_tasks == 0 && it.desired_tasks > 0)
        };
        for name in services.into_iter().filter(is_down).map(|service| service.spec.name) {
            if were_to_move.contains(&name) && !moving.contains(&name) && !stopping.contains(&name) {
                moving.push(name);
            }
        }
        if moving.is_empty() || Instant::now() >= deadline {
            stops.extend(moving.iter().map(|name| format!("service {name} does not run on another node yet")));
            if stops.is_empty() {
                return lines(["The host can be switched off now.".to_owned()]);
            }
            print_stops(&stops)?;
            return if moving.is_empty() { Ok(()) } else { Err(ProgramExit(1).into()) };
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn ask(client: &Client, id: &str) -> Result<Shutdown> {
    client.get(&format!("/mesh/nodes/{}/shutdown", escape(id)))
}

fn print_stops(stops: &[String]) -> Result<()> {
    let each = stops.iter().map(|stop| format!("- {}", crate::table::escaped(stop, &[])));
    lines(["If the host is switched off now:".to_owned()].into_iter().chain(each))
}
