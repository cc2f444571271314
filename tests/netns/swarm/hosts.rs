//! A swarm on real-world hosts: a public interface, other programs, a firewall, expiring leases.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr, TcpListener, UdpSocket};

use harness::clients::{ask, iperf3};
use harness::nodes::Nodes;
use harness::topology::PUBLIC_CLIENT;
use harness::{Netns, Transport, servers};

use super::{IMAGE, formed, names, nodes, swarm, turn, until_ready};

const PORT: u16 = 8080;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// A task on each node, in a network of IPv4. They run before they get their port.
fn publish(nodes: &Nodes) {
    let count = nodes.nodes.len();
    nodes.docker(0, &words("network create -d overlay net")).unwrap();
    let create =
        format!("service create -d --name web --network net --replicas {count} --hostname {{{{.Task.Slot}}}} {IMAGE}");
    nodes.docker(0, &words(&create)).unwrap();
    nodes.until_running(0, "web", count).unwrap();
    nodes.docker(0, &words("service update -d --publish-add 8080:7000 web")).unwrap();
}

#[track_caller]
fn until_served(nodes: &Nodes, from: &Netns, to: impl Into<IpAddr>) {
    let (to, all) = (to.into(), names(nodes.nodes.len().try_into().unwrap()));
    let met =
        || (0..24).map(|_| Ok(ask(from, Transport::Tcp, to, PORT)?.name)).collect::<anyhow::Result<BTreeSet<_>>>();
    nodes.until(&format!("all tasks answer at {to}"), |_| Ok(met()? == all)).unwrap();
}

#[track_caller]
fn until_closed(nodes: &Nodes, to: IpAddr) {
    nodes
        .until_safe(&format!("{to} is closed"), |_| Ok(ask(&nodes.bed.outside, Transport::Tcp, to, PORT).is_err()))
        .unwrap();
}

#[test]
fn the_public_side_is_served_in_both_families_until_it_is_banned_or_closed() {
    let _turn = turn();
    let mut nodes = swarm(2, 1);
    publish(&nodes);
    let (outside, [one, two]) = (nodes.bed.outside.clone(), [0, 1].map(|at| nodes.nodes[at].host.clone()));
    for (address, client) in two.public().into_iter().zip(PUBLIC_CLIENT) {
        until_served(&nodes, &outside, address);
        assert_eq!(ask(&outside, Transport::Tcp, address, PORT).unwrap().peer.ip(), client);
    }
    until_served(&nodes, &two.ns, Ipv6Addr::LOCALHOST);
    // Replies leave by the public card of the task's node from here on.
    nodes.docker(0, &words("service update -d --label-add mesh.return-path=direct web")).unwrap();
    let meshctl = |nodes: &Nodes, at: usize, line: &str| nodes.nodes[at].meshctl(&words(line)).unwrap();
    meshctl(&nodes, 0, "firewall ban --all-nodes 198.19.0.0/16");
    until_closed(&nodes, two.public()[0]);
    meshctl(&nodes, 1, "firewall admit 198.19.0.7");
    ask(&outside, Transport::Tcp, two.public()[0], PORT).unwrap();
    nodes.nodes[1].install(None).unwrap();
    let listed = meshctl(&nodes, 1, "firewall ls");
    assert!(
        listed.split_whitespace().skip(3).eq(words("198.19.0.0/16 ban swarm 198.19.0.7/32 admit node")),
        "{listed}"
    );
    until_closed(&nodes, one.public()[0]);

    meshctl(&nodes, 0, "swarm update --published-at data-path");
    until_closed(&nodes, two.public()[1]);
    until_served(&nodes, &nodes.bed.clients[0].ns, two.ip4);
    nodes.docker(0, &words("service update -d --label-add mesh.port.8080.bind=eth1 web")).unwrap();
    until_served(&nodes, &outside, two.public()[1]);
}

