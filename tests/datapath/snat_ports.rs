//! Which SNAT port a flow gets, and who has it afterwards.

use std::collections::BTreeSet;

use harness::Packet;
use harness::packet::{tcp, udp};
use harness::prog_test_run::{Action, Hook, Node};
use mesh_common::flow::TICK_SHIFT;
use mesh_daemon::datapath::desired::PortRange;
use mesh_daemon::datapath::loader::hz;

use crate::fixtures::{BULK, CLIENT_MAC, ROUTER, Site, Topology, V4, at, from_task, link, mac, red, uplink_mac};

pub(crate) const PEER: &str = "198.51.100.7:443";
const HOSTS: [u8; 2] = [11, 12];

pub(crate) fn site(first: u16, last: u16) -> Site {
    let topology = Topology::new(V4, &HOSTS.map(|host| red(0, host)));
    Site::new(Topology { masquerade_ports: Some(PortRange { first, last }), ..topology }, 1)
}

/// A socket of a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Socket(pub(crate) usize, pub(crate) u16);

impl Socket {
    pub(crate) fn address(self) -> String {
        at(&V4.host(HOSTS[self.0]), self.1)
    }

    /// The port from which the packet leaves; None if it is rejected.
    pub(crate) fn sends(self, node: &Node, packet: Packet) -> Option<u16> {
        let frame = packet.macs(mac(HOSTS[self.0]), ROUTER).build();
        let (mut action, mut sent) = node.once(from_task(self.0), &frame).unwrap();
        if action == Action::Pass {
            (action, sent) = node.once(Hook::Egress(link(self.0)), &frame).unwrap();
        }
        (action == Action::Redirect && sent[26..30] == [192, 0, 2, 1]).then(|| u16::from_be_bytes([sent[34], sent[35]]))
    }

    fn datagram(self, node: &Node) -> Option<u16> {
        self.sends(node, udp(&*self.address(), PEER))
    }

    /// A SYN with Linux's options.
    pub(crate) fn connects(self, node: &Node, timestamp: u32) -> Option<u16> {
        let options = [&[2, 4, 5, 180, 4, 2, 8, 10][..], &timestamp.to_be_bytes(), &[0; 4]].concat();
        self.sends(node, tcp(&*self.address(), PEER).syn().tcp_options_raw(&options))
    }

    /// A whole connection.
    fn calls(self, node: &Node, timestamp: u32) -> u16 {
        let port = self.connects(node, timestamp).unwrap();
        assert!(is_delivered(node, port, |from, to| tcp(from, to).fin().ack(1)));
        assert_eq!(self.sends(node, tcp(&*self.address(), PEER).fin().ack(1)), Some(port));
        port
    }
}

/// The socket that gets a packet of the peer to a port, unless the host does.
pub(crate) fn delivered_to(node: &Node, port: u16, packet: fn(&str, &str) -> Packet) -> Option<Socket> {
    let frame = packet(PEER, &at("192.0.2.1", port)).macs(CLIENT_MAC, uplink_mac(0)).build();
    let (action, sent) = node.once(BULK, &frame).unwrap();
    let task = HOSTS.iter().position(|host| action == Action::Redirect && sent[33] == *host)?;
    Some(Socket(task, u16::from_be_bytes([sent[36], sent[37]])))
}

fn is_delivered(node: &Node, port: u16, packet: fn(&str, &str) -> Packet) -> bool {
    delivered_to(node, port, packet).is_some()
}

/// At least so many seconds pass.
pub(crate) fn wait(node: &Node, seconds: u32) {
    node.age_flows(((seconds * hz()) >> TICK_SHIFT) + 2).unwrap();
}

#[test]
fn a_wider_range_has_a_port_for_every_ephemeral_one() {
    let site = site(1024, 32_767);
    let connect = |port| Socket(0, port).connects(&site.nodes[0], 0).unwrap();
    assert_eq!(BTreeSet::from_iter((32_768..=60_999).map(connect)).len(), 28_232);
}

#[test]
fn a_closed_port_goes_to_a_syn_that_the_peer_will_accept_in_time_wait() {
    const HOUR: u32 = 3_600_000;
    let site = site(61_000, 61_001);
    let node = &site.nodes[0];
    for round in 0..8 {
        node.forget().unwrap();
        let early = Socket(0, 4000).calls(node, HOUR);
        // A free port comes before one that has just closed.
        let late = Socket(0, 5000 + round).calls(node, 3 * HOUR);
        assert_ne!(early, late);
        assert_eq!(Socket(1, 6000 + round).connects(node, 2 * HOUR), Some(early));
        // The last resort.
        assert_eq!(Socket(1, 7000).connects(node, 2 * HOUR), Some(late));
    }
}

