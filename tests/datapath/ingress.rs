//! Forged tunnels and clients: the ingress network leads to published ports only, and no reply becomes a tunnel.

use harness::Packet;
use harness::packet::{icmp_echo, tcp, udp};
use harness::prog_test_run::Action;
use mesh_common::counter::Counter::{DecapTc, DecapXdp, FlowNew, Local, Reply};
use mesh_common::drop::DropReason::{self, Nested, NotAdmitted, NotPublished, UnknownService, UnknownVni};
use mesh_daemon::datapath::desired::{Port, Protocol, ReturnPath, Scope, Service};

use crate::check::{check, drops, redirects};
use crate::fixtures::{
    BOTH, BULK, CLIENT_MAC, INGRESS, RED, ROUTER, Site, Task, Topology, V4, VIP, XDP, at, blue, from_task, link_local,
    mac, red, uplink_mac, web,
};

const TASK: u8 = 21;
/// A task of the service "other", in "blue".
const OTHER: u8 = 22;

/// "web" and "other", each with a task on node 0.
fn topology(other: Service) -> Topology {
    let mut topology = Topology::new(V4, &[web(0, TASK), Task { service: Some("other"), ..blue(0, OTHER) }]).with_web();
    topology.services.push(Service { name: "other".to_owned(), network: "blue".to_owned(), ..other });
    topology
}

/// A frame for a task, as node 1 would forward it.
fn forwarded(site: &Site, task: u8, packet: Packet) -> Packet {
    site.topology.tunnel((1, 0), INGRESS, packet.macs(ROUTER, mac(task)))
}

#[track_caller]
fn check_dropped(site: &Site, row: &str, task: u8, packet: Packet, reason: DropReason) {
    let outer = forwarded(site, task, packet);
    // XDP leaves TCP to TC.
    if site.nodes[0].once(XDP, &outer.build()).unwrap().0 != Action::Pass {
        check(&site.nodes[0], XDP, row, &outer, &drops(reason).counting(&[DecapXdp]));
    }
    check(&site.nodes[0], BULK, row, &outer, &drops(reason).counting(&[DecapTc]));
}

#[test]
fn the_ingress_network_reaches_only_the_ports_that_the_task_publishes() {
    let site =
        Site::new(topology(Service { ports: vec![Port::new(Protocol::Udp, 9000, 90)], ..Service::default() }), 1);
    for family in BOTH {
        let (client, task) = (at(&family.client(7), 40000), family.host(TASK));
        for (row, packet, reason) in [
            ("the task's address", udp(&*client, &*at(&task, 53)), UnknownService),
            ("the task's address, by TCP", tcp(&*client, &*at(&task, 22)).syn(), UnknownService),
            ("an echo", icmp_echo(&*family.client(7), &*task), UnknownService),
            ("not IP", udp(&*client, &*at(&task, 53)).set(12, &[0x88, 0xb5]), NotPublished),
            ("a port of another service", udp(&*client, &*at(&family.node(1), 9000)), NotPublished),
        ] {
            check_dropped(&site, row, TASK, packet, reason);
        }
    }
    let to_link_local = udp("[fe80::1]:40000", &*at(&link_local(TASK), 53));
    check_dropped(&site, "the link-local address", TASK, to_link_local, UnknownService);
}

#[test]
fn a_service_accepts_its_ports_in_each_of_its_networks() {
    for ports_of in [Some("web".to_owned()), None] {
        let site = Site::new(topology(Service { published: true, ports_of, ..Service::default() }), 1);
        let outer = forwarded(&site, OTHER, udp("198.51.100.7:40000", "192.0.2.2:5353"));
        let arrives = udp("198.51.100.7:40000", &*at(&V4.host(OTHER), 53)).macs(ROUTER, mac(OTHER));
        check(&site.nodes[0], XDP, "in blue", outer, &redirects(arrives).counting(&[DecapXdp, FlowNew, Local]));
    }
}

#[test]
fn the_backends_node_checks_the_acl_too() {
    let mut topology = topology(Service::default());
    topology.services[0].ports[1].allow = vec!["198.51.100.7/32".parse().unwrap()];
    let site = Site::new(topology, 1);
    check_dropped(&site, "not allowed", TASK, udp("198.51.100.8:40000", "192.0.2.2:5353"), NotAdmitted);
    let outer = forwarded(&site, TASK, udp("198.51.100.7:40000", "192.0.2.2:5353"));
    let arrives = udp("198.51.100.7:40000", "10.0.0.21:53").macs(ROUTER, mac(TASK));
    check(&site.nodes[0], XDP, "allowed", outer, &redirects(arrives).counting(&[DecapXdp, FlowNew, Local]));
}

