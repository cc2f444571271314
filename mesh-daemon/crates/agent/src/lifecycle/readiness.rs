//! When a started task gets clients: once it listens as the tasks that serve beside it do, and on the targets of its published ports.
//!
//! Each wait ends by itself, since a release may drop a port. If no other task serves, nothing is expected of it: clients have nowhere else
//! to go, and the members of a cluster that starts as a whole may need each other before they listen.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use mesh_datapath::sleep::WAKE_TIMEOUT;
use mesh_datapath::sockets;
use mesh_model::assignment::Assignments;
use mesh_model::autoscale::Metric;
use mesh_model::https;
use mesh_model::inspection::FIRST_EPHEMERAL_PORT;
use mesh_model::service::Protocol;
use mesh_model::task::{MAX_LISTENERS, Task};
use mesh_runtime::netns;

use crate::session::load;

/// Maximum wait for a port that may never open.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum wait for one that the other tasks have open.
pub(crate) const KNOWN_PORT_TIMEOUT: Duration = Duration::from_secs(90);

/// What a task listens on, apart from its loopback addresses.
#[derive(Debug, Default)]
pub(crate) struct Listeners {
    pub(crate) tcp: BTreeSet<u16>,
    has_udp: bool,
}

/// What a task is to listen on.
#[derive(Debug, Default)]
pub(crate) struct Expected {
    /// The ports that all serving tasks of its service have open.
    known: BTreeSet<u16>,
    /// The TCP target ports of its service's published ports, and those of its sites.
    targets: BTreeSet<u16>,
    /// The ports of its sites, whose requests wait in the proxy meanwhile.
    of_sites: BTreeSet<u16>,
    /// Maximum wait for any listener at all. Autoscaling starts tasks while clients connect, also to a VIP, which names no port.
    any_within: Duration,
}

/// Why a task is not ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Missing {
    KnownPort(u16),
    Listener,
}

/// The pause between two looks at the listeners of a task of this age.
pub(crate) fn poll_interval(age: Duration) -> Duration {
    (age / 8).clamp(Duration::from_millis(5), Duration::from_millis(250))
}

impl Listeners {
    /// The listeners in the network namespace of a process; none if it has exited.
    pub(crate) async fn of(pid: u32, list: fn() -> Vec<sockets::Listening>) -> Self {
        let list = move || netns::enter(Path::new(&format!("/proc/{pid}/ns/net")), list);
        let all = tokio::task::spawn_blocking(list).await.ok().and_then(Result::ok).unwrap_or_default();
        let outward = all.iter().filter(|socket| !socket.address.is_loopback());
        let (tcp, udp): (Vec<_>, Vec<_>) = outward.partition(|socket| socket.table.starts_with("tcp"));
        Self {
            tcp: tcp.iter().map(|socket| socket.port).collect(),
            has_udp: udp.iter().any(|socket| socket.port < FIRST_EPHEMERAL_PORT),
        }
    }

    pub(crate) fn any(&self) -> bool {
        self.has_udp || !self.tcp.is_empty()
    }

    /// The ports to report.
    pub(crate) fn lowest(&self) -> Vec<u16> {
        self.tcp.iter().copied().take(MAX_LISTENERS).collect()
    }
}

impl Expected {
    pub(crate) fn of(task: &Task, assignments: &Assignments) -> Self {
        let service = task.service_id.and_then(|service| assignments.services.get(&service));
        let ports = service.into_iter().flat_map(|service| &service.endpoint.ports);
        let sites = service.into_iter().flat_map(|service| https::sites(&service.labels));
        let of_sites = BTreeSet::from_iter(sites.map(|site| site.port));
        let of_ports = ports.filter(|port| port.protocol == Protocol::Tcp).map(|port| port.target_port);
        let targets = BTreeSet::from_iter(of_ports.chain(of_sites.iter().copied()));
        let any_within = match load::policy(task, assignments) {
            None => Duration::ZERO,
            Some(policy) if policy.needs(Metric::Connections) || !targets.is_empty() => WAKE_TIMEOUT,
            // The task may be a worker without any listener.
            Some(_) => LISTEN_TIMEOUT,
        };
        let others = assignments.serving_beside(task).filter(|_| task.job_iteration.is_none());
        let known =
            others.map(|other| BTreeSet::from_iter(other.listeners.iter().copied())).reduce(|all, next| &all & &next);
        Self { known: known.unwrap_or_default(), targets, of_sites, any_within }
    }

    /// The table of UDP sockets is slow to read.
    pub(crate) fn lister(&self) -> fn() -> Vec<sockets::Listening> {
        if self.any_within.is_zero() { sockets::listening_tcp } else { sockets::listening }
    }

    pub(crate) fn missing(&self, open: &Listeners, waited: Duration) -> Option<Missing> {
        let has_targets = self.targets.is_subset(&open.tcp);
        // The release has moved its published ports, and answers there.
        let has_moved = has_targets && !self.targets.is_empty() && self.targets.is_disjoint(&self.known);
        // The kernel may have chosen a high port, and then chooses another in each task.
        let is_open = |port: &&u16| match **port {
            FIRST_EPHEMERAL_PORT.. => open.tcp.last() >= Some(&FIRST_EPHEMERAL_PORT),
            port => open.tcp.contains(&port),
        };
        let known = self.known.iter().find(|port| !is_open(port)).filter(|_| !has_moved && waited < KNOWN_PORT_TIMEOUT);
        let is_early = !has_targets && waited < LISTEN_TIMEOUT
            || !open.any() && waited < self.any_within
            || !self.of_sites.is_subset(&open.tcp) && waited < WAKE_TIMEOUT;
        known.map(|port| Missing::KnownPort(*port)).or(is_early.then_some(Missing::Listener))
    }
}

#[test]
fn a_task_is_ready_once_it_listens_as_the_others_do_or_has_had_its_time() {
    let cases: [(&str, [&[u16]; 3], u64); 9] = [
        ("a worker", [&[], &[], &[]], 0),
        ("a first task", [&[], &[80], &[]], 5),
        ("a slow starter", [&[9000], &[], &[]], 90),
        ("its metrics come first", [&[80, 9100], &[9100], &[9100]], 90),
        ("all is open", [&[80, 9100], &[80], &[80, 443, 9100]], 0),
        ("a target that no task opens", [&[80], &[80, 81], &[80]], 5),
        ("the target has moved", [&[80], &[8080], &[8080]], 0),
        ("gRPC's usual port", [&[50_051], &[], &[]], 90),
        ("a port of the kernel's choice", [&[41_234], &[], &[39_001]], 0),
    ];
    for (what, ports, seconds) in cases {
        let [known, targets, tcp] = ports.map(|ports| BTreeSet::from_iter(ports.iter().copied()));
        let (expected, open) = (Expected { known, targets, ..Expected::default() }, Listeners { tcp, has_udp: false });
        assert_eq!(
            (0..).find(|at| expected.missing(&open, Duration::from_secs(*at)).is_none()),
            Some(seconds),
            "{what}"
        );
    }
}
