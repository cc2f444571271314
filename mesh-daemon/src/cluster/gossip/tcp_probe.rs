//! Knocks at the place of a node that is missed, and stays at the door.
//!
//! A connection that the kernel there has taken is kept, and a byte sent on it now and then: it breaks at once
//! when the last process that has the listening socket ends, and soon when the machine does.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::detector::PortState;
use super::member::NodeKey;
use super::transport::Shared;

/// The kernel there has so long to take a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(110);
/// An attempt that failed is made once more after this time: a packet may be lost, and the socket changes hands
/// when a daemon is back.
const RETRY_DELAY: Duration = Duration::from_millis(30);
/// Attempts until nobody is at home.
const MAX_ATTEMPTS: u32 = 2;
/// Then it is tried again after this time: a link may have been down.
const REPROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Between two bytes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(100);
/// A byte that the kernel there has not acknowledged for so long breaks the connection.
const USER_TIMEOUT_MS: u32 = 500;

/// Knocks at one place.
pub(super) struct TcpProbe {
    pub(super) shared: Arc<Shared>,
    pub(super) node: NodeKey,
    pub(super) generation: u64,
    pub(super) at: SocketAddr,
}

impl TcpProbe {
    /// Knocks until the node is missed no longer.
    pub(super) async fn run(self) {
        let mut failed = 0;
        while self.is_missed() {
            match timeout(CONNECT_TIMEOUT, TcpStream::connect(self.at)).await {
                Ok(Ok(stream)) => {
                    failed = 0;
                    self.report(PortState::Held);
                    self.monitor(stream).await;
                    sleep(RETRY_DELAY).await;
                }
                Ok(Err(_)) | Err(_) if failed + 1 < MAX_ATTEMPTS => {
                    failed += 1;
                    sleep(RETRY_DELAY).await;
                }
                Ok(Err(_)) | Err(_) => {
                    failed = 0;
                    self.report(PortState::Empty);
                    sleep(REPROBE_INTERVAL).await;
                }
            }
        }
    }

    fn is_missed(&self) -> bool {
        self.shared.detector().is_missed(self.node, self.generation)
    }

    fn report(&self, port_state: PortState) {
        self.shared.detector().probed(self.node, self.generation, port_state);
        self.shared.wake();
    }

    /// Stays until the connection breaks, or the node is back.
    async fn monitor(&self, mut stream: TcpStream) {
        if setsockopt(&stream, sockopt::TcpUserTimeout, &USER_TIMEOUT_MS).is_err() {
            return;
        }
        let (mut reader, mut writer) = stream.split();
        // A daemon that runs takes this for a knock, and closes.
        if writer.write_all(&[0; 4]).await.is_err() {
            return;
        }
        loop {
            let moved = tokio::select! {
                // Nobody says anything here: it is the end, or an error.
                _ = reader.read_u8() => return,
                () = sleep(KEEPALIVE_INTERVAL) => writer.write_all(&[0]).await,
            };
            if moved.is_err() || !self.is_missed() {
                return;
            }
        }
    }
}
