//! A swarm over the cards of an emulated machine, with the kernel's drivers. One node has the defaults, and one `--xdp on`.

use std::net::IpAddr;

use harness::clients::{Ping, ask, iperf3, ping};
use harness::nodes::{NodeOptions, Nodes};
use harness::{Netns, Plan, Testbed, Transport, Wire, servers};
use serde_json::Value;

use super::{IMAGE, TARGET, image, patiently, plan};

const IPERF: u16 = 5201;
/// The published ports of the task on the first node; those of the second are the next.
const BULK_PORT: u16 = 8000;
const DATAGRAM_PORT: u16 = 8010;

#[track_caller]
fn assert_bulk(from: &Netns, to: impl Into<IpAddr>, port: u16) {
    let to = to.into();
    for direction in [&[][..], &["-R"]] {
        let done = iperf3(from, to, port, &[&["-n", "1M"], direction].concat());
        done.unwrap_or_else(|error| panic!("{} with {to} port {port} {direction:?}: {error:#}", from.name()));
    }
}

/// The host's own traffic, published ports with local and remote tasks, and egress.
#[track_caller]
fn assert_traffic(nodes: &Nodes, tasks: &[Netns], mtu: u32) {
    let client = &nodes.bed.clients[0];
    for (node, task) in nodes.nodes.iter().zip(tasks) {
        let full = Ping { size: mtu - 28, dont_fragment: true, ..Ping::default() };
        patiently(nodes, "the host takes full frames", |_| Ok(ping(&client.ns, node.host.ip4, &full)?.is_whole()));
        for of in 0..2 {
            let answers = |_: &Nodes| Ok(ask(&client.ns, Transport::Udp, node.host.ip6, DATAGRAM_PORT + of).is_ok());
            patiently(nodes, "a datagram is answered", answers);
            assert_bulk(&client.ns, node.host.ip4, BULK_PORT + of);
        }
        assert_bulk(&client.ns, node.host.ip4, IPERF);
        assert_bulk(task, client.ip4, IPERF);
    }
    for ns in tasks.iter().chain(nodes.bed.hosts().map(|host| &host.ns)) {
        let counters = ns.run(["nstat", "--ignore", "--noupdate"]).unwrap().stdout;
        assert!(!counters.contains("Csum"), "{}: {counters}", ns.name());
    }
}

/// The hook of each node's card, and its reason.
fn hooks_of(nodes: &Nodes) -> [Value; 2] {
    let status = |at: usize| nodes.nodes[at].meshctl(&["datapath", "status", "-o", "json"]).unwrap();
    [0, 1].map(|at| serde_json::from_str::<Value>(&status(at)).unwrap()["hooks"][0].take())
}

fn driver(ns: &Netns) -> String {
    ns.run(["ethtool", "--driver", "eth0"]).unwrap().stdout.split_whitespace().nth(1).unwrap().to_owned()
}

/// Without LRO, qemu's vmxnet3 fills only one buffer of 3 KiB for a frame, also on a host without mesh. Returns the routes' MTU.
fn limit_frames(nodes: &Nodes) -> u32 {
    const MTU: u32 = 3000;
    for host in nodes.bed.hosts() {
        let others = nodes.bed.hosts().filter(|other| other.ip4 != host.ip4);
        host.ns
            .ip(&others.map(|other| format!("route add {} dev eth0 mtu {MTU}", other.ip4)).collect::<Vec<_>>())
            .unwrap();
    }
    MTU
}

/// At an MTU of 1500. virtio_net must be able to switch off the guest's offloads, and vmxnet3 has XDP since Linux 6.6.
fn takes_xdp(ns: &Netns) -> bool {
    match driver(ns).as_str() {
        "virtio_net" => !ns.run(["ethtool", "-k", "eth0"]).unwrap().stdout.contains("rx-gro-hw: on [fixed]"),
        "vmxnet3" => !ns.run(["uname", "-r"]).unwrap().stdout.starts_with("6.1."),
        _ => false,
    }
}

#[test]
#[ignore = "needs emulated cards: `cargo xtask test kernels --long`"]
fn traffic_passes_real_drivers_before_and_after_their_mtu_rises() {
    let bed = Testbed::new(&Plan { wire: Wire::Cards, public: false, ..plan(2) }).unwrap();
    let arguments = |at| if at == 0 { vec![] } else { vec!["--xdp".to_owned(), "on".to_owned()] };
    let options = |at| NodeOptions { arguments: arguments(at), ..NodeOptions::default() };
    let mut nodes = Nodes::start_on(bed, &image().unwrap(), options).unwrap();
    let docker = |line: &str| nodes.docker(0, &line.split(' ').collect::<Vec<_>>()).unwrap();
    let (manager, worker) = (&nodes.nodes[0], &nodes.nodes[1]);
    docker(&format!("swarm init --dispatcher-heartbeat 10m --advertise-addr {}", manager.host.ip4));
    patiently(&nodes, "the manager attaches its programs", |_| Ok(manager.log()?.contains("hook: ")));
    let (token, address) = (docker("swarm join-token -q worker"), format!("{}:2377", manager.host.ip4));
    patiently(&nodes, "the worker joins", |_| {
        worker.docker(&["swarm", "join", "--token", &token, &address]).map(|_| true)
    });
    for (at, node) in (0..).zip(&nodes.nodes) {
        let ports = format!("-p {}:{IPERF} -p {}:{TARGET}/udp", BULK_PORT + at, DATAGRAM_PORT + at);
        let place = format!("--constraint node.hostname=={}", node.host.name);
        docker(&format!("service create -d --no-resolve-image --name s{at} {place} {ports} {IMAGE}"));
    }
    patiently(&nodes, "both tasks run", |nodes| Ok(nodes.running(0, "s0")?.len() + nodes.running(0, "s1")?.len() == 2));
    let tasks: Vec<_> = nodes.nodes.iter().map(|node| Netns::at(&node.spaces().unwrap()[0])).collect();
    let hosts: Vec<_> = nodes.bed.hosts().map(|host| host.ns.clone()).collect();
    let _servers: Vec<_> = tasks.iter().chain(&hosts).map(|ns| servers::iperf3(ns, IPERF).unwrap()).collect();
    assert_traffic(&nodes, &tasks, 1500);
    let mut hooks = vec![hooks_of(&nodes)];

    // The recovery that `doctor` names for a driver that keeps its program.
    worker.host.rebind_card().unwrap();
    assert_traffic(&nodes, &tasks, 1500);
    hooks.push(hooks_of(&nodes));

    for host in &hosts {
        host.ip(&["link set eth0 mtu 9000".to_owned()]).unwrap();
    }
    let frames = if driver(&hosts[0]) == "vmxnet3" { limit_frames(&nodes) } else { 9000 };
    assert_traffic(&nodes, &tasks, frames);

    let starts = |nodes: &Nodes| Ok::<_, anyhow::Error>(nodes.nodes[1].log()?.matches("hook: ").count());
    let before = starts(&nodes).unwrap();
    nodes.nodes[1].install(None).unwrap();
    patiently(&nodes, "the restarted daemon attaches its programs", |nodes| Ok(starts(nodes)? > before));
    assert_traffic(&nodes, &tasks, frames);
    println!("{hooks:#?}\n{:#?}", hooks_of(&nodes));
    let takes_xdp = takes_xdp(&hosts[1]);
    assert!(hooks.iter().all(|[_, forced]| (forced["hook"] == "xdp") == takes_xdp));
}
