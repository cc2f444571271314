//! ACLs and bind addresses of published ports.

use harness::packet::udp;
use harness::prog_test_run::{Action, Hook};
use mesh_common::counter::Counter::{FlowNew, Local};
use mesh_common::drop::DropReason::{Banned, NotAdmitted};
use mesh_daemon::datapath::desired::{Bind, Port};

use crate::check::{check, drops, left_to_the_host, redirects};
use crate::fixtures::{BOTH, BULK, CLIENT_MAC, Family, ROUTER, Site, Topology, V4, V6, XDP, at, mac, uplink_mac, web};

const TASK: u8 = 21;

/// One node with the one task, whose port 5353 has these conditions.
fn site(change: impl Fn(&mut Port)) -> Site {
    let mut topology = Topology::new(V4, &[web(0, TASK)]).with_web();
    change(&mut topology.services[0].ports[1]);
    Site::new(topology, 1)
}

/// Each client connects to the port, from a port of its own that no other row has: who gets in?
#[track_caller]
fn check_clients(site: &Site, rows: &[(Family, u8, bool)]) {
    let reason = if site.topology.ban.is_empty() { NotAdmitted } else { Banned };
    for (hook, port) in [(XDP, 40000), (BULK, 40001)] {
        for (family, client, gets_in) in rows {
            let client = at(&family.client(*client), port);
            let ask = udp(&*client, &*at(&family.node(0), 5353)).macs(CLIENT_MAC, uplink_mac(0));
            let arrives = udp(&*client, &*at(&family.host(TASK), 53)).macs(ROUTER, mac(TASK));
            let expect = if *gets_in { redirects(arrives).counting(&[FlowNew, Local]) } else { drops(reason) };
            check(&site.nodes[0], hook, &client, ask, &expect);
        }
    }
}

#[test]
fn the_smallest_subnet_that_has_a_client_says_whether_it_gets_in() {
    let subnets = |texts: &[&str]| texts.iter().map(|text| text.parse().unwrap()).collect::<Vec<_>>();
    let mut site = site(|port| {
        port.allow = subnets(&["198.51.100.0/24", "198.51.100.17/32", "2001:db8:c::7/128"]);
        port.deny = subnets(&["198.51.100.16/28"]);
    });
    check_clients(
        &site,
        &[(V4, 7, true), (V4, 16, false), (V4, 17, true), (V4, 32, true), (V6, 7, true), (V6, 8, false)],
    );
    // Where nobody is allowed by name, all are who are not denied.
    let port = &mut site.topology.services[0].ports[1];
    (port.allow, port.deny) = (Vec::new(), subnets(&["198.51.100.7/32"]));
    site.apply();
    check_clients(&site, &[(V4, 7, false), (V4, 8, true), (V6, 8, true)]);
    site.topology.services[0].ports[1].deny.clear();
    site.apply();
    assert!(
        site.nodes[0].tables().acl.keys().all(|key| key.acl_addr.list == mesh_common::service::AclKey::SHARED_ADDRS)
    );
    check_clients(&site, &[(V4, 9, true)]);
}

#[test]
fn a_ban_holds_for_flows_that_are_there_and_for_its_own_family() {
    let mut site = site(|_| {});
    check_clients(&site, &[(V4, 16, true)]);
    site.topology.ban = ["198.51.100.16/28", "::/0"].map(|subnet| subnet.parse().unwrap()).to_vec();
    site.topology.admit = vec!["198.51.100.17/32".parse().unwrap()];
    site.apply();
    check_clients(&site, &[(V4, 16, false), (V4, 17, true), (V4, 32, true), (V6, 7, false)]);
}

