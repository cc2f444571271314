//! Whether the tasks of a service listen where their clients connect, for `doctor` and `explain`.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use mesh_base::access_rule::CONTAINER_PREFIX;
use mesh_base::finding::{Finding, Level};
use mesh_model::ailment::Sickness;
use mesh_model::id::NetworkId;
use mesh_model::service::{Port, Protocol, PublishMode};
use mesh_model::task::Task;

use super::service_findings::{CHECK, Examined, MAX_LISTED, listed};

type Sockets = BTreeSet<(Protocol, SocketAddr)>;

/// How clients come to a task.
#[derive(Clone)]
pub(super) enum Entrance {
    /// Clients come to this port of the task's addresses in a network; of any, if the two ends share none.
    Direct(Option<NetworkId>, Protocol, u16),
    /// Clients come to this address in the task's network namespace: a loopback address, or that of its node.
    At(IpAddr, Protocol, u16),
    /// Clients come by a published port. A packet keeps its family on the way.
    Published { port: Port, is_ipv6: bool },
}

/// What is wrong with the sockets of one task.
struct Fault {
    level: Level,
    /// The text of the finding before the task's name.
    before: String,
    /// The text of the finding after the task's name.
    after: String,
    fix: String,
}

impl Examined<'_> {
    /// The tasks that get connections, and whose sockets are known.
    pub(super) fn inspected(&self) -> impl Iterator<Item = (&Arc<Task>, &Sockets)> {
        self.serving().filter_map(|task| Some((task, self.inspections.get(&task.id)?.listeners.as_ref()?)))
    }

    /// A service need not listen on each target port, so it is broken only if it listens on none.
    pub(super) fn target_ports(&self) -> Option<Finding> {
        let published = self.service.endpoint.iter().flat_map(|endpoint| &endpoint.ports).take(MAX_LISTED);
        let is_ipv6 =
            self.view.nodes().iter().flat_map(|node| node.vteps.iter().chain(&node.addresses)).all(IpAddr::is_ipv6);
        let all =
            Vec::from_iter(published.map(|port| self.listener(&Entrance::Published { port: port.clone(), is_ipv6 })));
        let level = if all.iter().any(Option::is_none) { Level::Warning } else { Level::Broken };
        all.into_iter().flatten().next().map(|finding| Finding { level: finding.level.min(level), ..finding })
    }

    /// The tasks that their nodes have found sick. The service is broken if one of them still gets clients.
    pub(super) fn sick_tasks(&self) -> Option<Finding> {
        let sick =
            Vec::from_iter(self.serving().filter_map(|task| Some((task, task.status.container.as_ref()?.sickness?))));
        let level = if sick.iter().all(|(_, sickness)| sickness.is_ejected) { Level::Warning } else { Level::Broken };
        let lines = sick.iter().map(|(task, Sickness { ailment, is_ejected })| match is_ejected {
            true => format!("{} gets no new clients, because it {ailment}", self.label(task)),
            false => format!(
                "{} {ailment}, and keeps its clients, because most of the service is in trouble",
                self.label(task)
            ),
        });
        let found = Vec::from_iter(lines.take(MAX_LISTED)).join("; ");
        let fix = format!(
            "see `meshctl service logs {}`; it gets its clients back once it works, and with a health check it is replaced",
            self.name()
        );
        (!found.is_empty()).then(|| Finding { level, ..Finding::warning(CHECK, found, fix) })
    }

    /// A task that does not take its connections, at one port or at any.
    pub(super) fn backlog(&self, entrance: Option<&Entrance>) -> Option<Finding> {
        self.inspected().find_map(|(task, _)| {
            let is_asked =
                |port| entrance.is_none_or(|entrance| self.target(task, entrance) == Some((Protocol::Tcp, port)));
            let (port, count) = self.inspections.get(&task.id)?.backlogs.iter().find(|(port, _)| is_asked(**port))?;
            let found = format!(
                "{} hangs or is overloaded: {count} connections wait to be accepted at {port}/tcp",
                self.label(task)
            );
            Some(Finding::warning(CHECK, found, "see its logs; with a health check, one that hangs is replaced"))
        })
    }

    /// The first task that turns clients away. It is broken only if all do.
    pub(super) fn listener(&self, entrance: &Entrance) -> Option<Finding> {
        let faults = self.inspected().filter_map(|(task, sockets)| Some((task, self.fault(task, sockets, entrance)?)));
        let faults = Vec::from_iter(faults);
        let count = faults.len();
        let (task, Fault { level, before, after, fix }) = faults.into_iter().next()?;
        let more = if count > 1 { format!(" and {} more", count - 1) } else { String::new() };
        let level = if count < self.inspected().count() { Level::Warning } else { level };
        Some(Finding { level, ..Finding::warning(CHECK, format!("{before}{}{more}{after}", self.label(task)), fix) })
    }

    /// The port in a task. One that an update has not replaced keeps its target. None if that task lacks the published port.
    pub(super) fn target(&self, task: &Task, entrance: &Entrance) -> Option<(Protocol, u16)> {
        let port = match entrance {
            Entrance::Direct(_, protocol, number) | Entrance::At(_, protocol, number) => {
                return Some((*protocol, *number));
            }
            Entrance::Published { port, .. } => port,
        };
        let key = (port.protocol, port.published_port);
        let target = match port.publish_mode {
            PublishMode::Ingress => {
                let mut former = self.service.endpoint.iter().flat_map(|endpoint| &endpoint.former_targets);
                let own = former.find(|former| {
                    former.spec_version == task.spec_version && (former.protocol, former.published_port) == key
                });
                own.map_or(port.target_port, |former| former.target_port)
            }
            PublishMode::Host => {
                let own = task.endpoint.iter().flat_map(|endpoint| &endpoint.ports).chain(&task.status.ports);
                let own = own.filter(|published| (published.protocol, published.published_port) == key);
                own.min_by_key(|published| published.target_port != port.target_port)?.target_port
            }
        };
        Some((port.protocol, target))
    }

    fn fault(&self, task: &Task, sockets: &Sockets, entrance: &Entrance) -> Option<Fault> {
        let (protocol, number) = self.target(task, entrance)?;
        let bound = sockets.iter().filter(|(kind, at)| (*kind, at.port()) == (protocol, number));
        let bound = Vec::from_iter(bound.map(|(_, at)| at.ip()));
        let port = format!("{number}/{}", protocol.as_str());
        if bound.is_empty() {
            return Some(self.absent((protocol, number), sockets, entrance));
        }
        let only_at = |level, clients: &str, is_ipv6| {
            let after = format!(" listens on {port} only at {}{clients}", listed(bound.iter().map(IpAddr::to_string)));
            let fix = format!("make the program listen on {}", if is_ipv6 { "[::] too" } else { "0.0.0.0" });
            Some(Fault { level, before: String::new(), after, fix })
        };
        let takes =
            |own: &IpAddr| bound.iter().any(|at| at == own || at.is_unspecified() && at.is_ipv6() == own.is_ipv6());
        match entrance {
            Entrance::At(address, ..) if takes(address) => None,
            Entrance::At(address, ..) if address.is_loopback() => {
                only_at(Level::Broken, "", false).filter(|_| !takes(&Ipv6Addr::LOCALHOST.into()))
            }
            _ if bound.iter().all(IpAddr::is_loopback) => only_at(Level::Broken, "", false),
            Entrance::At(address, ..) => only_at(Level::Broken, "", address.is_ipv6()),
            Entrance::Direct(network, ..) => {
                let attached = task.networks.iter().find(|attachment| Some(attachment.network_id) == *network)?;
                let (taken, missed): (Vec<_>, Vec<_>) =
                    attached.addresses.iter().map(|cidr| cidr.address).partition(takes);
                let missed = missed.first()?;
                let level = if taken.is_empty() { Level::Broken } else { Level::Warning };
                only_at(level, &format!(", and clients also get {missed}"), missed.is_ipv6())
            }
            Entrance::Published { is_ipv6, .. } => {
                let of_family = || bound.iter().filter(|at| at.is_ipv6() == *is_ipv6 && !at.is_loopback());
                if of_family().next().is_none() {
                    return only_at(
                        Level::Broken,
                        if *is_ipv6 { ", and refuses IPv6 clients" } else { ", and refuses IPv4 clients" },
                        *is_ipv6,
                    );
                }
                // Only its node knows to which address of a task a published port leads.
                let is_limited = !of_family().any(IpAddr::is_unspecified);
                only_at(Level::Warning, ", and clients may get another address", *is_ipv6).filter(|_| is_limited)
            }
        }
    }

    fn absent(&self, (protocol, number): (Protocol, u16), sockets: &Sockets, entrance: &Entrance) -> Fault {
        let published = || self.service.endpoint.iter().flat_map(|endpoint| &endpoint.ports);
        let is_target = |(_, at): &(Protocol, SocketAddr)| published().any(|port| port.target_port == at.port());
        let is_other_protocol = sockets.iter().any(|(_, at)| at.port() == number);
        let (after, mut fix) = if sockets.is_empty() {
            let fix = match self.name().strip_prefix(CONTAINER_PREFIX) {
                Some(name) => format!("see `meshctl logs {name}` on its node"),
                None => format!("see `meshctl service logs {}`", self.name()),
            };
            (", nor on any port".to_owned(), fix)
        } else {
            let fix = match entrance {
                Entrance::Published { .. } if is_other_protocol => {
                    "publish the port with that protocol, as in 53:53/udp"
                }
                _ if is_other_protocol => "use that protocol",
                Entrance::Direct(..) | Entrance::At(..) => "use that port",
                Entrance::Published { .. } if sockets.iter().all(is_target) => {
                    "if clients need that port, make the program listen on it"
                }
                Entrance::Published { .. } => "make that the target of the published port",
            };
            (format!("; it listens on {}", ports(sockets)), fix.to_owned())
        };
        if matches!(entrance, Entrance::At(address, ..) if address.is_loopback()) {
            "localhost is the task itself: for another service, use its name".clone_into(&mut fix);
        }
        Fault {
            level: Level::Broken,
            before: format!("nothing listens on {number}/{} in ", protocol.as_str()),
            after,
            fix,
        }
    }
}

/// Lists the sockets, as in `8000/tcp, 127.0.0.1:9000/tcp`.
pub(super) fn ports(sockets: &Sockets) -> String {
    let text = |(protocol, at): &(Protocol, SocketAddr)| {
        let at = if at.ip().is_loopback() { at.to_string() } else { at.port().to_string() };
        format!("{at}/{}", protocol.as_str())
    };
    listed(sockets.iter().map(text))
}
