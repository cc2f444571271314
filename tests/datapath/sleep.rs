//! Services that hold the first packets of their clients.

use harness::packet::{tcp, udp};
use harness::prog_test_run::Action;
use mesh_common::drop::DropReason::{Asleep, NotAllowed};
use mesh_common::limits;
use mesh_daemon::access_rule::AccessRule;
use mesh_daemon::datapath::desired::access::Sleeper;

use crate::fixtures::{
    BOTH, BULK, CLIENT_MAC, ROUTER, Site, Topology, V4, VIP, XDP, at, from_task, mac, red, uplink_mac, web,
};

/// `web` allows 11, and its only task takes no new flows.
fn site() -> Site {
    let mut topology = Topology::new(V4, &[red(0, 11), red(0, 12), web(0, 21)]).with_web();
    topology.rules.insert("web", AccessRule { sources: ["host11".to_owned()].into(), is_audit: false });
    topology.sleepers.push(Sleeper { name: "web".to_owned(), holds: true, network: None });
    Site::new(topology, 1)
}

#[test]
fn only_the_first_packet_of_an_allowed_client_is_held() {
    let site = site();
    for family in BOTH {
        for (index, from, reason) in [(0, 11, Asleep), (1, 12, NotAllowed)] {
            let (src, dst) = (at(&family.host(from), 40_000), at(&family.host(VIP), 80));
            for packet in [tcp(&*src, &*dst).syn(), udp(&*src, &*dst)] {
                let outcome = site.nodes[0].run(from_task(index), &packet.macs(mac(from), ROUTER).build()).unwrap();
                assert_eq!(Vec::from_iter(outcome.drops.into_keys()), [reason]);
                assert_eq!(outcome.action == Action::Drop, reason == Asleep);
            }
        }
    }
    assert_eq!(site.nodes[0].held().unwrap(), 4);
}

#[test]
fn a_flood_sends_the_daemon_few_packets_and_open_connections_go_on() {
    let mut site = site();
    let segment = |port| tcp(&*at(&V4.client(9), port), &*at(&V4.node(0), 8080)).macs(CLIENT_MAC, uplink_mac(0));
    for holds in [false, true] {
        site.topology.sleepers[0].holds = holds;
        site.apply();
        let packet = if holds { segment(40_000).ack(1) } else { segment(40_000).syn() };
        assert!(site.nodes[0].run(BULK, &packet.build()).unwrap().drops.is_empty());
    }
    let (syn, begun) = (segment(40_001).syn().build(), std::time::Instant::now());
    assert_eq!(site.nodes[0].run(XDP, &syn).unwrap().action, Action::Pass);
    assert_eq!(site.nodes[0].flood(BULK, &syn, 1000).unwrap().drops[&Asleep], 1000);
    let most = limits::HELD_PER_SECOND as usize * (begun.elapsed().as_secs() as usize + 2);
    assert!((1..=most).contains(&site.nodes[0].held().unwrap()));
}