#[test]
fn programs_of_nodes_keep_their_ports_or_are_named_and_tasks_have_tunnels_of_their_own() {
    let _turn = turn();
    let nodes = nodes(2);
    let second = nodes.nodes[1].ns().clone();
    let _dockerd =
        second.enter(|| (UdpSocket::bind("[::]:7946").unwrap(), TcpListener::bind("[::]:7946").unwrap())).unwrap();
    let _sshd = servers::whoami(&second, "sshd", 22).unwrap();
    for card in ["eth0", "eth1"] {
        second.sysctl(&format!("net/ipv6/conf/{card}/disable_ipv6"), "1").unwrap();
    }
    second
        .ip(&["link add tiny mtu 500 type bridge", "addr add 10.7.0.1/24 dev tiny", "link set tiny up"]
            .map(str::to_owned))
        .unwrap();
    let refused = nodes.nodes[1].refused(&words("swarm init --advertise-addr tiny")).unwrap();
    assert!(refused.contains("interface tiny cannot carry tunnels: its MTU is 500"), "{refused}");
    let nodes = formed(nodes, 1);
    publish(&nodes);
    until_served(&nodes, &second, Ipv6Addr::LOCALHOST);
    let create = format!("service create -d --replicas 0 --name git -p 22:2222 {IMAGE}");
    let said = nodes.nodes[0].refused(&words(&create)).unwrap();
    assert!(
        said.contains("port '22/tcp' is already in use by whoami (process ") && said.contains("node node2"),
        "{said}"
    );
    let bound_to = |place: &str| create.replace(" -p ", &format!(" -l mesh.port.22.bind={place} -p "));
    for place in ["eth1".to_owned(), nodes.nodes[1].host.ip4.to_string()] {
        assert!(nodes.nodes[0].refused(&words(&bound_to(&place))).unwrap().contains("already in use"), "{place}");
    }
    nodes.docker(0, &words(&bound_to(&nodes.nodes[0].host.ip4.to_string()))).unwrap();

    let spaces = [0, 1].map(|at| nodes.nodes[at].spaces().unwrap().remove(0));
    let tasks = spaces.each_ref().map(|space| Netns::at(space));
    let address = |task: &Netns| {
        task.enter(|| harness::clients::datagrams(([192, 0, 2, 1], 9).into())?.local_addr()).unwrap().unwrap().ip()
    };
    for at in [0, 1] {
        let make = format!("link add vx mtu 1400 type vxlan id 1 dstport 4789 remote {}", address(&tasks[1 - at]));
        tasks[at].ip(&[make, format!("addr add 10.8.0.{}/24 dev vx", at + 1), "link set vx up".to_owned()]).unwrap();
    }
    let _server = servers::iperf3(&tasks[0], 5201).unwrap();
    assert!(iperf3(&tasks[1], [10, 8, 0, 1], 5201, &["-n", "4M", "-R"]).unwrap().received >= 4 << 20);
    assert!(nodes.nodes[0].dump("DROPS").unwrap().iter().any(|row| row["name"] == "NoRoom" && row["count"] == 0));
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn nodes_go_on_at_the_addresses_of_new_leases() {
    let _turn = turn();
    let mut nodes = swarm(3, 1);
    publish(&nodes);
    let lease = |nodes: &mut Nodes, at: usize, last: u8| {
        let host = &mut nodes.nodes[at].host;
        let old = std::mem::replace(&mut host.ip4, [192, 0, 2, last].into());
        host.ns.ip(&[format!("addr del {old}/24 dev eth0"), format!("addr add {}/24 dev eth0", host.ip4)]).unwrap();
    };
    let until_whole = |nodes: &Nodes| {
        nodes.nodes.iter().for_each(|node| until_served(nodes, &nodes.bed.clients[0].ns, node.host.ip4));
        until_ready(nodes, 3);
    };
    // A worker that was stopped, then the only manager while it runs, then one of three.
    nodes.nodes[1].terminate().unwrap();
    lease(&mut nodes, 1, 52);
    nodes.nodes[1].start().unwrap();
    until_whole(&nodes);
    lease(&mut nodes, 0, 51);
    until_whole(&nodes);
    // The ports answer at the new address before the manager has restarted there.
    nodes
        .until("both are promoted", |nodes| nodes.docker(0, &words("node promote node2 node3")).map(|_| true))
        .unwrap();
    let until_managers = |nodes: &Nodes| {
        let wanted: Vec<_> = nodes.nodes.iter().map(|node| format!("{}:2377=reachable", node.host.ip4)).collect();
        let inspect =
            words("node inspect -f {{.ManagerStatus.Addr}}={{.ManagerStatus.Reachability}} node1 node2 node3");
        nodes.until("all managers follow", |nodes| Ok(nodes.docker(2, &inspect)?.lines().eq(&wanted))).unwrap();
    };
    until_managers(&nodes);
    lease(&mut nodes, 2, 53);
    until_managers(&nodes);
    until_whole(&nodes);
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_manager_behind_a_nat_that_does_not_lead_back_runs_tasks() {
    let _turn = turn();
    let nodes = nodes(1);
    nodes.docker(0, &words("swarm init --advertise-addr 203.0.113.5 --data-path-addr eth0")).unwrap();
    publish(&nodes);
}
