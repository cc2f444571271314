//! Looks into a suspect task for a fault that no client can have feigned.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use mesh_datapath::sockets::{self, Listening};
use mesh_model::ailment::AilmentKind;
use mesh_runtime::netns;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpSocket;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

/// The time that a task has to accept a connection, or to answer the request.
pub(super) const EXAMINATION_TIMEOUT: Duration = Duration::from_secs(1);
/// It asks for no resource, and has no effect (RFC 9110 section 9.3.7). Any answer will do.
const REQUEST: &[u8] = b"OPTIONS * HTTP/1.1\r\nHost: localhost\r\nUser-Agent: mesh\r\nConnection: close\r\n\r\n";

/// A port of a task.
pub(super) struct Subject {
    pub(super) pid: u32,
    pub(super) address: SocketAddr,
    /// Whether it has answered a client there. A new release may have dropped the port.
    pub(super) has_served: bool,
    pub(super) speaks_http: bool,
}

impl Subject {
    /// None if the task is sound, or cannot be entered.
    pub(super) async fn examine(&self) -> Option<AilmentKind> {
        let listeners = self.listeners().await?;
        match self.backlog(&listeners) {
            None => (self.has_served || listeners.is_empty()).then_some(AilmentKind::Refuses),
            Some(0) if self.speaks_http => {
                timeout(EXAMINATION_TIMEOUT, self.ask()).await.is_err().then_some(AilmentKind::AnswersNothing)
            }
            Some(0) => None,
            Some(waiting) => {
                sleep(EXAMINATION_TIMEOUT).await;
                (self.backlog(&self.listeners().await?)? >= waiting).then_some(AilmentKind::AcceptsNothing)
            }
        }
    }

    async fn enter<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let namespace = PathBuf::from(format!("/proc/{}/ns/net", self.pid));
        spawn_blocking(move || netns::enter(&namespace, work)).await.ok()?.ok()
    }

    async fn listeners(&self) -> Option<Vec<Listening>> {
        Some(self.enter(sockets::listening_tcp).await?.into_iter().filter(|it| !it.address.is_loopback()).collect())
    }

    /// None if nothing listens.
    fn backlog(&self, listeners: &[Listening]) -> Option<u32> {
        listeners.iter().filter(|it| it.port == self.address.port()).map(|it| it.backlog).reduce(u32::saturating_add)
    }

    /// Ends with the first byte of the answer, or with the connection. That stays inside the task's namespace.
    async fn ask(&self) -> Option<usize> {
        let open = match self.address.ip() {
            IpAddr::V4(_) => TcpSocket::new_v4,
            IpAddr::V6(_) => TcpSocket::new_v6,
        };
        let mut stream = self.enter(open).await?.ok()?.connect(self.address).await.ok()?;
        stream.write_all(REQUEST).await.ok()?;
        stream.read(&mut [0; 4096]).await.ok()
    }
}
