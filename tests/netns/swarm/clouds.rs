//! What clouds do to a host, imitated at documentation addresses.

use std::net::{IpAddr, Ipv4Addr};

use harness::clients::{Ping, ask, ping};
use harness::nodes::{NodeOptions, Nodes};
use harness::topology::PUBLIC_CLIENT;
use harness::{Netns, Testbed, Transport, servers};

use super::{IMAGE, TARGET, plan, swarm, swarm_on, turn};

const PORT: u16 = 8080;
const OUTSIDE: u16 = 9000;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn ip(ns: &Netns, lines: &[&str]) {
    ns.ip(&lines.iter().map(ToString::to_string).collect::<Vec<_>>()).unwrap();
}

/// One node with a service that publishes a port, and the namespace of its task.
fn with_task() -> (Nodes, Netns) {
    let nodes = swarm(1, 1);
    nodes.docker(0, &words("network create -d overlay --ipv6 net")).unwrap();
    nodes.docker(0, &words(&format!("service create -d --name web --network net -p {PORT}:{TARGET} {IMAGE}"))).unwrap();
    nodes.until_running(0, "web", 1).unwrap();
    let task = Netns::at(&nodes.nodes[0].spaces().unwrap()[0]);
    (nodes, task)
}

#[track_caller]
fn until_reach_is(nodes: &Nodes, expected: bool, from: &Netns, to: IpAddr, port: u16) {
    let what = format!("{to} port {port} is reached: {expected}");
    nodes.until_safe(&what, |_| Ok(ask(from, Transport::Tcp, to, port).is_ok() == expected)).unwrap();
}

#[test]
fn the_metadata_of_a_machine_is_kept_from_tasks_by_its_hop_limit_and_by_rules() {
    let _turn = turn();
    let (mut nodes, task) = with_task();
    let server = nodes.bed.clients[0].clone();
    let _metadata = servers::whoami(&server.ns, "metadata", OUTSIDE).unwrap();
    let (v4, v6) = (IpAddr::from(server.ip4), IpAddr::from(server.ip6));
    until_reach_is(&nodes, true, &task, v4, OUTSIDE);

    for (hops, arrives) in [("1", false), ("2", true)] {
        server.ns.sysctl("net/ipv4/ip_default_ttl", hops).unwrap();
        server.ns.sysctl("net/ipv6/conf/eth0/hop_limit", hops).unwrap();
        for to in [v4, v6] {
            ask(nodes.nodes[0].ns(), Transport::Udp, to, OUTSIDE).expect("the host gets its answer");
            assert_eq!(ask(&task, Transport::Udp, to, OUTSIDE).is_ok(), arrives, "{to} with {hops} hops");
        }
    }

    let firewall = |nodes: &Nodes, line: &str| nodes.nodes[0].meshctl(&words(&format!("firewall {line}"))).unwrap();
    firewall(&nodes, &format!("ban --egress --all-nodes {v4} {v6}"));
    until_reach_is(&nodes, false, &task, v4, OUTSIDE);
    until_reach_is(&nodes, false, &task, v6, OUTSIDE);
    ask(&server.ns, Transport::Tcp, nodes.nodes[0].host.ip4, PORT).expect("a reply is no egress");
    firewall(&nodes, &format!("admit --egress --service web {v4}"));
    until_reach_is(&nodes, true, &task, v4, OUTSIDE);
    firewall(&nodes, &format!("admit --egress {v6}"));
    nodes.nodes[0].install(None).unwrap();
    until_reach_is(&nodes, true, &task, v6, OUTSIDE);
    let listed = firewall(&nodes, "ls --egress --service web");
    for rule in [format!("{v4}/32 ban swarm"), format!("{v6}/128 admit node"), format!("{v4} admit service")] {
        assert!(listed.lines().any(|line| line.split_whitespace().eq(words(&rule))), "{rule} in {listed}");
    }
    assert_eq!(firewall(&nodes, "ls").lines().count(), 1, "rules for clients are apart");
    firewall(&nodes, &format!("rm --egress --service web {v4}"));
    until_reach_is(&nodes, false, &task, v4, OUTSIDE);
}

#[test]
fn egress_has_the_source_and_the_mtu_that_the_host_has_for_a_destination() {
    let _turn = turn();
    let (nodes, task) = with_task();
    let (router, node) = (&nodes.bed.clients[0], &nodes.nodes[0].host);
    let _outside = servers::whoami(&router.ns, "outside", OUTSIDE).unwrap();
    let addresses = ["2001:db8:8::1", "fd00:8::1", "2001:db8:9::9", "fd00:9::9"];
    let [global, unique_local, far_global, far_local] = addresses.map(|it| it.parse::<IpAddr>().unwrap());
    for (own, far) in [(global, far_global), (unique_local, far_local)] {
        ip(&node.ns, &[&format!("addr add {own} dev eth0 nodad")]);
        ip(&router.ns, &[&format!("addr add {far} dev lo"), &format!("route add {own} dev eth0")]);
    }
    ip(&node.ns, &[&format!("route replace default via {} metric 1", router.ip6)]);
    let source = |from: &Netns, to| ask(from, Transport::Tcp, to, OUTSIDE).map(|seen| seen.peer.ip());
    for to in [far_global, far_local] {
        nodes.until("the task has the host's source", |_| Ok(source(&task, to)? == source(&node.ns, to)?)).unwrap();
    }
    assert_ne!(source(&task, far_global).unwrap(), source(&task, far_local).unwrap());

    // The only default route is for one source.
    node.ns.run(words("ip -6 route flush exact ::/0")).unwrap();
    until_reach_is(&nodes, false, &task, far_global, OUTSIDE);
    ip(&node.ns, &[&format!("route add default from 2000::/3 via {}", router.ip6)]);
    until_reach_is(&nodes, true, &task, far_global, OUTSIDE);

    for (far, via) in [(IpAddr::from([203, 0, 113, 9]), IpAddr::from(router.ip4)), (far_global, router.ip6.into())] {
        ip(&router.ns, &[&format!("addr replace {far} dev lo")]);
        ip(&node.ns, &[&format!("route add {far} via {via} mtu 1300")]);
        let is_known = |_: &Nodes| {
            ping(&task, far, &Ping { size: 1340, dont_fragment: true, ..Ping::default() })?;
            Ok(task.run(["ip", "route", "get", &far.to_string()])?.stdout.contains("mtu 1300"))
        };
        nodes.until("the task is told the route's MTU", is_known).unwrap();
    }
}

