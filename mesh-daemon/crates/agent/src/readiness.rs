//! Readiness check: waits until a task listens on the target ports of its service.
//!
//! Without a health check a task would be running as soon as its process is, and early clients would be refused. So it
//! counts as started once it listens, or after a timeout, since a task need not listen on every target port.

use std::path::Path;
use std::time::Duration;

use mesh_datapath::sleep::WAKE_TIMEOUT;
use mesh_datapath::sockets::{self, Listening};
use mesh_model::assignment::Assignments;
use mesh_model::autoscale::Metric;
use mesh_model::inspection::FIRST_EPHEMERAL_PORT;
use mesh_model::service::Protocol;
use mesh_model::task::Task;
use mesh_runtime::netns;
use tokio::time::{Instant, sleep};

use super::load;

/// Maximum wait for the listeners.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(5);
/// Initial and maximum poll interval.
const POLL_INTERVAL: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(100));

/// What a task is to listen on.
pub(super) struct Expected {
    /// The TCP target ports of its service's published ports.
    ports: Vec<u16>,
    /// Maximum wait for any listener at all. Autoscaling starts tasks while clients connect, also to a VIP, which names no port.
    any_within: Duration,
}

impl Expected {
    pub(super) fn of(task: &Task, assignments: &Assignments) -> Self {
        let service = task.service_id.and_then(|service| assignments.services.get(&service));
        let ports = service.into_iter().flat_map(|service| &service.endpoint.ports);
        let led = ports.filter(|port| port.protocol == Protocol::Tcp);
        let ports: Vec<_> = led.map(|port| port.target_port).collect();
        let any_within = match load::policy(task, assignments) {
            None => Duration::ZERO,
            Some(policy) if policy.needs(Metric::Connections) || !ports.is_empty() => WAKE_TIMEOUT,
            // It may be a worker without any listener.
            Some(_) => LISTEN_TIMEOUT,
        };
        Self { ports, any_within }
    }

    /// Waits until the network namespace of this process has these listeners.
    pub(super) async fn until_listening(&self, pid: u32) {
        let (begun, mut wait) = (Instant::now(), POLL_INTERVAL.0);
        let list = if self.any_within.is_zero() { sockets::listening_tcp } else { sockets::listening };
        while !self.is_met(&[], begun.elapsed()) {
            let list = move || netns::enter(Path::new(&format!("/proc/{pid}/ns/net")), list);
            // A process that has exited has none.
            let mut sockets = tokio::task::spawn_blocking(list).await.ok().and_then(Result::ok).unwrap_or_default();
            sockets.retain(|socket| !socket.address.is_loopback());
            if self.is_met(&sockets, begun.elapsed()) {
                return;
            }
            sleep(wait).await;
            wait = (wait * 2).min(POLL_INTERVAL.1);
        }
    }

    fn is_met(&self, sockets: &[Listening], waited: Duration) -> bool {
        let is_tcp = |socket: &Listening| socket.table.starts_with("tcp");
        let has_all = self.ports.iter().all(|port| sockets.iter().any(|it| is_tcp(it) && it.port == *port));
        let has_any = sockets.iter().any(|it| is_tcp(it) || it.port < FIRST_EPHEMERAL_PORT);
        (has_all || waited >= LISTEN_TIMEOUT) && (has_any || waited >= self.any_within)
    }
}
