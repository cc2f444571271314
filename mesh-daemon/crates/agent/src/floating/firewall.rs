//! Which published TCP ports the host's firewall closes. A node that closes a port which another has open would lose that port's clients,
//! so the other gets the floating addresses.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use mesh_model::assignment::Assignments;
use mesh_model::service::{Port, Protocol, PublishMode};
use tokio::sync::watch;

use super::Eligibility;
use super::host_ports::{answers_at_floating, host_ports, tasks_with_ports};

/// The time between two readings of the rules. Each starts several programs.
const READ_INTERVAL: Duration = Duration::from_secs(15);
/// A reading counts once the next one, after this time, agrees with it. A firewall that is reloaded has other rules for a moment.
const CONFIRM_DELAY: Duration = Duration::from_secs(2);
/// Gossip has room for so many bits. It is a prime, so that ports with round numbers seldom share one.
const MASK_BITS: u16 = 61;

/// Returns those of these TCP ports that the host's firewall closes to every client. Blocks.
pub(super) type ReadFirewall = fn(&[u16]) -> BTreeSet<u16>;

/// The ports that were in the last reading. Both sets are empty before the first.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Firewall {
    open: BTreeSet<u16>,
    closed: BTreeSet<u16>,
}

impl Firewall {
    /// The open ports as gossip has them. A closed port that shares its bit with an open one goes unnoticed.
    pub(super) fn mask(&self) -> u64 {
        self.open.iter().fold(0, |mask, port| mask | bit(*port))
    }

    /// The closed ports that a node with the mask `theirs` has open.
    pub(super) fn missed(&self, theirs: u64) -> impl Iterator<Item = u16> {
        let further = theirs & !self.mask();
        self.closed.iter().copied().filter(move |port| further & bit(*port) != 0)
    }

    /// Whether a node with the mask `theirs` has all of these open ports, and a closed one too.
    pub(super) fn is_exceeded_by(&self, theirs: u64) -> bool {
        self.mask() & !theirs == 0 && self.missed(theirs).next().is_some()
    }
}

const fn bit(port: u16) -> u64 {
    1 << (port % MASK_BITS)
}

/// The TCP ports that would answer at a floating address of this node.
pub(super) fn tcp_ports(assignments: &Assignments) -> BTreeSet<u16> {
    let answers = answers_at_floating(assignments);
    let mut ports = Vec::<&Port>::from_iter(tasks_with_ports(assignments).flat_map(host_ports));
    for service in assignments.services.values() {
        let ingress = service.endpoint.ports.iter().filter(|port| port.publish_mode == PublishMode::Ingress);
        ports.extend(ingress.filter(|port| answers(&service.labels, port)));
    }
    ports.retain(|port| port.protocol == Protocol::Tcp && port.published_port != 0);
    ports.iter().map(|port| port.published_port).collect()
}

/// Keeps `found` up to date. Without `read`, the firewall does not apply to published ports.
pub(super) async fn follow(
    read: Option<ReadFirewall>,
    mut eligibility: watch::Receiver<Option<Eligibility>>,
    found: watch::Sender<Firewall>,
) -> Infallible {
    let ports_of = |it: &Option<Eligibility>| it.as_ref().map(|it| it.tcp_ports.clone()).unwrap_or_default();
    let mut last = Firewall::default();
    loop {
        let ports = ports_of(&eligibility.borrow_and_update());
        let closed = closed_among(&ports, read).await;
        let reading = Firewall { open: &ports - &closed, closed };
        if reading != last {
            last = reading;
            tokio::time::sleep(CONFIRM_DELAY).await;
            continue;
        }
        found.send_replace(reading);
        let has_other_ports = async { eligibility.wait_for(|it| ports_of(it) != ports).await.is_ok() };
        tokio::select! {
            true = has_other_ports => {}
            () = tokio::time::sleep(READ_INTERVAL), if !ports.is_empty() => {}
            else => return std::future::pending().await,
        }
    }
}

async fn closed_among(ports: &BTreeSet<u16>, read: Option<ReadFirewall>) -> BTreeSet<u16> {
    let Some(read) = read.filter(|_| !ports.is_empty()) else { return BTreeSet::new() };
    let ports = Vec::from_iter(ports.iter().copied());
    tokio::task::spawn_blocking(move || read(&ports)).await.unwrap_or_default()
}

#[test]
fn only_a_node_with_all_open_ports_and_a_closed_one_is_better() {
    let firewall = |open: &[u16], closed: &[u16]| Firewall {
        open: open.iter().copied().collect(),
        closed: closed.iter().copied().collect(),
    };
    for (case, own, theirs, expected) in [
        ("it has the site too", firewall(&[80], &[443, 5432]), firewall(&[80, 443], &[5432]), true),
        ("both close the database", firewall(&[443], &[5432]), firewall(&[443], &[5432]), false),
        ("each has another port", firewall(&[443], &[9090]), firewall(&[9090], &[443]), false),
        ("it has yet to read its rules", firewall(&[], &[443]), Firewall::default(), false),
        ("it has read a new port first", firewall(&[80], &[]), firewall(&[80, 443], &[]), false),
        ("two ports share a bit", firewall(&[80], &[80 + MASK_BITS]), firewall(&[80], &[80 + MASK_BITS]), false),
    ] {
        assert_eq!(own.is_exceeded_by(theirs.mask()), expected, "{case}");
        assert!(!theirs.is_exceeded_by(own.mask()), "{case}");
    }
}
