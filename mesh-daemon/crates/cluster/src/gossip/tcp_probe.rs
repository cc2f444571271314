//! TCP probe of an unresponsive node's gossip port.
//!
//! An established connection is kept open with keepalive bytes. It breaks immediately when the last process that holds
//! the listening socket exits, and shortly after the machine dies.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::MAX_DIRECT_FANOUT;
use super::detector::PortState;
use super::member::NodeKey;
use super::shared::SharedDetector;

/// Timeout of one connection attempt on a LAN.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(110);
/// Delay before a retry: a packet may be lost, and the socket changes owner when the daemon returns.
const RETRY_DELAY: Duration = Duration::from_millis(30);
/// Failed attempts after which the port counts as closed.
const MAX_ATTEMPTS: u32 = 2;
/// A closed port is probed again at this interval, since a link may have been down.
const REPROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between keepalive bytes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(100);
/// `TCP_USER_TIMEOUT`: a byte that stays unacknowledged for this long breaks the connection.
const USER_TIMEOUT: Duration = Duration::from_millis(500);

/// The timeouts of a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProbeTiming {
    /// Of one attempt to connect.
    pub connect_timeout: Duration,
    user_timeout: Duration,
    /// Stretches the intervals, because every member probes a missing one.
    slowdown: u32,
}

impl ProbeTiming {
    pub(super) fn of(round_trip: Duration, members: usize) -> Self {
        Self {
            connect_timeout: CONNECT_TIMEOUT + 2 * round_trip,
            user_timeout: USER_TIMEOUT + 4 * round_trip,
            slowdown: u32::try_from(1 + members / MAX_DIRECT_FANOUT).unwrap_or(1),
        }
    }

    /// How long a member that SWIM declared dead stays suspect without a result.
    pub(super) fn verdict_timeout(&self) -> Duration {
        MAX_ATTEMPTS * self.connect_timeout + RETRY_DELAY
    }
}

/// The probe of one node.
pub(super) struct TcpProbe {
    pub(super) shared: Arc<SharedDetector>,
    pub(super) node: NodeKey,
    pub(super) generation: u64,
    pub(super) at: SocketAddr,
    pub(super) timing: ProbeTiming,
}

impl TcpProbe {
    /// Probes for as long as the detector needs results.
    pub(super) async fn run(self) {
        let mut failed = 0;
        while self.is_missed() {
            match timeout(self.timing.connect_timeout, TcpStream::connect(self.at)).await {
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
                last => {
                    failed = 0;
                    let is_refused = matches!(last, Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused);
                    self.report(if is_refused { PortState::Closed } else { PortState::Silent });
                    sleep(REPROBE_INTERVAL * self.timing.slowdown).await;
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

    /// Returns when the connection breaks or the node is back.
    async fn monitor(&self, mut stream: TcpStream) {
        let user_timeout_ms = u32::try_from(self.timing.user_timeout.as_millis()).unwrap_or(u32::MAX);
        if setsockopt(&stream, sockopt::TcpUserTimeout, &user_timeout_ms).is_err() {
            return;
        }
        let (mut reader, mut writer) = stream.split();
        // An empty message: a running daemon recognises the probe and closes.
        if writer.write_all(&[0; 4]).await.is_err() {
            return;
        }
        loop {
            let moved = tokio::select! {
                // The peer never sends data, so this is EOF or an error.
                _ = reader.read_u8() => return,
                () = sleep(KEEPALIVE_INTERVAL * self.timing.slowdown) => writer.write_all(&[0]).await,
            };
            if moved.is_err() || !self.is_missed() {
                return;
            }
        }
    }
}
