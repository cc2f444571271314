//! `/containers/ID/forward`: joins the client's connection to a TCP port inside a container. A mesh extension.
//!
//! The daemon dials from the container's own network namespace. So the port need not be published, and no rule has to admit anybody.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::time::Duration;

use axum::extract::{Path, Request, State as AxumState};
use axum::http::StatusCode;
use axum::response::Response;
use hyper_util::rt::TokioIo;
use mesh_base::report::chain;
use mesh_runtime::{State, netns};
use tracing::debug;

use super::{Api, find_running, hijack};
use crate::http::error::Error;
use crate::http::query::Params;

/// A listener whose queue is full answers no SYN.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
const BUFFER_BYTES: usize = 64 << 10;

pub(crate) async fn forward(
    AxumState(api): Api,
    Path(name): Path<String>,
    params: Params,
    mut request: Request,
) -> Result<Response, Error> {
    let port = params.get("port").and_then(|port| port.parse::<u16>().ok());
    let port = port.ok_or_else(|| Error::bad("port must be a number from 1 to 65535"))?;
    let container = find_running(&api, &name).await?;
    let State::Running { pid, .. } = container.state else { return Err(Error::NoContainer(name)) };
    let permit = api.attach()?;
    // A program may listen on one of the task's own addresses alone.
    let task = container.task.and_then(|task| api.agent.local_task(task));
    let own = task.into_iter().flat_map(|task| task.networks).flat_map(|network| network.addresses);
    let loopback = [IpAddr::from(Ipv4Addr::LOCALHOST), Ipv6Addr::LOCALHOST.into()];
    let addresses = Vec::from_iter(loopback.into_iter().chain(own.map(|cidr| cidr.address)));
    let dial = move || netns::enter(format!("/proc/{pid}/ns/net").as_ref(), move || connect(&addresses, port));
    let dialled = tokio::task::spawn_blocking(dial).await.map_err(|error| Error::internal(chain(&error)))?;
    let stream = dialled.map_err(|error| Error::internal(chain(&error)))?.and_then(tokio::net::TcpStream::from_std);
    let mut stream = stream.map_err(|error| {
        let why = match error.kind() {
            io::ErrorKind::ConnectionRefused => "nothing listens there".to_owned(),
            _ => error.to_string(),
        };
        Error::Refused { status: StatusCode::BAD_GATEWAY, message: format!("port {port} of {}: {why}", container.name) }
    })?;
    let upgrade = hyper::upgrade::on(&mut request);
    api.tasks.spawn(async move {
        let joined = async {
            let mut client = TokioIo::new(upgrade.await.map_err(io::Error::other)?);
            tokio::io::copy_bidirectional_with_sizes(&mut client, &mut stream, BUFFER_BYTES, BUFFER_BYTES).await
        };
        if let Err(error) = joined.await {
            debug!(error = chain(&error), "a forwarded connection has failed");
        }
        drop(permit);
    });
    Ok(hijack())
}

/// Connects to the first address that accepts. The error is that of the first one, which every container has.
fn connect(addresses: &[IpAddr], port: u16) -> io::Result<TcpStream> {
    let mut first_error = None;
    for address in addresses {
        match TcpStream::connect_timeout(&SocketAddr::new(*address, port), DIAL_TIMEOUT) {
            Ok(stream) => return stream.set_nonblocking(true).and(stream.set_nodelay(true)).map(|()| stream),
            Err(error) => drop(first_error.get_or_insert(error)),
        }
    }
    Err(first_error.unwrap_or_else(|| io::ErrorKind::AddrNotAvailable.into()))
}
