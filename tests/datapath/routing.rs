//! mesh as a router between tasks and the outside: hops, rules for egress, and what a task may no longer send.

use harness::packet::{icmp_error, tcp, udp};
use harness::prog_test_run::{Action, Hook, Node, Outcome};
use mesh_common::counter::Counter::{FlowNew, Local, Vip};
use mesh_common::drop::DropReason::{self, EgressBanned, NoRoute, NotPublished, TooBig, TtlExceeded, UnknownFlow};
use mesh_daemon::datapath::desired::{EgressRules, PortRange, Subnet};

use crate::check::{check, redirects};
use crate::fixtures::{
    BOTH, BULK, CLIENT_MAC, Family, ROUTER, Site, Topology, V4, VIP, XDP, at, from_task, link, mac, red, uplink_mac,
    web,
};

const HOSTS: [u8; 3] = [11, 12, 21];

fn site() -> Site {
    Site::new(Topology::new(V4, &[red(0, HOSTS[0]), red(0, HOSTS[1]), web(0, HOSTS[2])]).with_web(), 1)
}

/// Rules for one task, or for all.
pub(crate) fn rules(task: Option<usize>, ban: &str, admit: &str) -> EgressRules {
    let subnets = |text: &str| text.split_whitespace().map(|it| Subnet::or_host(it).unwrap()).collect();
    EgressRules { links: task.map(|task| vec![format!("if{}", link(task))]), ban: subnets(ban), admit: subnets(admit) }
}

/// Runs a task's packet through both programs of its link.
fn send(site: &Site, task: usize, packet: harness::Packet) -> Outcome {
    let (node, frame) = (&site.nodes[0], packet.macs(mac(HOSTS[task]), ROUTER).build());
    let first = node.run(from_task(task), &frame).unwrap();
    if first.action == Action::Pass { node.run(Hook::Egress(link(task)), &frame).unwrap() } else { first }
}

/// Why a task's datagram does not leave, if it does not.
fn fate(site: &Site, task: usize, to: &str) -> Option<DropReason> {
    let from = BOTH[usize::from(to.contains(':'))].host(HOSTS[task]);
    send(site, task, udp(&*at(&from, 4000), &*at(to, 53))).drops.into_keys().next()
}

fn source_port(family: Family, frame: &[u8]) -> u16 {
    let at = if family == V4 { 34 } else { 54 };
    u16::from_be_bytes([frame[at], frame[at + 1]])
}

#[test]
fn a_packet_on_its_last_hop_is_answered_also_in_a_known_flow() {
    let site = site();
    for (family, (kind, quoted)) in BOTH.into_iter().zip([(11, 42), (3, 70)]) {
        let (task, own, server) = (family.host(HOSTS[0]), family.node(0), family.client(7));
        let request = udp(&*at(&task, 4000), &*at(&server, 80)).payload("a token, please");
        let snat = at(&own, source_port(family, &send(&site, 0, request.clone()).frame));
        assert_eq!(send(&site, 0, request.clone().ttl(2)).drops, [].into());
        let last = request.ttl(1).macs(mac(HOSTS[0]), ROUTER);
        let error = icmp_error(&*own, &*task, kind, 0, [0; 4], last.clone().truncate(quoted));
        let expect = redirects(error.id(0).macs(ROUTER, mac(HOSTS[0]))).refused(TtlExceeded);
        check(&site.nodes[0], from_task(0), "from a task", last, &expect);

        // As EC2 answers with a token, and as a client's probe arrives.
        let (reply, probe) = (udp(&*at(&server, 80), &*snat), tcp(&*at(&server, 5000), &*at(&own, 8080)).syn());
        for packet in [reply.payload("this is it"), probe].map(|packet| packet.macs(CLIENT_MAC, uplink_mac(0))) {
            for hook in [XDP, BULK] {
                assert_eq!(site.nodes[0].run(hook, &packet.clone().ttl(2).build()).unwrap().drops, [].into());
                let last = packet.clone().ttl(1);
                let error = icmp_error(&*own, &*server, kind, 0, [0; 4], last.clone().truncate(quoted));
                let seen = site.nodes[0].run(hook, &last.build()).unwrap();
                assert_eq!(seen.drops, [(TtlExceeded, 1)].into(), "{family:?} {hook:?}");
                harness::assert_packet_eq(seen.frame, error.id(0).macs(uplink_mac(0), CLIENT_MAC));
            }
        }
    }
}

