//! A datagram from the target of a published UDP port leaves from that port.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use harness::Netns;
use harness::nodes::Nodes;

use super::{IMAGE, agree, swarm, turn};

/// No program of the image listens there.
const TARGET: u16 = 27_015;

fn bind(space: &Netns, port: u16) -> UdpSocket {
    let socket = space.enter(|| UdpSocket::bind(("::", port))).unwrap().unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    socket
}

/// Returns the source that the receiver sees.
#[track_caller]
fn send(from: &UdpSocket, to: SocketAddr, receiver: &UdpSocket) -> SocketAddr {
    from.send_to(b"hello", to).unwrap();
    receiver.recv_from(&mut [0; 16]).unwrap().1
}

/// The sockets of the service's tasks.
fn start(nodes: &Nodes, options: &str, replicas: usize) -> Vec<UdpSocket> {
    nodes.until("no task is left", |nodes| Ok(nodes.nodes[0].spaces()?.is_empty())).unwrap();
    let line = format!("service create -d -q --name game --replicas {replicas} --network net {options} {IMAGE}");
    nodes.docker(0, &Vec::from_iter(line.split(' '))).unwrap();
    nodes.until_running(0, "game", replicas).unwrap();
    agree(nodes, 0);
    nodes.nodes[0].spaces().unwrap().iter().map(|space| bind(&Netns::at(space), TARGET)).collect()
}

#[test]
fn a_server_that_speaks_first_is_seen_at_its_published_port_and_gets_the_replies() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let outside = &nodes.bed.clients[0];
    nodes.docker(0, &["network", "create", "-d", "overlay", "--ipv6", "net"]).unwrap();
    let address = |socket: &UdpSocket, ip: IpAddr| SocketAddr::new(ip, socket.local_addr().unwrap().port());
    let ips: [IpAddr; 2] = [outside.ip4.to_ipv6_mapped().into(), outside.ip6.into()];

    // The second is in the range of egress ports.
    for published in [TARGET, 51_820] {
        let server =
            start(&nodes, &format!("-p mode=host,published={published},target={TARGET},protocol=udp"), 1).remove(0);
        for ip in ips {
            let [directory, player] = [0; 2].map(|port| bind(&outside.ns, port));
            let listed = send(&server, address(&directory, ip), &directory);
            assert_eq!(listed.port(), published, "{ip}");
            assert_eq!(send(&directory, listed, &server), address(&directory, ip));
            assert_eq!(send(&server, send(&player, listed, &server), &player), listed);
        }
        drop(server);
        nodes.docker(0, &["service", "rm", "game"]).unwrap();
    }

    // Replies return to the replica that has asked, also from a peer that the port does not admit.
    let options = format!("-p 5060:{TARGET}/udp --label mesh.port.5060.allow=203.0.113.7");
    let (replicas, peers) = (start(&nodes, &options, 2), [0; 2].map(|port| bind(&outside.ns, port)));
    for (asker, peer, is_first) in [(0, 0, true), (1, 1, true), (1, 0, false), (0, 0, true)] {
        let seen = send(&replicas[asker], address(&peers[peer], ips[0]), &peers[peer]);
        assert_eq!(seen.port() == 5060, is_first, "{asker} to {peer}: {seen}");
        for _ in 0..12 {
            send(&peers[peer], seen, &replicas[asker]);
        }
    }
}

#[test]
fn the_peer_of_a_server_that_has_spoken_first_reaches_its_successor() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let outside = &nodes.bed.clients[0];
    nodes.docker(0, &["network", "create", "-d", "overlay", "net"]).unwrap();
    for mode in ["host", "ingress"] {
        let (options, peer) =
            (format!("-p mode={mode},published=5060,target={TARGET},protocol=udp"), bind(&outside.ns, 0));
        let address = SocketAddr::new(outside.ip4.to_ipv6_mapped().into(), peer.local_addr().unwrap().port());
        let first = start(&nodes, &options, 1).remove(0);
        let listed = send(&first, address, &peer);
        send(&peer, listed, &first);
        drop(first);
        nodes.docker(0, &["service", "rm", "game"]).unwrap();
        let successor = start(&nodes, &options, 1).remove(0);
        assert_eq!(send(&peer, listed, &successor), address, "{mode}");
        drop(successor);
        nodes.docker(0, &["service", "rm", "game"]).unwrap();
    }
}
