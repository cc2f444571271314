//! Detects host processes shadowed by a published port: the data path sees a packet before any socket does.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use mesh_base::cidr::Cidr;

use super::endpoint::PublishMode;
pub use super::node::Listener;
use super::node::{Node, NodeState};
use super::service::{Protocol, ServiceSpec, port_label};

/// Maximum number of warnings per response.
const MAX_WARNINGS: usize = 10;

/// The first program that listens on a port, and how many further nodes have one.
pub struct FirstListener<'a> {
    /// Its name.
    pub program: &'a str,
    node: &'a str,
    more: usize,
}

impl fmt::Display for FirstListener<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} on node {}", self.program, self.node)?;
        if self.more == 0 { Ok(()) } else { write!(f, " and on {} more", self.more) }
    }
}

/// The listeners of the nodes that are not down.
pub struct Listeners<'a>(BTreeMap<(Protocol, u16), Vec<(&'a Node, &'a Listener)>>);

impl<'a> Listeners<'a> {
    /// Those of these nodes.
    pub fn of(nodes: impl Iterator<Item = &'a Node>) -> Self {
        let mut all = BTreeMap::<_, Vec<_>>::new();
        for node in nodes.filter(|node| node.status.state != NodeState::Down) {
            for listener in node.description.iter().flat_map(|it| &it.listeners) {
                all.entry((listener.protocol, listener.port)).or_default().push((node, listener));
            }
        }
        Self(all)
    }

    /// Their ports.
    pub fn ports(&self) -> impl Iterator<Item = (Protocol, u16)> {
        self.0.keys().copied()
    }

    /// The ingress ports of a service that take the clients of a program, each with the first of those.
    pub fn shadowed_by(&self, service: &ServiceSpec) -> impl Iterator<Item = ((Protocol, u16), FirstListener<'a>)> {
        let ports = service.endpoint.ports.iter().filter(|port| port.publish_mode == PublishMode::Ingress);
        ports.map(|port| (port.protocol, port.published_port)).filter_map(|port @ (_, number)| {
            let listeners = self.0.get(&port)?.iter();
            let bind = service.annotations.labels.get(&port_label(number, "bind"));
            let mut shadowed =
                listeners.filter(|(node, it)| bind.is_none_or(|bind| overlaps(bind, it, &node.addresses)));
            let (node, first) = shadowed.next()?;
            Some((port, FirstListener { program: &first.program, node: node.name(), more: shadowed.count() }))
        })
    }
}

/// Whether a `bind` label names a place at which a program listens. A floating address is none of the node's `own`.
fn overlaps(bind: &str, listener: &Listener, own: &[IpAddr]) -> bool {
    let is_everywhere = listener.addresses.is_empty();
    let addresses = if is_everywhere { own } else { &listener.addresses };
    bind.split(',').map(str::trim).any(|place| match (place.parse::<IpAddr>(), Cidr::or_host(place)) {
        (Ok(any), _) if any.is_unspecified() => addresses.iter().any(|it| it.is_ipv4() == any.is_ipv4()),
        (_, Some(subnet)) => addresses.iter().any(|it| subnet.contains(*it)),
        (_, None) => is_everywhere || listener.interfaces.iter().any(|it| it == place),
    })
}

/// One warning per published port that shadows a host process.
pub fn shadowed<'a>(
    services: impl Iterator<Item = &'a ServiceSpec>,
    nodes: impl Iterator<Item = &'a Node>,
) -> Vec<String> {
    let listeners = Listeners::of(nodes);
    let lines = services.flat_map(|service| {
        listeners.shadowed_by(service).map(|((protocol, number), first)| {
            format!("port {number}/{} of service {} shadows {first}", protocol.as_str(), service.annotations.name)
        })
    });
    lines.take(MAX_WARNINGS).collect()
}

#[test]
fn a_bound_port_takes_clients_only_where_the_program_listens() {
    let own = [IpAddr::from([192, 0, 2, 2]), IpAddr::from([10, 0, 0, 2])];
    let on_eth0 = Listener { addresses: own[..1].to_vec(), interfaces: vec!["eth0".to_owned()], ..Listener::default() };
    for (bind, expected) in [
        ("eth0", [true, true]),
        ("wg0", [true, false]),
        ("wg0, 192.0.2.0/24", [true, true]),
        ("0.0.0.0", [true, true]),
        ("10.0.0.2", [true, false]),
        ("192.0.2.99", [false, false]),
        ("::", [false, false]),
    ] {
        assert_eq!([&Listener::default(), &on_eth0].map(|it| overlaps(bind, it, &own)), expected, "{bind}");
    }
}
