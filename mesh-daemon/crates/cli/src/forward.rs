//! `meshctl forward`: leads a port on this machine's loopback to a port in a task, through the API.

use std::cell::RefCell;
use std::net::{Ipv4Addr, Ipv6Addr};

use anyhow::{Context as _, Result};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};

use super::client::Client;
use super::columns::{line, warn};
use super::container;

/// The connections at a time; further clients wait. A node serves 256 streams for all purposes.
const MAX_CONNECTIONS: usize = 128;
const BUFFER_BYTES: usize = 64 << 10;

#[derive(clap::Args)]
pub(super) struct Args {
    /// Service, SERVICE.SLOT, or container name or ID.
    service: String,
    /// The TCP port in the task, after the one on this machine if that differs (0: any free one).
    #[arg(value_name = "[LOCAL:]PORT", value_parser = ports)]
    ports: (u16, u16),
}

fn ports(text: &str) -> Result<(u16, u16), String> {
    let (local, port) = text.split_once(':').unwrap_or((text, text));
    let both = local.parse().ok().zip(port.parse().ok().filter(|port| *port != 0));
    both.ok_or_else(|| "expected a port like 5432, or two like 15432:5432".to_owned())
}

struct Forwarder<'a> {
    client: &'a Client,
    args: &'a Args,
    /// Connections stay with one container for as long as that takes them.
    container: RefCell<String>,
}

pub(super) fn run(client: &Client, args: &Args) -> Result<()> {
    let (local, port) = args.ports;
    let found = container::find_running(client, &args.service)?;
    let forwarder = Forwarder { client, args, container: RefCell::new(found.id.clone()) };
    client.block_on(async {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, local)).await;
        let listener = listener
            .with_context(|| format!("listen on port {local} (name another before the port, as in 0:{port})"))?;
        let address = listener.local_addr()?;
        // `localhost` may mean this address. A machine without IPv6 has none.
        let second = TcpListener::bind((Ipv6Addr::LOCALHOST, address.port())).await.ok();
        line(format!(
            "Forwarding {address} to port {port} of {}. Press Ctrl-C to stop.",
            container::slot_name(&found)
        ))?;
        let mut open = FuturesUnordered::new();
        loop {
            let accepting =
                [Some(&listener), second.as_ref()].into_iter().flatten().map(|listener| Box::pin(listener.accept()));
            tokio::select! {
                (accepted, ..) = futures_util::future::select_all(accepting), if open.len() < MAX_CONNECTIONS => {
                    open.push(forwarder.serve(accepted.context("accept a connection")?.0));
                }
                Some(()) = open.next() => {}
            }
        }
    })
}

impl Forwarder<'_> {
    /// A connection that fails ends no other.
    async fn serve(&self, mut local: TcpStream) {
        let _best_effort = local.set_nodelay(true);
        match self.connect().await {
            Ok(mut remote) => {
                // Either end may reset its connection, and the other then sees that.
                let _reset =
                    tokio::io::copy_bidirectional_with_sizes(&mut local, &mut remote, BUFFER_BYTES, BUFFER_BYTES).await;
            }
            Err(error) => warn(&format!("A connection is refused: {error:#}")),
        }
    }

    /// Follows the service to its new task after an update or a crash.
    async fn connect(&self) -> Result<TokioIo<Upgraded>> {
        let dial = async |id: &str| {
            self.client.hijack(&format!("/containers/{id}/forward?port={}", self.args.ports.1), &()).await
        };
        let known = self.container.borrow().clone();
        let error = match dial(&known).await {
            Ok(stream) => return Ok(stream),
            Err(error) => error,
        };
        let found = container::running(self.client, &self.args.service).await?;
        if found.id == known {
            return Err(error);
        }
        if self.container.replace(found.id.clone()) != found.id {
            warn(&format!("Forwarding to a new task of {}", container::slot_name(&found)));
        }
        dial(&found.id).await
    }
}

#[test]
fn the_local_port_is_that_of_the_task_unless_it_is_named() {
    assert_eq!(["5432", "0:80", "8080:80"].map(|text| ports(text).unwrap()), [(5432, 5432), (0, 80), (8080, 80)]);
    assert!(["0", "80:0", "db:80", "1:2:3", "70000", ""].iter().all(|text| ports(text).is_err()));
}
