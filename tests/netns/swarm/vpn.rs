//! Nodes that a VPN joins: tunnels take its devices, which know no link-layer addresses.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, UdpSocket};

use harness::clients::ask;
use harness::nodes::{NodeOptions, Nodes};
use harness::vpn::{DEVICE, Vpn};
use harness::{Netns, Testbed, Transport};

use super::host_firewall::drops;
use super::{IMAGE, NAMED, TARGET, assert_served, image, is_served, names, patiently, plan, turn, until_ready};

const PORT: u16 = 8080;
const VXLAN_PORT: u16 = 4789;
const SUBNET: &str = "10.62.0.0/24";

#[test]
fn nodes_that_a_vpn_joins_serve_and_talk() {
    let _turn = turn();
    // Programs hang on TCX at one node, and on clsact at the other.
    let tc = |at| if at == 0 { Vec::new() } else { ["--tc", "clsact"].map(str::to_owned).to_vec() };
    let runs = |at| NodeOptions { arguments: tc(at), ..NodeOptions::default() };
    let nodes = Nodes::start_on(Testbed::new(&plan(2)).unwrap(), &image().unwrap(), runs).unwrap();
    let [one, two] = [1, 2].map(|last| Ipv4Addr::new(10, 62, 0, last));
    let vpn = Vpn::between([(&nodes.nodes[0].host.ns, one), (&nodes.nodes[1].host.ns, two)]).unwrap();
    nodes.docker(0, &["swarm", "init", "--advertise-addr", &one.to_string()]).unwrap();
    let token = nodes.docker(0, &["swarm", "join-token", "-q", "worker"]).unwrap();
    let join = ["swarm", "join", "--token", &token, "--advertise-addr", &two.to_string(), &format!("{one}:2377")];
    nodes.docker(1, &join).unwrap();
    until_ready(&nodes, 2);
    nodes.docker(0, &["network", "create", "-d", "overlay", "net"]).unwrap();
    let (tcp, udp) = (format!("{PORT}:{TARGET}"), format!("{PORT}:{TARGET}/udp"));
    let create = ["service", "create", "-d", "-q", "--name", "web", "--network", "net", "--replicas", "2"];
    let options = ["--replicas-max-per-node", "1", "-p", &tcp, "-p", &udp];
    nodes.docker(0, &[&create[..], &options, &NAMED, &["--no-resolve-image", IMAGE]].concat()).unwrap();
    patiently(&nodes, "both tasks run", |nodes| Ok(nodes.running(0, "web")?.len() == 2));
    // Clients come by the card, and half of them are led through the VPN.
    nodes.until("both tasks are reached", |nodes| Ok(is_served(nodes, &[0, 1], PORT, &names(2)))).unwrap();
    assert_served(&nodes, PORT, &names(2));
    // And others by the VPN itself.
    for (from, to) in [(1, one), (0, two)] {
        let asked = (0..24).map(|_| ask(&nodes.nodes[from].host.ns, Transport::Tcp, to, PORT).map(|seen| seen.name));
        assert_eq!(asked.collect::<anyhow::Result<std::collections::BTreeSet<_>>>().unwrap(), names(2));
    }
    // A task asks both, of which one is on the other node.
    for node in [0, 1] {
        let id = nodes.docker(node, &["ps", "-q"]).unwrap();
        let talk = "for i in 1 2 3 4 5 6 7 8; do echo | nc -w 5 web 7000 || exit 1; done";
        let said = nodes.docker(node, &["exec", &id, "/bin/sh", "-c", talk]).unwrap();
        assert!(names(2).iter().all(|name| said.contains(&format!("\"name\":\"{name}\""))), "{said}");
    }
    assert_no_tunnel_bypasses_the_vpn(&nodes, two, one);
    // In this order: connections that nobody ends any more would keep a node's namespace for a minute.
    drop(nodes);
    drop(vpn);
}

/// The second node, whose address is `own`, loses the VPN's route, and later that address. The router listens at the address of its `peer`.
fn assert_no_tunnel_bypasses_the_vpn(nodes: &Nodes, own: Ipv4Addr, peer: Ipv4Addr) {
    let node = &nodes.nodes[1];
    let (host, router) = (&node.host, &nodes.bed.outside);
    router.ip(&[format!("addr add {peer}/32 dev lo")]).unwrap();
    router.sysctl("net/ipv4/conf/all/rp_filter", "0").unwrap();
    let listener = router.enter(|| UdpSocket::bind((peer, VXLAN_PORT))).unwrap().unwrap();
    listener.set_nonblocking(true).unwrap();
    // A service stops leading to the task of a silent node within a second. The task's own address leads there throughout.
    let id = nodes.docker(0, &["ps", "-q"]).unwrap();
    let inspect = ["inspect", "--format", "{{.NetworkSettings.Networks.net.IPAddress}}", &id];
    let remote_task: Ipv4Addr = nodes.docker(0, &inspect).unwrap().parse().unwrap();
    let losses = [
        (format!("route flush dev {DEVICE}"), format!("route add {SUBNET} dev {DEVICE}")),
        (format!("addr del {own}/24 dev {DEVICE}"), format!("addr add {own}/24 dev {DEVICE}")),
    ];
    for (loss, repair) in losses {
        let task = Netns::at(&node.spaces().unwrap()[0]);
        let sender = task.enter(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))).unwrap().unwrap();
        let before = drops(nodes, 1, "NoNeighbour");
        host.ns.ip(std::slice::from_ref(&loss)).unwrap();
        let is_dropped = |nodes: &Nodes| {
            sender.send_to(b"secret", (remote_task, TARGET))?;
            Ok(drops(nodes, 1, "NoNeighbour") > before + 2)
        };
        nodes.until_safe(&loss, is_dropped).unwrap();
        assert_eq!(listener.recv(&mut [0; 1500]).map_err(|error| error.kind()), Err(ErrorKind::WouldBlock), "{loss}");
        host.ns.ip(&[repair]).unwrap();
        patiently(nodes, "both tasks are reached again", |nodes| Ok(is_served(nodes, &[0, 1], PORT, &names(2))));
    }
}