#[test]
fn the_longest_rule_for_egress_wins_and_of_equal_ones_that_of_the_task() {
    let mut site = site();
    assert_eq!(fate(&site, 0, "198.51.100.7"), None);
    site.topology.egress = vec![
        rules(None, "198.51.100.0/24 198.51.100.9 ::/0", "198.51.100.8"),
        rules(Some(1), "198.51.100.8", "198.51.100.0/24"),
    ];
    site.apply();
    for (to, expected) in [
        ("198.51.100.7", [true, false]),
        ("198.51.100.8", [false, true]),
        ("198.51.100.9", [true, true]),
        ("192.0.2.200", [false, false]),
        ("2001:db8:c::7", [true, true]),
    ] {
        assert_eq!([0, 1].map(|task| fate(&site, task, to)), expected.map(|bans| bans.then_some(EgressBanned)), "{to}");
    }
    site.topology.egress.clear();
    site.apply();
    assert_eq!(fate(&site, 0, "198.51.100.7"), None);
}

#[test]
fn a_network_hides_its_subnet_from_no_task_of_another() {
    let mut site = site();
    site.topology.more_networks = vec![("green", 0x1003, &["198.51.100.0/24", "2001:db8:c::/64"])];
    site.apply();
    assert_eq!(BOTH.map(|family| fate(&site, 0, &family.client(7))), [None; 2]);
}

#[test]
fn no_flow_gets_the_port_that_azure_does_not_carry() {
    let mut site = site();
    site.topology.masquerade_ports = Some(PortRange { first: 65_330, last: 65_331 });
    site.apply();
    for peer in 1..20 {
        let sent = send(&site, 0, udp(&*at("10.0.0.11", 4000 + u16::from(peer)), &*at(&V4.client(peer), 53)));
        assert_eq!(source_port(V4, &sent.frame), 65_331);
    }
}

#[test]
fn a_connection_waits_for_its_route_and_address_and_is_reset_when_that_is_gone_for_good() {
    let mut site = site();
    let segment = || tcp("10.0.0.11:4000", "198.51.100.7:443");
    assert_eq!(send(&site, 0, segment().syn()).drops, [].into());
    let (desired, mut facts) = (site.topology.desired(0), site.topology.facts(0));
    let own = V4.node(0).parse().unwrap();
    let routes = std::mem::take(&mut facts.routes);
    facts.addresses.remove(&own);
    facts.lost_addresses.insert(own);
    for (action, reason) in [(Action::Drop, NoRoute), (Action::Redirect, UnknownFlow)] {
        site.nodes[0].apply(&desired, &facts).unwrap();
        site.nodes[0].age_flows(2).unwrap();
        let seen = send(&site, 0, segment().ack(1));
        assert_eq!((seen.action, seen.drops), (action, [(reason, 1)].into()));
        facts.lost_addresses.clear();
        facts.routes.clone_from(&routes);
    }
}

#[test]
fn a_task_sends_nothing_from_a_port_that_it_has_lost() {
    let mut site = site();
    let request = udp("198.51.100.7:4000", "192.0.2.1:5353").macs(CLIENT_MAC, uplink_mac(0));
    site.nodes[0].run(XDP, &request.build()).unwrap();
    let drops = |site: &Site| {
        site.nodes[0].invalidate_cache().unwrap();
        send(site, 2, udp("10.0.0.21:53", "198.51.100.7:4000")).drops
    };
    assert_eq!(drops(&site), [].into());
    let port = site.topology.services[0].ports.pop().unwrap();
    site.apply();
    assert_eq!(drops(&site), [(NotPublished, 1)].into(), "unpublished");
    let mut other = site.topology.services[0].clone();
    (other.name, other.vips, other.ports) = ("other".to_owned(), Vec::new(), vec![port]);
    site.topology.services.push(other);
    site.apply();
    assert_eq!(drops(&site), [(NotPublished, 1)].into(), "given to another service");
}

