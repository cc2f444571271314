//! Readiness check: waits until a task listens on the target ports of its service.
//!
//! Without a health check a task would be running as soon as its process is, and early clients would be refused. So it
//! counts as started once it listens, or after a timeout, since a task need not listen on every target port.

use std::path::Path;
use std::time::Duration;

use mesh_datapath::sockets;
use mesh_model::assignment::{AssignedTask, Assignments};
use mesh_model::service::{Protocol, PublishMode};
use mesh_runtime::netns;
use tokio::time::{Instant, sleep};

/// Maximum wait for the listeners.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(5);
/// Initial and maximum poll interval.
const POLL_INTERVAL: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(100));

/// The TCP target ports of the service's ingress ports.
pub(super) fn targets(assigned: &AssignedTask, assignments: &Assignments) -> Vec<u16> {
    let service = assigned.task.service_id.and_then(|service| assignments.services.get(&service));
    let ports = service.into_iter().flat_map(|service| &service.endpoint.ports);
    let led = ports.filter(|port| port.protocol == Protocol::Tcp && port.publish_mode == PublishMode::Ingress);
    led.map(|port| port.target_port).collect()
}

/// Waits until the network namespace of this process has a listener on each of these ports.
pub(super) async fn until_listening(pid: u32, ports: &[u16]) {
    let (deadline, mut wait) = (Instant::now() + LISTEN_TIMEOUT, POLL_INTERVAL.0);
    while !ports.is_empty() && Instant::now() < deadline {
        let list = move || netns::enter(Path::new(&format!("/proc/{pid}/ns/net")), sockets::listening_tcp);
        // A process that has exited has none.
        let sockets = tokio::task::spawn_blocking(list).await.ok().and_then(Result::ok).unwrap_or_default();
        if ports.iter().all(|port| sockets.iter().any(|socket| socket.port == *port && !socket.address.is_loopback())) {
            return;
        }
        sleep(wait).await;
        wait = (wait * 2).min(POLL_INTERVAL.1);
    }
}
