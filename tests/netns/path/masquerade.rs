//! Source NAT: host processes connect to published ports, and tasks to external hosts.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use harness::clients::{Ping, ask, curl, iperf3, url};
use harness::meshd::{Cluster, Meshd, State, TaskSpec};
use harness::process::Proc;
use harness::{Plan, Transport, servers};

use super::clients::{assert_tcp_refused, failed_requests};
use super::{addresses, assert_no_drops, assert_pings, cluster, drops};

const PORT: u16 = 8080;
const SERVICES: &str = r#"
[[services]]
name = "web"
network = "net"
ports = [{ published = 8080, target = 7000 }, { protocol = "udp", published = 8080, target = 7000 }]

[[services]]
name = "empty"
network = "net"
ports = [{ published = 8090, target = 7000 }]
"#;
const BOTH: [Transport; 2] = [Transport::Tcp, Transport::Udp];

/// Two nodes and a client; the one task of "web" is on the first node.
fn state() -> State {
    State { services: SERVICES.to_owned(), tasks: vec![TaskSpec::new("web1", 0, 2).of("web")], ..State::default() }
}

fn serve(cluster: &Cluster) -> Proc {
    servers::whoami(&cluster.tasks[0].ns, "web1", 7000).unwrap()
}

fn loopbacks() -> [IpAddr; 2] {
    [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()]
}

#[track_caller]
fn check_own_processes(cluster: &Cluster) {
    for node in &cluster.bed.nodes {
        for (own, loopback) in addresses(node).into_iter().zip(loopbacks()) {
            for transport in BOTH {
                let seen = ask(&node.ns, transport, own, PORT).unwrap();
                assert_eq!((seen.name.as_str(), Some(seen.peer)), ("web1", seen.sent_from), "{transport:?} {own}");
                // The task sees an address of the node, and a port that the node lends.
                let seen = ask(&node.ns, transport, loopback, PORT).unwrap();
                assert_eq!((seen.name.as_str(), seen.peer.ip()), ("web1", own), "{transport:?} {loopback}");
                assert!(seen.peer.port() >= 49_152, "{seen:?}");
            }
            assert_eq!(failed_requests(&node.ns, loopback, PORT, 100), Vec::<String>::new(), "{loopback}");
            let response = curl(&node.ns, &url(loopback, PORT), &[]).unwrap();
            assert_eq!(response.status, 200);
        }
    }
    assert_no_drops(cluster);
}

#[test]
fn a_nodes_own_processes_reach_published_ports_with_and_without_a_local_task() {
    let cluster = cluster(&Plan::default(), state(), &[]);
    let _server = serve(&cluster);
    check_own_processes(&cluster);
}

#[test]
fn clsact_carries_a_nodes_own_processes_too() {
    let cluster = cluster(&Plan::default(), state(), &["--tc", "clsact"]);
    let _server = serve(&cluster);
    check_own_processes(&cluster);
}

#[test]
fn what_a_node_does_not_publish_stays_its_own_and_what_nobody_serves_is_refused() {
    let cluster = cluster(&Plan::default(), state(), &[]);
    let node = &cluster.bed.nodes[1].ns;
    let _own = servers::whoami(node, "own", 9000).unwrap();
    for address in loopbacks().into_iter().chain(addresses(&cluster.bed.nodes[1])) {
        for transport in BOTH {
            let seen = ask(node, transport, address, 9000).unwrap();
            assert_eq!((seen.name.as_str(), Some(seen.peer)), ("own", seen.sent_from));
        }
        assert_tcp_refused(node, address, 9999);
        assert_tcp_refused(node, address, 8090);
    }
    assert_eq!(drops(&cluster.meshd[1]), [("NoBackend".to_owned(), 4)]);
}

#[track_caller]
fn check_egress(cluster: &Cluster) {
    let (task, node, client) = (&cluster.tasks[0].ns, &cluster.bed.nodes[0], &cluster.bed.clients[0]);
    let _outside = servers::whoami(&client.ns, "outside", 9001).unwrap();
    let _host = servers::whoami(&node.ns, "host", 9002).unwrap();
    for (own, outside) in addresses(node).into_iter().zip(addresses(client)) {
        for transport in BOTH {
            let seen = ask(task, transport, outside, 9001).unwrap();
            assert_eq!((seen.name.as_str(), seen.peer.ip()), ("outside", own), "{transport:?} {outside}");
            // The host itself, as it would be asked for names.
            let seen = ask(task, transport, own, 9002).unwrap();
            assert_eq!(seen.name, "host", "{transport:?} {own}");
        }
        assert_eq!(failed_requests(task, outside, 9001, 100), Vec::<String>::new());
        assert_pings(task, outside, &Ping::default());
        assert_pings(task, own, &Ping::default());
    }
    assert_no_drops(cluster);
}

