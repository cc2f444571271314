//! Basic connectivity: two nodes, a task on each.

use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::time::Duration;

use harness::clients::{Ping, iperf3};
use harness::meshd::{State, TaskSpec, VNI};
use harness::{Capture, Plan, Transport, clients, describe, servers};
use socket2::{Domain, Socket, Type};

use super::mtu::{PORT, SERVICES};
use super::{TC, assert_no_drops, assert_pings, cluster};

fn two_tasks(underlay_v6: bool) -> State {
    let tasks = vec![TaskSpec::new("one", 0, 2), TaskSpec::new("two", 1, 3)];
    State { underlay_v6, tasks, ..State::default() }
}

/// Tasks on two nodes reach each other by ping, TCP and UDP; the wire carries VXLAN and nothing of
/// the tasks' own.
#[track_caller]
fn check(underlay_v6: bool, arguments: &[&str]) {
    let cluster = cluster(&Plan::default(), two_tasks(underlay_v6), arguments);
    let (one, two) = (&cluster.tasks[0].ns, &cluster.tasks[1].ns);
    let mut wire = Capture::start(&cluster.bed.wire, &cluster.bed.nodes[1].port, "").unwrap();
    let _whoami = servers::whoami(two, "two", 7000).unwrap();
    let _iperf3 = servers::iperf3(two, 5201).unwrap();
    let [own4, own6] = cluster.state.tasks[0].addresses();
    for (own, address) in [own4, own6].into_iter().zip(cluster.state.tasks[1].addresses()) {
        assert_pings(one, address, &Ping { count: 20, ..Ping::default() });
        // Fragments: forwarding between tasks looks at link-layer addresses only.
        assert_pings(one, address, &Ping { size: 4000, ..Ping::default() });
        for transport in [Transport::Tcp, Transport::Udp] {
            let seen = clients::ask(one, transport, address, 7000).unwrap();
            assert_eq!((seen.name.as_str(), seen.peer.ip(), Some(seen.peer)), ("two", own, seen.sent_from));
        }
        let measured = iperf3(one, address, 5201, &["-n", "2M"]).unwrap();
        assert!(measured.sent >= 2 << 20, "{measured:?}");
    }
    // By the address that the kernel gave it by then, of its link-layer address.
    let pinged = one.run(["ping", "-n", "-c", "3", "-w", "5", "fe80::42:aff:fe00:903%eth0"]).unwrap();
    assert!(pinged.stdout.contains(" 0% packet loss"), "{pinged}");
    let frames: Vec<_> = wire.stop().unwrap().iter().map(|frame| describe(frame)).collect();
    let tunnelled = frames.iter().filter(|text| text.contains(&format!("vxlan vni {VNI} "))).count();
    assert!(tunnelled > 1000, "{tunnelled} of {} frames are VXLAN of the network", frames.len());
    for text in &frames {
        // Inside or outside of a tunnel: what the tasks ask is answered before the wire.
        let asks = text.contains("arp") && text.contains("10.0.9.");
        let bare = text.contains("10.0.9.") && !text.contains("vxlan");
        assert!(!asks && !bare, "{text}");
        assert!(!text.contains("BAD"), "{text}");
    }
    let datagrams = if arguments == TC { "DecapTc" } else { "DecapXdp" };
    for meshd in &cluster.meshd {
        for (counter, least) in [(datagrams, 42), ("DecapTc", 10), ("Encap", 100), ("NeighbourAnswered", 2)] {
            let count = meshd.counter(counter).unwrap();
            assert!(count >= least, "{counter} is {count}");
        }
    }
    assert_no_drops(&cluster);
}

#[test]
fn tasks_of_two_nodes_reach_each_other() {
    check(false, &[]);
}

#[test]
fn tasks_reach_each_other_over_an_ipv6_underlay() {
    check(true, &[]);
}

#[test]
fn tasks_reach_each_other_by_clsact() {
    check(false, &["--tc", "clsact"]);
}

#[test]
fn tasks_reach_each_other_by_tc_alone() {
    check(false, TC);
}

#[test]
fn a_source_port_that_has_reached_a_task_by_its_vip_reaches_it_directly() {
    const TIMEOUT: Duration = Duration::from_secs(10);
    let tasks = vec![TaskSpec::new("web1", 0, 2).of("web"), TaskSpec::new("near", 0, 3), TaskSpec::new("far", 1, 4)];
    let cluster = cluster(&Plan::default(), State { services: SERVICES.to_owned(), tasks, ..State::default() }, &[]);
    let _listener = cluster.tasks[0].ns.enter(|| TcpListener::bind(("::", PORT))).unwrap().unwrap();
    let server = cluster.tasks[0].ns.enter(|| UdpSocket::bind(("::", PORT))).unwrap().unwrap();
    server.set_read_timeout(Some(TIMEOUT)).unwrap();
    let (vip, own) = (IpAddr::from([10, 0, 9, 100]), cluster.state.tasks[0].addresses()[0]);
    let from = SocketAddr::from(([0; 4], 21_000));
    for task in &cluster.tasks[1..] {
        let client = task.ns.enter(|| UdpSocket::bind(from)).unwrap().unwrap();
        client.set_read_timeout(Some(TIMEOUT)).unwrap();
        for to in [vip, own, vip].map(|address| SocketAddr::new(address, PORT)) {
            let stream = task.ns.enter(|| Socket::new(Domain::IPV4, Type::STREAM, None)).unwrap().unwrap();
            // A reset frees the port at once.
            stream.set_linger(Some(Duration::ZERO)).unwrap();
            stream.bind(&from.into()).unwrap();
            stream.connect_timeout(&to.into(), TIMEOUT).unwrap_or_else(|error| panic!("{to}: {error}"));
        }
        for (address, size) in [(vip, 1), (own, 1), (vip, 1), (own, 4000), (vip, 4000), (own, 1)] {
            let to = SocketAddr::new(address, PORT);
            client.send_to(&vec![0; size], to).unwrap();
            server.send_to(b"!", harness::uninterrupted(|| server.recv_from(&mut [0])).unwrap().1).unwrap();
            assert_eq!(harness::uninterrupted(|| client.recv_from(&mut [0])).unwrap().1, to, "{size} bytes");
        }
    }
}
