//! Tells whether a host can be switched off.

use std::time::{Duration, Instant};

use anyhow::Result;

use super::resolve;
use crate::batch::ProgramExit;
use crate::client::{Client, escape};
use crate::columns::lines;
use crate::types::Shutdown;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Prints the verdict on a node before its drain, and fails if anything would stop.
pub(super) fn check(client: &Client, name: &str) -> Result<()> {
    let Shutdown { stops, .. } = ask(client, &resolve(client, name)?)?;
    if stops.is_empty() {
        return lines(["After a drain, the host can be switched off.".to_owned()]);
    }
    print_stops(&stops)?;
    Err(ProgramExit(1).into())
}

/// Prints the verdict on a node that is drained. Its services get until `deadline` to start elsewhere.
pub(super) fn tell(client: &Client, node: &str, deadline: Instant) -> Result<()> {
    loop {
        // The drain has succeeded all the same, as on a worker.
        let Ok(Shutdown { mut stops, moving, .. }) = resolve(client, node).and_then(|id| ask(client, &id)) else {
            return lines([
                "Whether the host can be switched off, `meshctl node drain --check NODE` tells on a manager."
                    .to_owned(),
            ]);
        };
        if moving.is_empty() || Instant::now() >= deadline {
            stops.extend(moving.iter().map(|name| format!("service {name} does not run on another node yet")));
            return if stops.is_empty() {
                lines(["The host can be switched off now.".to_owned()])
            } else {
                print_stops(&stops)
            };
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
