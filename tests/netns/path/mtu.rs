//! Path MTU: senders of oversized packets get an ICMP error, and fragments stay together.

use std::net::{IpAddr, Ipv6Addr};

use harness::clients::{Ping, ask, iperf3};
use harness::meshd::{Cluster, State, TaskSpec};
use harness::process::Proc;
use harness::{Plan, Task, TaskPlan, Transport, servers};

use super::{TC, addresses, assert_no_drops, assert_pings, cluster};

pub(super) const PORT: u16 = 5201;
pub(super) const SERVICES: &str = r#"
[[services]]
name = "web"
network = "net"
vips = ["10.0.9.100", "fd00:9::100"]
ports = [{ published = 5201, target = 5201 }, { protocol = "udp", published = 5201, target = 5201 }]
"#;

/// Two nodes and a client; "web" has its task on the first node, and a neighbour on the second.
fn start() -> (Cluster, Proc) {
    let tasks = vec![TaskSpec::new("web1", 0, 2).of("web"), TaskSpec::new("other", 1, 3)];
    let cluster = cluster(&Plan::default(), State { services: SERVICES.to_owned(), tasks, ..State::default() }, &[]);
    let server = servers::iperf3(&cluster.tasks[0].ns, PORT).unwrap();
    (cluster, server)
}

/// A host behind the client, which routes to it over a link of MTU 1300. Its own MTU is larger, so its MSS does not reveal that.
pub(super) fn host_behind_narrow_link(cluster: &Cluster) -> Task {
    let client = &cluster.bed.clients[0];
    let [router4, router6]: [IpAddr; 2] = [[10, 99, 0, 1].into(), "fd00:99::1".parse::<Ipv6Addr>().unwrap().into()];
    let plan = TaskPlan::new("behind").ip4("10.99.0.2/24").ip6("fd00:99::2/64");
    let behind = client.task(&plan.gateway(router4).gateway(router6)).unwrap();
    let link = &behind.host_link;
    client
        .ns
        .ip(&[
            format!("link set {link} mtu 1300"),
            format!("addr add {router4}/24 dev {link}"),
            format!("addr add {router6}/64 dev {link} nodad"),
            // The kernel asks for the neighbour of what it forwards by no other address (`ndisc_send_ns`).
            format!("addr add fe80::1/64 dev {link} nodad"),
        ])
        .unwrap();
    client.ns.sysctl("net/ipv4/ip_forward", "1").unwrap();
    client.ns.sysctl("net/ipv6/conf/all/forwarding", "1").unwrap();
    for node in &cluster.bed.nodes {
        let routes = [
            format!("route add 10.99.0.0/24 via {}", client.ip4),
            format!("route add fd00:99::/64 via {}", client.ip6),
        ];
        node.ns.ip(&routes).unwrap();
    }
    behind
}

#[test]
fn a_task_learns_how_much_the_path_to_its_client_carries() {
    let (cluster, _server) = start();
    let behind = host_behind_narrow_link(&cluster);
    for node in &cluster.bed.nodes {
        for address in addresses(node) {
            let received = iperf3(&behind.ns, address, PORT, &["-R", "-n", "1M"]).unwrap();
            assert!(received.sent >= 1 << 20, "{address}: {received:?}");
        }
    }
    assert!(cluster.meshd[0].counter("ErrorReturned").unwrap() >= 2);
    assert_no_drops(&cluster);
}