#[test]
fn a_task_reaches_the_outside_and_its_node_with_the_nodes_address() {
    let cluster = cluster(&Plan::default(), state(), &[]);
    check_egress(&cluster);
}

#[test]
fn clsact_carries_egress_too() {
    let cluster = cluster(&Plan::default(), state(), &["--tc", "clsact"]);
    check_egress(&cluster);
}

/// By its own node and by the other, as any client outside.
#[test]
fn a_task_reaches_published_ports_of_nodes() {
    let cluster = cluster(&Plan::default(), state(), &[]);
    let _server = serve(&cluster);
    for node in &cluster.bed.nodes {
        for address in addresses(node) {
            for transport in BOTH {
                assert_eq!(ask(&cluster.tasks[0].ns, transport, address, PORT).unwrap().name, "web1");
            }
        }
    }
    assert_no_drops(&cluster);
}

#[test]
fn a_task_learns_how_much_the_path_to_the_outside_carries() {
    let cluster = cluster(&Plan::default(), state(), &[]);
    let (task, behind) = (&cluster.tasks[0].ns, super::mtu::host_behind_narrow_link(&cluster));
    let is_known = |meshd: &Meshd| Ok(meshd.dump("ROUTES")?.iter().any(|row| row["addr"] == "fd00:99::"));
    cluster.meshd[0].wait_until("know the route", is_known).unwrap();
    let _server = servers::iperf3(&behind.ns, 5201).unwrap();
    for target in [IpAddr::from([10, 99, 0, 2]), "fd00:99::2".parse().unwrap()] {
        let sent = iperf3(task, target, 5201, &["-n", "2M"]).unwrap();
        assert!(sent.sent >= 2 << 20, "{sent:?}");
    }
    assert!(cluster.meshd[0].counter("ErrorReturned").unwrap() >= 2);
    assert_no_drops(&cluster);
}

/// Two ways to the outside: each flow has the address of the one it takes.
#[test]
fn what_leaves_has_the_address_of_the_way_it_takes() {
    let cluster = cluster(&Plan::default(), state(), &[]);
    let (node, client) = (cluster.bed.nodes[0].clone(), cluster.bed.clients[0].clone());
    let peer = client.ns.name();
    node.ns
        .ip(&[
            format!("link add second type veth peer name second netns {peer}"),
            "addr add 10.98.0.1/24 dev second".to_owned(),
            "addr add fd00:98::1/64 dev second nodad".to_owned(),
            "link set second up".to_owned(),
        ])
        .unwrap();
    client
        .ns
        .ip(&[
            "addr add 10.98.0.9/24 dev second".to_owned(),
            "addr add fd00:98::9/64 dev second nodad".to_owned(),
            "link set second up".to_owned(),
        ])
        .unwrap();
    for ns in [&node.ns, &client.ns] {
        ns.run(["ethtool", "-K", "second", "tx", "off"]).unwrap();
    }
    let task = cluster.tasks[0].ns.clone();
    let _outside = servers::whoami(&client.ns, "outside", 9001).unwrap();
    let second: [IpAddr; 2] = [[10, 98, 0, 9].into(), "fd00:98::9".parse::<Ipv6Addr>().unwrap().into()];
    let are_reached = |_: &_| Ok(second.iter().all(|outside| ask(&task, Transport::Tcp, *outside, 9001).is_ok()));
    cluster.meshd[0].wait_until("follow the routes", are_reached).unwrap();
    let own: [IpAddr; 2] = [[10, 98, 0, 1].into(), "fd00:98::1".parse::<Ipv6Addr>().unwrap().into()];
    for (own, outside) in own.into_iter().chain(addresses(&node)).zip(second.into_iter().chain(addresses(&client))) {
        for transport in BOTH {
            let seen = ask(&task, transport, outside, 9001).unwrap();
            assert_eq!((seen.name.as_str(), seen.peer.ip()), ("outside", own), "{transport:?} {outside}");
        }
    }
}