#[test]
fn the_scope_of_a_network_decides_who_reaches_its_tasks() {
    for scope in [Scope::Local, Scope::Isolated] {
        let topology = Topology { scope, ..Topology::new(V4, &[web(0, TASK), red(0, 11)]).with_web() };
        let site = Site::new(topology, 1);
        let node = &site.nodes[0];
        let to_task = udp("10.0.0.11:40000", "10.0.0.21:53").macs(mac(11), mac(TASK));
        for hook in [XDP, BULK] {
            check(node, hook, "from a tunnel", site.topology.tunnel((1, 0), RED, &to_task), &drops(UnknownVni));
        }
        let to_vip = udp("10.0.0.11:40001", &*at(&V4.host(VIP), 53)).macs(mac(11), ROUTER);
        for packet in [to_task, to_vip] {
            let dropped = node.run(from_task(1), &packet.build()).unwrap().drops;
            assert_eq!(dropped, if scope == Scope::Local { [].into() } else { [(NotPublished, 1)].into() });
        }
        let request = udp("198.51.100.7:40000", "192.0.2.1:5353").macs(CLIENT_MAC, uplink_mac(0));
        let arrives = udp("198.51.100.7:40000", "10.0.0.21:53").macs(ROUTER, mac(TASK));
        check(node, XDP, "a published port", request, &redirects(arrives).counting(&[FlowNew, Local]));
        let reply = |from: &str| udp(from, "198.51.100.7:40000").macs(mac(TASK), ROUTER);
        check(
            node,
            from_task(0),
            "its reply",
            reply("10.0.0.21:53"),
            &redirects(reply("192.0.2.1:5353")).counting(&[Reply]),
        );
    }
}

#[test]
fn a_reply_to_any_address_of_this_node_takes_the_tunnel() {
    let mut site = Site::new(topology(Service::default()), 1);
    site.topology.services[0].return_path = ReturnPath::Direct;
    let mut facts = site.topology.facts(0);
    facts.addresses.insert("198.51.100.3".parse().unwrap(), crate::fixtures::UPLINK + 2);
    site.nodes[0].apply(&site.topology.desired(0), &facts).unwrap();
    for (client, is_tunnelled) in [("198.51.100.3:40000", true), ("198.51.100.7:40000", false)] {
        site.nodes[0].once(XDP, &forwarded(&site, TASK, udp(client, "192.0.2.2:5353")).build()).unwrap();
        let reply = udp("10.0.0.21:53", client).macs(mac(TASK), ROUTER).build();
        let sent = site.nodes[0].once(from_task(0), &reply).unwrap().1;
        assert_eq!(sent.len() > reply.len(), is_tunnelled, "{client}");
    }
}

#[test]
fn no_reply_goes_to_a_vxlan_port() {
    for return_path in [ReturnPath::Tunnel, ReturnPath::Direct] {
        let mut topology = topology(Service::default());
        topology.services[0].return_path = return_path;
        let site = Site::new(topology, 1);
        let node = &site.nodes[0];
        for family in BOTH {
            let (victim, here) = (at(&family.client(7), 4789), at(&family.node(0), 5353));
            for hook in [XDP, BULK] {
                let request = udp(&*victim, &*here).macs(CLIENT_MAC, uplink_mac(0));
                check(node, hook, "a forged client", request, &drops(Nested));
            }
            let reply = udp(&*at(&family.host(TASK), 53), &*victim).macs(mac(TASK), ROUTER);
            let request = forwarded(&site, TASK, udp(&*victim, &*at(&family.node(1), 5353)));
            assert_eq!(node.once(XDP, &request.build()).unwrap().0, Action::Redirect);
            check(node, from_task(0), "the reply to a forged tunnel", reply, &drops(Nested).counting(&[Reply]));
            let reply = site.topology.tunnel((1, 0), INGRESS, udp(&*here, &*victim).macs(mac(TASK), ROUTER));
            check(node, BULK, "a forged reply", reply, &drops(Nested));
        }
    }
}
