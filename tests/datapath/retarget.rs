//! A published port whose target changes while tasks from before the change still run.

use harness::Packet;
use harness::packet::{tcp, udp};
use harness::prog_test_run::Hook;
use mesh_common::addr::Mac;
use mesh_common::counter::Counter::{Forwarded, HandedOn};
use mesh_common::drop::DropReason::UnknownFlow;

use crate::fixtures::{BULK, CLIENT_MAC, ROUTER, Site, Topology, V4, XDP, at, from_task, mac, uplink_mac, web};

const OLD: u8 = 21;
const NEW: u8 = 22;
const CLIENT: &str = "198.51.100.7";

fn request(port: u16) -> Packet {
    tcp(&*at(CLIENT, port), "192.0.2.1:8080").macs(CLIENT_MAC, uplink_mac(0))
}

/// The task and the port that a packet to node 0 reaches, there or on node 1.
#[track_caller]
fn reaches(site: &Site, hook: Hook, packet: &Packet) -> (u8, u16) {
    let mut seen = site.nodes[0].run(hook, &packet.build()).unwrap();
    if seen.counters.contains_key(&Forwarded) {
        seen = site.nodes[1].run(BULK, &seen.frame).unwrap();
    }
    assert!(seen.drops.is_empty() && !seen.counters.contains_key(&HandedOn), "{:?} {:?}", seen.drops, seen.counters);
    (seen.frame[5], u16::from_be_bytes([seen.frame[36], seen.frame[37]]))
}

/// Adds 2 to both target ports. The task `OLD` keeps the former ones.
fn retarget(site: &mut Site) {
    for port in &mut site.topology.services[0].ports {
        port.former_targets = vec![(Mac::ZERO, port.target), (Mac { bytes: mac(OLD) }, port.target)];
        port.target += 2;
    }
}

#[test]
fn each_task_gets_its_own_target_port_and_keeps_its_connections() {
    for (old_node, new_node) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
        let mut site = Site::new(Topology::new(V4, &[web(old_node, OLD)]).with_web(), 2);
        for port in 40000..40020 {
            assert_eq!(reaches(&site, XDP, &request(port).syn()), (OLD, 80));
        }
        retarget(&mut site);
        site.topology.tasks.push(web(new_node, NEW));
        site.apply();
        let opened: Vec<_> = (41000..41040).map(|port| reaches(&site, XDP, &request(port).syn())).collect();
        let ask = |port| udp(&*at(CLIENT, port), "192.0.2.1:5353").macs(CLIENT_MAC, uplink_mac(0));
        let asked: Vec<_> = (41000..41040).map(|port| reaches(&site, XDP, &ask(port))).collect();
        for (seen, expected) in [(&opened, [(OLD, 80), (NEW, 82)]), (&asked, [(OLD, 53), (NEW, 55)])] {
            assert!(
                seen.iter().all(|it| expected.contains(it)) && expected.iter().all(|it| seen.contains(it)),
                "{seen:?}"
            );
        }
        site.topology.tasks[0].draining = true;
        site.apply();
        // The second round comes from the flow cache.
        for hook in [XDP, XDP, BULK] {
            for (port, task) in (40000..40020).map(|port| (port, &(OLD, 80))).chain((41000..).zip(&opened)) {
                assert_eq!(reaches(&site, hook, &request(port).ack(1)), *task, "{old_node} {new_node} {port}");
            }
        }
        let reply = tcp(&*at(&V4.host(OLD), 80), &*at(CLIENT, 40000)).ack(1).macs(mac(OLD), ROUTER);
        let frame = site.nodes[old_node].run(from_task(0), &reply.build()).unwrap().frame;
        assert_eq!(frame[frame.len() - 20..][..2], 8080u16.to_be_bytes());
    }
}

#[test]
fn a_task_that_is_no_longer_outdated_gets_the_new_target_port_at_once() {
    let mut site = Site::new(Topology::new(V4, &[web(0, OLD)]).with_web(), 1);
    retarget(&mut site);
    site.apply();
    let ask = udp(&*at(CLIENT, 40000), "192.0.2.1:5353").macs(CLIENT_MAC, uplink_mac(0));
    for _ in 0..3 {
        assert_eq!(reaches(&site, XDP, &ask), (OLD, 53));
    }
    site.topology.services[0].ports[1].former_targets.pop();
    site.apply();
    assert_eq!(reaches(&site, XDP, &ask), (OLD, 55));
}

#[test]
fn a_lost_connection_is_not_handed_back_to_its_ingress_node() {
    let mut site = Site::new(Topology::new(V4, &[web(0, OLD), web(1, NEW)]).with_web(), 2);
    site.topology.tasks[0].draining = true;
    site.apply();
    for port in 40000..40020 {
        let forwarded = site.nodes[0].run(XDP, &request(port).ack(1).build()).unwrap().frame;
        let rejected = site.nodes[1].run(BULK, &forwarded).unwrap();
        assert_eq!(rejected.drops, [(UnknownFlow, 1)].into());
        let returned = site.nodes[0].run(BULK, &rejected.frame).unwrap();
        assert!(returned.drops.is_empty() && returned.frame[36..38] == port.to_be_bytes(), "{:?}", returned.drops);
    }
}