#[test]
fn what_the_node_says_itself_comes_from_its_own_address() {
    let lists = [("192.0.2.1/32", V4, true), ("192.0.2.2/32", V4, false), ("2001:db8::/64", V6, true)];
    for (allowed, family, gets_in) in lists {
        let site = site(|port| port.allow = vec![allowed.parse().unwrap()]);
        let node = &site.nodes[0];
        let own = family.node(0);
        for loopback in [false, true] {
            let name = match (loopback, family) {
                (false, _) => own.clone(),
                (true, V4) => "127.0.0.1".to_owned(),
                (true, V6) => "::1".to_owned(),
            };
            let ask = udp(&*at(&name, 40000), &*at(&name, 5353)).macs([0; 6], [0; 6]);
            let snat = node.run(Hook::HostSnat, &ask.build()).unwrap();
            let outcome = node.run(Hook::Host, &snat.frame).unwrap();
            let drops: Vec<_> = outcome.drops.into_keys().collect();
            let expect = if gets_in { (Action::Redirect, vec![]) } else { (Action::Drop, vec![NotAdmitted]) };
            assert_eq!((outcome.action, drops), expect, "{name}, of {allowed}");
        }
    }
}

#[test]
fn a_port_answers_only_where_it_is_bound() {
    let rows = [
        (Bind::from("192.0.2.1".to_owned()), [true, false]),
        (Bind::from("2001:db8::/64".to_owned()), [false, true]),
        (Bind::from("uplink".to_owned()), [true, true]),
        (Bind::from("0.0.0.0".to_owned()), [true, false]),
        (Bind::from("eth9".to_owned()), [false, false]),
    ];
    for (bind, answers) in rows {
        let site = site(|port| port.bind = vec![bind.clone()]);
        for (family, answers) in BOTH.into_iter().zip(answers) {
            if answers {
                check_clients(&site, &[(family, 7, true)]);
                continue;
            }
            let ask = udp(&*at(&family.client(7), 1), &*at(&family.node(0), 5353)).macs(CLIENT_MAC, uplink_mac(0));
            check(&site.nodes[0], BULK, &format!("{bind:?} {family:?}"), ask, &left_to_the_host(BULK));
        }
    }
}

#[test]
fn a_port_that_is_bound_to_an_interface_takes_nobody_who_comes_by_another() {
    for (bind, action) in [("uplink", Action::Pass), ("192.0.2.1", Action::Redirect)] {
        let site = site(|port| port.bind = vec![Bind::from(bind.to_owned())]);
        let ask = udp("198.51.100.7:1", "192.0.2.1:5353").macs(CLIENT_MAC, uplink_mac(0)).build();
        assert_eq!(site.nodes[0].run(Hook::Bulk(crate::fixtures::UPLINK + 2), &ask).unwrap().action, action, "{bind}");
    }
}

#[test]
fn a_bound_port_answers_when_another_interface_repeats_its_address() {
    let mut site = site(|port| port.bind = vec![Bind::from("uplink".to_owned())]);
    let mut facts = site.topology.facts(0);
    facts.holders.extend(facts.addresses.clone());
    facts.addresses.values_mut().for_each(|ifindex| *ifindex += 2);
    site.nodes[0].apply(&site.topology.desired(0), &facts).unwrap();
    check_clients(&site, &[(V4, 7, true), (V6, 7, true)]);
}

#[test]
fn a_flooded_frame_for_another_machine_is_not_served() {
    let site = site(|_| {});
    for (hook, port) in [(XDP, 40000), (BULK, 40001)] {
        for family in BOTH {
            let client = at(&family.client(7), port);
            let ask = |to| udp(&*client, &*at(&family.node(0), 5353)).macs(CLIENT_MAC, to);
            check(&site.nodes[0], hook, "for another machine", ask(uplink_mac(1)), &left_to_the_host(hook));
            let arrives = udp(&*client, &*at(&family.host(TASK), 53)).macs(ROUTER, mac(TASK));
            let served = redirects(arrives).counting(&[FlowNew, Local]);
            check(&site.nodes[0], hook, "the same flow for this one", ask(uplink_mac(0)), &served);
        }
    }
}