#[test]
fn long_datagrams_and_echoes_reach_a_service_in_fragments() {
    let (cluster, _server) = start();
    let (client, neighbour) = (&cluster.bed.clients[0].ns, &cluster.tasks[1].ns);
    for node in &cluster.bed.nodes {
        for address in addresses(node) {
            for more in [&[][..], &["-R"]] {
                let arguments = [&["-u", "-l", "3000", "-b", "10M", "-n", "600K"], more].concat();
                // A client learns by its first datagram that the way to the other node carries less: an error.
                let sent = iperf3(client, address, PORT, &arguments);
                let sent = sent.or_else(|_| iperf3(client, address, PORT, &arguments)).unwrap();
                assert!(sent.datagrams >= 200 && sent.lost_datagrams <= sent.datagrams / 10, "{address}: {sent:?}");
            }
        }
    }
    // The loopback interface carries 65,536 bytes: a process of the node hears that a tunnel does not.
    let node = &cluster.bed.nodes[1];
    for address in addresses(node).into_iter().chain(["127.0.0.1".parse().unwrap(), "::1".parse().unwrap()]) {
        let arguments = ["-u", "-l", "3000", "-b", "10M", "-n", "600K"];
        let sent = iperf3(&node.ns, address, PORT, &arguments);
        let sent = sent.or_else(|_| iperf3(&node.ns, address, PORT, &arguments)).unwrap();
        assert!(sent.datagrams >= 200 && sent.lost_datagrams <= sent.datagrams / 10, "{address}: {sent:?}");
    }
    let long = Ping { size: 4000, ..Ping::default() };
    for vip in ["10.0.9.100".parse::<IpAddr>().unwrap(), "fd00:9::100".parse().unwrap()] {
        assert_pings(neighbour, vip, &long);
    }
}

/// As between virtual machines of one hypervisor.
#[test]
fn a_client_whose_checksums_are_unfinished_learns_the_mtu_of_the_tunnel() {
    let tasks = vec![TaskSpec::new("web1", 0, 2).of("web")];
    let cluster = cluster(&Plan::default(), State { services: SERVICES.to_owned(), tasks, ..State::default() }, TC);
    let (client, node) = (&cluster.bed.clients[0].ns, &cluster.bed.nodes[1]);
    client.run(["ethtool", "-K", "eth0", "tx", "on"]).unwrap();
    cluster.bed.wire.run(["ethtool", "-K", &node.port, "tx", "on"]).unwrap();
    for address in addresses(node) {
        let (own, payload) = if address.is_ipv4() { ("0.0.0.0:0", 1472) } else { ("[::]:0", 1452) };
        let socket = client.enter(|| std::net::UdpSocket::bind(own)).unwrap().unwrap();
        let has_learnt = (0..100).any(|_| {
            socket.send_to(&vec![0; payload], (address, PORT)).unwrap();
            client.run(["ip", "route", "get", &address.to_string()]).unwrap().stdout.contains("mtu 1450")
        });
        assert!(has_learnt, "{address}");
    }
}

#[test]
fn a_port_is_closed_to_who_is_denied_and_where_it_is_not_bound() {
    let services = r#"
[[services]]
name = "web"
network = "net"
ports = [
    { published = 8080, target = 7000, deny = ["192.0.2.101", "fd00:2::/64"] },
    { published = 8081, target = 7000, allow = ["192.0.2.0/24"] },
    { published = 8082, target = 7000, bind = ["fd00:2::/64"] },
]
"#;
    let tasks = vec![TaskSpec::new("web1", 0, 2).of("web")];
    let cluster = cluster(&Plan::default(), State { services: services.to_owned(), tasks, ..State::default() }, &[]);
    let _server = servers::whoami(&cluster.tasks[0].ns, "web1", 7000).unwrap();
    let client = &cluster.bed.clients[0].ns;
    for node in &cluster.bed.nodes {
        let [v4, v6] = addresses(node);
        for (port, address, is_open) in [
            (8080, v4, false),
            (8080, v6, false),
            (8081, v4, true),
            (8081, v6, false),
            (8082, v4, false),
            (8082, v6, true),
        ] {
            let answer = ask(client, Transport::Tcp, address, port);
            assert_eq!(answer.is_ok(), is_open, "{address} {port}: {answer:?}");
        }
    }
    for meshd in &cluster.meshd {
        let dropped = meshd.drops().unwrap().into_iter().find(|(reason, _)| reason == "NotAdmitted");
        assert!(dropped.is_some_and(|(_, count)| count >= 3));
    }
}
