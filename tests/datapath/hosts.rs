//! Coexistence with the host's network: ECN, bans, bonds, and another VXLAN device on the port.

use std::collections::BTreeSet;

use harness::packet::{arp_reply, arp_request, udp};
use harness::prog_test_run::{Action, Hook};
use mesh_common::counter::Counter::{DecapTc, DecapXdp, ErrorSuppressed, Local, NeighbourAnswered};
use mesh_common::drop::DropReason::{Congested, UnknownNeighbour};
use mesh_common::flow_view::ReplyRoute;

use crate::check::{check, drops, left_to_the_host, redirects, turns_back};
use crate::fixtures::{
    BOTH, BULK, CLIENT_MAC, RED, ROUTER, Site, Topology, UPLINK, V4, XDP, at, from_task, link, mac, red, uplink_mac,
    web,
};

fn site() -> Site {
    Site::new(Topology::new(V4, &[red(0, 11), web(0, 21), red(1, 13)]).with_web(), 1)
}

#[test]
fn marks_of_congestion_leave_a_tunnel_as_rfc_6040_says() {
    // Figure 4, by inner and outer field: 0 is Not-ECT, 1 ECT(1), 2 ECT(0), 3 CE.
    let table = [[Some(0), Some(0), Some(0), None], [1, 1, 1, 3].map(Some), [2, 1, 2, 3].map(Some), [Some(3); 4]];
    for underlay in BOTH {
        let site = Site::new(Topology::new(underlay, &[red(0, 11), red(1, 13)]), 1);
        for (family, hook, counter) in BOTH.into_iter().flat_map(|it| [(it, XDP, DecapXdp), (it, BULK, DecapTc)]) {
            let marked = |field: u8| {
                udp(&*at(&family.host(13), 1), &*at(&family.host(11), 7)).tos(0xb8 | field).macs(mac(13), mac(11))
            };
            for (inner, outer) in (0..16_u8).map(|both| (both / 4, both % 4)) {
                let after = table[usize::from(inner)][usize::from(outer)];
                let expect = after.map_or(drops(Congested), |field| redirects(marked(field)).counting(&[counter]));
                let packet = site.topology.tunnel((1, 0), RED, marked(inner)).tos(outer);
                check(&site.nodes[0], hook, &format!("{inner} in {outer}"), packet, &expect);
            }
        }
    }
}

#[test]
fn a_socket_has_one_outside_port_for_all_its_peers_and_none_that_a_program_has() {
    let site = site();
    let outside_port = |peer: u8| {
        let sent = udp("10.0.0.11:4000", &*at(&V4.client(peer), 3000 + u16::from(peer))).macs(mac(11), ROUTER).build();
        site.nodes[0].run(from_task(0), &sent).unwrap();
        site.topology.source_port(&site.nodes[0].run(Hook::Egress(link(0)), &sent).unwrap().frame)
    };
    let ports = || Vec::from_iter((1..20).map(outside_port).collect::<BTreeSet<_>>());
    let [first] = ports()[..] else { panic!("several ports") };
    site.nodes[0].forget().unwrap();
    let _program = std::net::UdpSocket::bind(("0.0.0.0", first)).unwrap();
    let [second] = ports()[..] else { panic!("several ports beside a program") };
    assert!(first >= 49_152 && second >= 49_152 && first != second, "{first} {second}");
}

#[test]
fn on_a_shared_port_frames_for_no_task_of_ours_are_the_other_devices() {
    let mut site = site();
    let mut facts = site.topology.facts(0);
    facts.vxlan_ports.insert(4789);
    site.nodes[0].apply(&site.topology.desired(0), &facts).unwrap();
    let inner = |to| udp("10.0.0.13:1", "10.0.0.11:7").macs(mac(13), to);
    for (hook, counter) in [(XDP, DecapXdp), (BULK, DecapTc)] {
        for (row, vni, to, expect) in [
            ("ours", RED, mac(11), redirects(inner(mac(11))).counting(&[counter])),
            ("another network", 99, mac(11), left_to_the_host(hook)),
            ("our number, their container", RED, mac(99), left_to_the_host(hook)),
            ("our number, their broadcast", RED, [0xff; 6], left_to_the_host(hook)),
        ] {
            check(&site.nodes[0], hook, row, site.topology.tunnel((1, 0), vni, inner(to)), &expect);
        }
    }
}

#[test]
fn the_router_answers_for_a_client_in_the_subnet_of_a_backend() {
    let site = site();
    let node = &site.nodes[0];
    let answer = turns_back(arp_reply(ROUTER, "10.0.0.50", mac(21), "10.0.0.21")).counting(&[NeighbourAnswered]);
    check(node, from_task(1), "a backend", arp_request(mac(21), "10.0.0.21", "10.0.0.50"), &answer);
    check(node, from_task(0), "another task", arp_request(mac(11), "10.0.0.11", "10.0.0.50"), &drops(UnknownNeighbour));
    let sent = |to| udp("10.0.0.21:1", "10.0.0.11:7").macs(mac(21), to);
    check(
        node,
        from_task(1),
        "a task has that address later",
        sent(ROUTER),
        &redirects(sent(mac(11))).counting(&[Local]),
    );
}

#[test]
fn a_client_that_comes_by_a_member_of_a_bond_is_answered_by_the_bond() {
    let site = site();
    let ask = udp("198.51.100.7:1", "192.0.2.1:5353").macs(CLIENT_MAC, uplink_mac(0));
    site.nodes[0].run(Hook::Underlay(UPLINK + 2), &ask.build()).unwrap();
    assert_eq!(
        site.nodes[0].flows().unwrap().iter().map(|flow| ReplyRoute::from(flow.detail).interface()).collect::<Vec<_>>(),
        [UPLINK]
    );
}

#[test]
fn a_flood_at_a_port_without_tasks_is_not_answered_packet_by_packet() {
    let site = Site::new(Topology::new(V4, &[]).with_web(), 1);
    let ask = udp("198.51.100.7:1", "192.0.2.1:5353").macs(CLIENT_MAC, uplink_mac(0)).build();
    assert_eq!(site.nodes[0].run(XDP, &ask).unwrap().action, Action::Tx);
    let counters = site.nodes[0].flood(BULK, &ask, 20_000).unwrap().counters;
    assert!(counters.contains_key(&ErrorSuppressed), "{counters:?}");
}