#[test]
fn a_new_backend_may_answer_between_any_two_writes_of_the_maps() {
    let mut site = Site::new(Topology::new(V4, &[web(0, HOSTS[0]), red(0, HOSTS[1])]).with_web(), 1);
    let topology = Topology::new(V4, &[web(0, HOSTS[0]), web(0, HOSTS[1])]).with_web();
    let (mut ports, mut answered) = (4000.., 0);
    for change in site.nodes[0].plan(&topology.desired(0), &topology.facts(0)) {
        site.nodes[0].write(change).unwrap();
        for client in ports.by_ref().take(16).map(|port| at("198.51.100.7", port)) {
            let request = udp(&*client, "192.0.2.1:5353").macs(CLIENT_MAC, uplink_mac(0));
            if site.nodes[0].run(XDP, &request.build()).unwrap().frame[..6] == mac(HOSTS[1]) {
                assert_eq!(send(&site, 1, udp("10.0.0.12:53", &*client)).drops, [].into());
                answered += 1;
            }
        }
    }
    assert!(answered > 0);
}

#[test]
fn a_vip_answers_at_the_mac_of_the_task_that_had_its_address() {
    let site = site();
    for family in BOTH {
        let from = at(&family.host(HOSTS[0]), 4000);
        let sent = tcp(&*from, &*at(&family.host(VIP), 80)).syn().macs(mac(HOSTS[0]), mac(VIP));
        let delivered = tcp(&*from, &*at(&family.host(HOSTS[2]), 80)).syn().macs(ROUTER, mac(HOSTS[2]));
        check(&site.nodes[0], from_task(0), "stale", sent, &redirects(delivered).counting(&[Vip, Local, FlowNew]));
    }
}

#[test]
fn a_datagram_of_the_node_that_its_task_cannot_take_gets_an_error_with_the_mtu() {
    let site = site();
    let datagram = |len| udp("192.0.2.1:4000", "192.0.2.1:5353").payload(vec![0; len]).macs([0; 6], [0; 6]);
    assert_eq!(site.nodes[0].run(Hook::Host, &datagram(1472).build()).unwrap().drops, [].into());
    let seen = site.nodes[0].run(Hook::Host, &datagram(1473).build()).unwrap();
    assert_eq!(seen.drops, [(TooBig, 1)].into());
    assert!(harness::describe(&seen.frame).contains("fragmentation needed, mtu 1500 checksum ok"));
}

#[test]
fn a_task_learns_the_mtu_of_the_interface_that_its_reply_leaves_by() {
    for (nodes, family) in [1, 2].into_iter().flat_map(|nodes| BOTH.map(|family| (nodes, family))) {
        let mut site = Site::new(Topology::new(V4, &[web(nodes - 1, HOSTS[2])]).with_web(), nodes);
        let mut facts = site.topology.facts(0);
        facts.interfaces.values_mut().for_each(|interface| interface.mtu = 1300);
        site.nodes[0].apply(&site.topology.desired(0), &facts).unwrap();
        let (entry, home) = (&site.nodes[0], &site.nodes[nodes - 1]);
        let pass = |hops: &[(&Node, Hook)], frame| {
            hops.iter().fold(frame, |frame: Vec<u8>, (node, hook)| node.run(*hook, &frame).unwrap().frame)
        };
        let (client, task) = (at(&family.client(7), 4000), at(&family.host(HOSTS[2]), 53));
        let request = udp(&*client, &*at(&family.node(0), 5353)).macs(CLIENT_MAC, uplink_mac(0));
        pass(&[(entry, BULK), (home, BULK)][..nodes], request.build());
        let reply = |len: usize| {
            let payload = vec![0; len - if family == V4 { 28 } else { 48 }];
            udp(&*task, &*client).payload(payload).macs(mac(HOSTS[2]), ROUTER).build()
        };
        let there_and_back = [(home, from_task(0)), (entry, BULK), (home, BULK)];
        // The second is in the flow cache.
        for _ in 0..2 {
            assert_eq!(pass(&there_and_back[..nodes], reply(1300)).len(), 1314);
        }
        let error = pass(&there_and_back[..2 * nodes - 1], reply(1301));
        let said = harness::describe(&error);
        assert!(error.starts_with(&mac(HOSTS[2])) && said.contains("mtu 1300 checksum ok"), "{nodes} nodes: {said}");
        assert!(said.contains(&format!("> {} ", family.host(HOSTS[2]))), "{nodes} nodes: {said}");
    }
}
