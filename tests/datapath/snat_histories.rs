//! Generated histories of tasks that share few SNAT ports to one peer, checked against a model of that peer.
//!
//! A port has one open connection, whose segments pass both ways. A new connection gets a port on which the peer accepts its SYN, if
//! there is one. Neither time nor a flood changes that.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use harness::packet::{tcp, udp};
use harness::prog_test_run::Node;
use mesh_common::addr::Addr;
use mesh_common::flow::{FlowKey, WAYS};
use mesh_common::header::proto;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use crate::fixtures::link;
use crate::snat_ports::{PEER, Socket, delivered_to, site, wait};

const PORTS: RangeInclusive<u16> = 61_000..=61_005;
/// Two of these waits are within TIME-WAIT, and three beyond it, at every `HZ`.
const WAIT_SECONDS: u32 = 22;

#[derive(Default)]
struct Peer {
    milliseconds: u32,
    open: BTreeMap<u16, Socket>,
    /// By port: the last timestamp, and when it was seen.
    time_wait: BTreeMap<u16, (u32, u32)>,
}

impl Peer {
    /// Linux offsets the clock by a hash of the socket's addresses.
    fn timestamp(&self, socket: Socket) -> u32 {
        let offset: u32 = StdRng::seed_from_u64((socket.0 as u64) << 16 | u64::from(socket.1)).random();
        offset.wrapping_add(self.milliseconds)
    }

    fn accepts(&self, port: u16, timestamp: u32) -> bool {
        let is_new = |&(last, at): &(u32, u32)| {
            self.milliseconds - at >= 60_000 || timestamp.wrapping_sub(last).cast_signed() >= 0
        };
        !self.open.contains_key(&port) && self.time_wait.get(&port).is_none_or(is_new)
    }

    fn connect(&mut self, node: &Node, socket: Socket) {
        let timestamp = self.timestamp(socket);
        let Some(port) = socket.connects(node, timestamp) else { return assert_eq!(self.open.len(), PORTS.len()) };
        assert!(!self.open.contains_key(&port), "{port} is open");
        if !self.accepts(port, timestamp) {
            assert_eq!(PORTS.into_iter().find(|port| self.accepts(*port, timestamp)), None, "is better than {port}");
            // A reset ends TIME-WAIT.
            assert_eq!(delivered_to(node, port, |from, to| tcp(from, to).ack(1)), Some(socket));
            assert_eq!(socket.sends(node, tcp(&*socket.address(), PEER).rst()), Some(port));
            assert_eq!(socket.connects(node, timestamp), Some(port));
        }
        assert_eq!(delivered_to(node, port, |from, to| tcp(from, to).syn().ack(1)), Some(socket));
        self.open.insert(port, socket);
        exchange(node, port, socket);
    }

    fn close(&mut self, node: &Node, port: u16, socket: Socket) {
        assert_eq!(delivered_to(node, port, |from, to| tcp(from, to).fin().ack(1)), Some(socket));
        assert_eq!(socket.sends(node, tcp(&*socket.address(), PEER).fin().ack(1)), Some(port));
        self.open.remove(&port);
        self.time_wait.insert(port, (self.timestamp(socket), self.milliseconds));
    }
}

fn exchange(node: &Node, port: u16, socket: Socket) {
    assert_eq!(socket.sends(node, tcp(&*socket.address(), PEER).ack(1)), Some(port));
    assert_eq!(delivered_to(node, port, |from, to| tcp(from, to).ack(1)), Some(socket));
}

/// Addresses whose datagram flows from `socket` fill the conntrack sets of all ports twice over.
fn flood_targets(node: &Node, socket: Socket, held: u8) -> Vec<String> {
    let set = |client, ifindex, peer_port: u16, port: u16, proto| {
        let (client_port, backend_port) = (peer_port.to_be_bytes(), port.to_be_bytes());
        FlowKey { client: Addr::v4(client), ifindex, client_port, backend_port, proto }.hash() % node.flow_sets()
    };
    let sets = Vec::from_iter(PORTS.map(|port| set([198, 51, 100, 7], 0, 443, port, held)));
    let addresses = (0x6440_0000_u32..).map(u32::to_be_bytes);
    let colliding = addresses.filter(|addr| sets.contains(&set(*addr, link(socket.0), 53, socket.1, proto::UDP)));
    colliding.take(2 * WAYS * sets.len()).map(|[a, b, c, d]| format!("{a}.{b}.{c}.{d}:53")).collect()
}

#[test]
fn a_connection_gets_a_port_that_the_peer_accepts_and_keeps_it() {
    let site = site(*PORTS.start(), *PORTS.end());
    let (node, flooder) = (&site.nodes[0], Socket(1, 9000));
    let targets = flood_targets(node, flooder, proto::TCP);
    for seed in 0..16 {
        println!("seed {seed}");
        let (rng, mut peer) = (&mut StdRng::seed_from_u64(seed), Peer::default());
        node.forget().unwrap();
        let flood_at = rng.random_range(20..80);
        for step in 0..120 {
            if step == flood_at {
                targets.iter().for_each(|to| assert!(flooder.sends(node, udp(&*flooder.address(), &**to)).is_some()));
            }
            let socket = Socket(rng.random_range(0..2), rng.random_range(4000..4020));
            match (rng.random_range(0..40), peer.open.iter().map(|(port, socket)| (*port, *socket)).choose(rng)) {
                (0, _) => {
                    wait(node, WAIT_SECONDS);
                    peer.milliseconds += WAIT_SECONDS * 1000;
                }
                (1..6, Some((port, socket))) => exchange(node, port, socket),
                (6..24, Some((port, socket))) => peer.close(node, port, socket),
                _ if peer.open.values().any(|open| *open == socket) => {}
                _ => peer.connect(node, socket),
            }
        }
    }
}

#[test]
fn an_answered_datagram_flow_outlasts_the_flood_of_another_task() {
    let site = site(*PORTS.start(), *PORTS.end());
    let (node, socket, flooder) = (&site.nodes[0], Socket(0, 4000), Socket(1, 9000));
    let port = socket.sends(node, udp(&*socket.address(), PEER)).unwrap();
    for _ in 0..2 {
        assert_eq!(delivered_to(node, port, |from, to| udp(from, to)), Some(socket));
        wait(node, 100);
        for to in flood_targets(node, flooder, proto::UDP) {
            assert!(flooder.sends(node, udp(&*flooder.address(), &*to)).is_some());
        }
    }
}