#[test]
fn a_late_reset_does_not_close_the_next_connection_of_its_port() {
    let site = site(61_000, 61_000);
    let (node, first, next) = (&site.nodes[0], Socket(0, 4000), Socket(1, 4000));
    first.calls(node, 0);
    assert_eq!(next.connects(node, 0), Some(61_000));
    assert_eq!(first.sends(node, tcp(&*first.address(), PEER).rst()), None);
    assert!(is_delivered(node, 61_000, |from, to| tcp(from, to).syn().ack(1)));
    assert_eq!(first.connects(node, 0), None);
}

#[test]
fn a_task_takes_back_its_own_idle_udp_port_and_another_task_leaves_it_a_stream() {
    let site = site(61_000, 61_000);
    let node = &site.nodes[0];
    assert_eq!(Socket(0, 4000).datagram(node), Some(61_000));
    wait(node, 2);
    assert_eq!(Socket(0, 4001).datagram(node), Some(61_000));
    // The socket that has lost its port does not send from it, however often it tries.
    assert_eq!([(); 2].map(|()| Socket(0, 4000).datagram(node)), [None; 2]);
    assert!((0..8).all(|_| is_delivered(node, 61_000, |from, to| udp(from, to))));
    wait(node, 100);
    assert_eq!(Socket(1, 4000).datagram(node), None);
    wait(node, 20);
    assert_eq!(Socket(1, 4000).datagram(node), Some(61_000));
}

#[test]
fn a_shortage_of_udp_ports_falls_on_the_task_that_causes_it() {
    let site = site(61_000, 63_047);
    let node = &site.nodes[0];
    // It uses its source ports again and again, so none of its flows times out.
    let flood = || BTreeSet::from_iter((4000..7000).filter_map(|port| Socket(0, port).datagram(node))).len();
    assert!(flood() >= 1792, "all but the reserved ports");
    for sockets in [4000..4100, 4100..4200] {
        let ports = Vec::from_iter(sockets.map(|port| (Socket(1, port).datagram(node).unwrap(), Socket(1, port))));
        flood();
        // The shares are estimates, so a flood takes a port now and then.
        let kept = ports.iter().filter(|(port, socket)| delivered_to(node, *port, |a, b| udp(a, b)) == Some(*socket));
        assert!(kept.count() >= 90);
        wait(node, 2);
        flood();
    }
}

#[test]
fn a_third_syn_gets_another_port_because_time_wait_may_ignore_the_reset() {
    let site = site(49_152, 65_535);
    let node = &site.nodes[0];
    let has_moved = |socket: Socket| {
        let refused = socket.connects(node, 0).unwrap();
        assert!(is_delivered(node, refused, |from, to| tcp(from, to).ack(1)));
        assert_eq!(socket.sends(node, tcp(&*socket.address(), PEER).rst()), Some(refused));
        assert_eq!(socket.connects(node, 4), Some(refused));
        let third = socket.connects(node, 1004).unwrap();
        assert_eq!(socket.connects(node, 2004), Some(third));
        third != refused
    };
    // The other port is random.
    assert!(has_moved(Socket(0, 4000)) || has_moved(Socket(0, 4001)));
}

#[test]
fn a_connection_keeps_its_port_when_the_range_shrinks() {
    let mut site = site(50_000, 50_000);
    let socket = Socket(0, 4000);
    assert_eq!(socket.connects(&site.nodes[0], 0), Some(50_000));
    site.topology.masquerade_ports = Some(PortRange { first: 61_000, last: 61_000 });
    site.apply();
    let node = &site.nodes[0];
    wait(node, 0);
    assert!(is_delivered(node, 50_000, |from, to| tcp(from, to).syn().ack(1)));
    wait(node, 0);
    assert_eq!(socket.sends(node, tcp(&*socket.address(), PEER).ack(1)), Some(50_000));
    assert_eq!(Socket(0, 4001).connects(node, 0), Some(61_000));
}

#[test]
fn a_flow_that_has_ended_leaves_the_packets_of_its_port_to_the_host() {
    let site = site(61_000, 61_000);
    let node = &site.nodes[0];
    Socket(0, 4000).calls(node, 0);
    assert!(is_delivered(node, 61_000, |from, to| tcp(from, to).ack(2)));
    assert!(!is_delivered(node, 61_000, |from, to| tcp(from, to).syn().ack(1)));
    assert!(!is_delivered(node, 61_000, |from, to| tcp(from, to).ack(2)));
    Socket(0, 4000).datagram(node).unwrap();
    assert!(is_delivered(node, 61_000, |from, to| udp(from, to)));
    wait(node, 120);
    assert!(!is_delivered(node, 61_000, |from, to| udp(from, to)));
}

#[test]
fn datagrams_follow_the_range_when_it_moves() {
    let mut site = site(61_000, 61_000);
    assert_eq!(Socket(0, 4000).datagram(&site.nodes[0]), Some(61_000));
    site.topology.masquerade_ports = Some(PortRange { first: 62_000, last: 62_000 });
    site.apply();
    wait(&site.nodes[0], 0);
    assert_eq!(Socket(0, 4000).datagram(&site.nodes[0]), Some(62_000));
}