#[test]
fn doctor_names_a_filter_that_gets_packets_before_mesh() {
    let _turn = turn();
    let arguments = || vec!["--tc".to_owned(), "clsact".to_owned()];
    let bed = Testbed::new(&plan(1)).unwrap();
    let nodes = swarm_on(bed, 1, |_| NodeOptions { arguments: arguments(), ..NodeOptions::default() });
    let doctor = || nodes.nodes[0].meshctl_command(&["doctor"]).unwrap().attempt().unwrap().stdout;
    let add = |priority| {
        let line = format!("tc filter add dev eth0 ingress protocol all prio {priority} u32 match u32 0 0 flowid :1");
        nodes.nodes[0].ns().run(words(&line))
    };
    nodes.until("the qdisc is there", |_| add(28007).map(|_| true)).unwrap();
    assert!(!doctor().contains("before mesh"));
    add(50).unwrap();
    nodes.until("doctor tells", |_| Ok(doctor().contains("priority 50 on eth0 gets packets before mesh"))).unwrap();
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn ports_and_egress_follow_the_local_routes_and_policy_rules_of_the_host() {
    let _turn = turn();
    let (nodes, task) = with_task();
    let (client, node) = (&nodes.bed.clients[0], &nodes.nodes[0].host);
    let _outside = servers::whoami(&client.ns, "outside", OUTSIDE).unwrap();

    // The daemon keeps the answers about so large a table, and must still notice each change below.
    let many = (0..4000).map(|at| format!("route add 198.19.{}.{} via {}", 16 + at / 256, at % 256, client.ip4));
    node.ns.ip(&many.collect::<Vec<_>>()).unwrap();

    // As Google's guest agent adds the address of a balancer.
    let balancer = Ipv4Addr::new(203, 0, 113, 9);
    ip(&client.ns, &[&format!("route add {balancer} via {}", node.ip4)]);
    ip(&node.ns, &[&format!("route add local {balancer} dev eth0 scope host proto 66")]);
    until_reach_is(&nodes, true, &client.ns, balancer.into(), PORT);

    // The client arrives by the public card, and a rule sends what the address answers by the private one.
    let far = PUBLIC_CLIENT[0];
    ip(&nodes.bed.outside, &[&format!("route add {balancer} via {} src {far}", node.public()[0])]);
    until_reach_is(&nodes, true, &nodes.bed.outside, balancer.into(), PORT);
    ip(
        &node.ns,
        &[&format!("route add {far} via {} table 90", client.ip4), &format!("rule add from {balancer} lookup 90")],
    );
    until_reach_is(&nodes, false, &nodes.bed.outside, balancer.into(), PORT);

    // The client has this address too, and a route leads there.
    ip(&client.ns, &["addr add 203.0.113.137 dev lo"]);
    ip(&node.ns, &[&format!("route add 203.0.113.128/25 via {}", client.ip4)]);
    until_reach_is(&nodes, true, &task, [203, 0, 113, 137].into(), OUTSIDE);
    ip(&node.ns, &["route add local 203.0.113.136/30 dev lo"]);
    until_reach_is(&nodes, false, &task, [203, 0, 113, 137].into(), OUTSIDE);

    // Only a `goto` leads past the refusal, to a table that has the only route. The rules before it are for other traffic.
    for (flag, far, via) in
        [("-4", "203.0.113.77", IpAddr::from(client.ip4)), ("-6", "2001:db8:77::7", client.ip6.into())]
    {
        ip(&client.ns, &[&format!("addr add {far} dev lo")]);
        for line in [
            format!("route add {far} via {via} table 100"),
            format!("rule add pref 40 to {far} lookup 100"),
            format!("rule add pref 30 to {far} prohibit"),
            format!("rule add pref 20 to {far} goto 40"),
            format!("rule add pref 10 to {far} uidrange 0-0 prohibit"),
        ] {
            node.ns.run([&["ip", flag][..], &words(&line)].concat()).unwrap();
        }
        until_reach_is(&nodes, true, &task, far.parse().unwrap(), OUTSIDE);
        node.ns.run(["ip", flag, "rule", "del", "pref", "20"]).unwrap();
        until_reach_is(&nodes, false, &task, far.parse().unwrap(), OUTSIDE);
    }
}

#[test]
fn a_running_task_takes_jumbo_frames_once_its_node_does() {
    let _turn = turn();
    let (nodes, task) = with_task();
    ip(nodes.nodes[0].ns(), &["link set eth0 mtu 9000"]);
    nodes.until("the task has the new MTU", |_| Ok(task.run(["ip", "route"])?.stdout.contains("mtu 8950"))).unwrap();
}
