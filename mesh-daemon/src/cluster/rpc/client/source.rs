//! Sticky source addresses for connections to managers.

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::net::{TcpSocket, TcpStream, lookup_host};

use crate::cluster::rpc::limits::MAX_PEERS;

/// The source address first used for each manager. While a link is down, the kernel would pick another interface's
/// address, possibly a public one, and the connection would stay on it.
#[derive(Debug, Default)]
pub(super) struct Sources(Mutex<HashMap<String, IpAddr>>);

impl Sources {
    fn all(&self) -> MutexGuard<'_, HashMap<String, IpAddr>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn of(&self, manager: &str) -> Option<IpAddr> {
        self.all().get(manager).copied()
    }

    /// Keeps the first source address, so that a fallback stays temporary. None lets the kernel choose again.
    pub(super) fn record(&self, manager: &str, source: Option<IpAddr>) {
        let mut all = self.all();
        match source {
            Some(source) if all.len() < MAX_PEERS || all.contains_key(manager) => {
                all.entry(manager.to_owned()).or_insert(source);
            }
            _ => drop(all.remove(manager)),
        }
    }
}

/// Connects from `source`, if the node still has that address.
pub(in crate::cluster::rpc) async fn connect_from(source: Option<IpAddr>, to: &str) -> io::Result<TcpStream> {
    let Some(source) = source else { return TcpStream::connect(to).await };
    let mut last = None;
    for address in lookup_host(to).await?.filter(|address| address.is_ipv4() == source.is_ipv4()) {
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        if socket.bind((source, 0).into()).is_err() {
            break;
        }
        match socket.connect(address).await {
            Ok(connected) => return Ok(connected),
            Err(error) => last = Some(error),
        }
    }
    match last {
        Some(error) => Err(error),
        None => TcpStream::connect(to).await,
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn connections_to_a_manager_reuse_the_source_address_while_it_is_local() {
        let manager = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let to = manager.local_addr().unwrap().to_string();
        for (source, seen) in [("127.0.0.7", "127.0.0.7"), ("192.0.2.77", "127.0.0.1"), ("::1", "127.0.0.1")] {
            let _connected = connect_from(Some(source.parse().unwrap()), &to).await.unwrap();
            assert_eq!(manager.accept().await.unwrap().1.ip().to_string(), seen, "from {source}");
        }
        drop(manager);
        connect_from(Some("127.0.0.7".parse().unwrap()), &to).await.unwrap_err();
    }
}
