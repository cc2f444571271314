//! ICMP errors about service traffic are translated and reach the sender of the embedded packet.

use harness::Packet;
use harness::packet::{icmp_error, tcp, udp};
use mesh_common::counter::Counter::{DecapTc, ErrorReturned, Forwarded, Local, Reply, ReplyForwarded, Vip};
use mesh_common::drop::DropReason::{SpoofedAddress, SpoofedReply, UnknownFlow};

use crate::check::{check, drops, left_to_the_host, passes, redirects, turns_back};
use crate::fixtures::{
    BOTH, BULK, CLIENT_MAC, Family, INGRESS, RED, ROUTER, Site, Topology, V4, VIP, XDP, at, from_task, mac, red,
    uplink_mac, web,
};

const CLIENT: u8 = 11;
const TASK: u8 = 21;
const PORT: u16 = 40000;

type Ask = fn(&str, &str) -> Packet;

/// A protocol: name, published port, target port, what opens a flow, what answers.
type Exchange = (&'static str, u16, u16, Ask, Ask);

const EXCHANGES: [Exchange; 2] = [
    ("tcp", 8080, 80, |src, dst| tcp(src, dst).syn(), |src, dst| tcp(src, dst).ack(2)),
    ("udp", 5353, 53, |src, dst| udp(src, dst).payload("hello"), |src, dst| udp(src, dst).payload("hi")),
];

/// "Too big" and "unreachable": kind, code, the four bytes behind the checksum.
fn kinds(family: Family) -> [(u8, u8, [u8; 4]); 2] {
    match family {
        V4 => [(3, 4, [0, 0, 5, 0]), (3, 3, [0; 4])],
        Family::V6 => [(2, 0, [0, 0, 5, 0]), (1, 4, [0; 4])],
    }
}

/// A packet as an error quotes it at least: its network header and eight bytes. What a program changed of it has
/// the checksum that it had before, which lies among those eight of UDP.
fn quote(family: Family, packet: Packet, before: &Packet) -> Vec<u8> {
    let header = 14 + if family == V4 { 20 } else { 40 };
    let (mut bytes, before) = (packet.build(), before.build());
    if bytes[if family == V4 { 23 } else { 20 }] == 17 {
        bytes[header + 6..header + 8].copy_from_slice(&before[header + 6..header + 8]);
    }
    bytes.truncate(header + 8);
    bytes
}

#[test]
fn an_icmp_error_of_a_router_reaches_the_task_behind_a_published_port() {
    for underlay in BOTH {
        let site = Site::new(Topology::new(underlay, &[web(1, TASK)]).with_web(), 2);
        let [entry, home] = &site.nodes[..] else { panic!("two nodes") };
        for family in BOTH {
            for (name, published, target, ask, answer) in EXCHANGES {
                let (client, router) = (at(&family.client(7), PORT), family.client(99));
                let (orig_dst, task) = (at(&family.node(0), published), at(&family.host(TASK), target));
                let said = answer(&orig_dst, &client);
                for (kind, code, rest) in kinds(family) {
                    let row = &format!("{name} {family:?} over {underlay:?}, type {kind}");
                    let quoted = quote(family, said.clone(), &said);
                    let error = icmp_error(&*router, &*family.node(0), kind, code, rest, quoted.clone());
                    let comes = error.clone().macs(CLIENT_MAC, uplink_mac(0));
                    let seen = entry.run(BULK, &comes.build()).unwrap().frame;
                    let outer = site.topology.our_tunnel((0, 1), INGRESS, error.macs(ROUTER, mac(TASK)), &seen);
                    check(entry, XDP, row, comes.clone(), &passes());
                    check(entry, BULK, row, comes, &turns_back(&*outer).counting(&[Forwarded]));

                    check(home, XDP, row, &*outer, &passes());
                    if kind == kinds(family)[0].0 && code == kinds(family)[0].1 {
                        let unknown = drops(UnknownFlow).counting(&[DecapTc]);
                        check(home, BULK, row, &*outer, &unknown);
                        let opens = ask(&client, &orig_dst).macs(CLIENT_MAC, uplink_mac(0));
                        let opens = entry.run(XDP, &opens.build()).unwrap().frame;
                        home.run(if name == "tcp" { BULK } else { XDP }, &opens).unwrap();
                    }
                    let meant = quote(family, answer(&task, &client), &said);
                    let report = icmp_error(&*router, &*family.host(TASK), kind, code, rest, meant);
                    let report = redirects(report.macs(ROUTER, mac(TASK)));
                    check(home, BULK, row, outer, &report.counting(&[DecapTc, ErrorReturned, Local]));
                }
            }
        }
    }
}

#[test]
fn an_icmp_error_of_a_task_reaches_the_client_of_a_published_port() {
    for nodes in [1, 2] {
        let site = Site::new(Topology::new(V4, &[web(nodes - 1, TASK)]).with_web(), nodes);
        let (entry, home) = (&site.nodes[0], &site.nodes[nodes - 1]);
        for family in BOTH {
            let (_, published, target, ask, _) = EXCHANGES[1];
            let client = at(&family.client(7), PORT);
            let (orig_dst, task) = (at(&family.node(0), published), at(&family.host(TASK), target));
            let asked = ask(&client, &orig_dst);
            let mut arrives = entry.run(XDP, &asked.clone().macs(CLIENT_MAC, uplink_mac(0)).build()).unwrap().frame;
            if nodes == 2 {
                arrives = home.run(XDP, &arrives).unwrap().frame;
            }
            let (kind, code, rest) = kinds(family)[1];
            let got = ask(&client, &task);
            assert_eq!(arrives, got.clone().macs(ROUTER, mac(TASK)).ttl(63).build());
            let quoted = quote(family, got.clone(), &got);
            let error = icmp_error(&*family.host(TASK), &*family.client(7), kind, code, rest, quoted);
            let report = icmp_error(&*family.node(0), &*family.client(7), kind, code, rest, quote(family, asked, &got));
            let (error, report) = (error.macs(mac(TASK), ROUTER), report.macs(mac(TASK), ROUTER));
            if nodes == 1 {
                check(home, from_task(0), "here", error, &redirects(report).counting(&[Reply, ErrorReturned]));
                continue;
            }
            let seen = home.run(from_task(0), &error.clone().build()).unwrap().frame;
            let outer = site.topology.our_tunnel((1, 0), INGRESS, report.clone(), &seen);
            check(home, from_task(0), "there", error, &redirects(&*outer).counting(&[Reply, ErrorReturned]));
            check(entry, BULK, "back", outer, &redirects(report).counting(&[ReplyForwarded]));
        }
    }
}

#[test]
fn icmp_errors_pass_between_a_vips_client_and_its_task() {
    for nodes in [1, 2] {
        let site = Site::new(Topology::new(V4, &[red(0, CLIENT), web(nodes - 1, TASK)]).with_web(), nodes);
        let (near, far) = (&site.nodes[0], &site.nodes[nodes - 1]);
        for family in BOTH {
            let (_, _, _, ask, answer) = EXCHANGES[1];
            let (client, vip, task) =
                (at(&family.host(CLIENT), PORT), at(&family.host(VIP), 9), at(&family.host(TASK), 9));
            let opens = near.run(from_task(0), &ask(&client, &vip).macs(mac(CLIENT), ROUTER).build()).unwrap().frame;
            if nodes == 2 {
                far.run(XDP, &opens).unwrap();
            }
            let (kind, code, rest) = kinds(family)[1];
            // The client about an answer.
            let (said, meant) = (answer(&vip, &client), answer(&task, &client));
            let quoted = quote(family, said.clone(), &said);
            let error = icmp_error(&*family.host(CLIENT), &*family.host(VIP), kind, code, rest, quoted);
            let report =
                icmp_error(&*family.host(CLIENT), &*family.host(TASK), kind, code, rest, quote(family, meant, &said));
            let (error, report) = (error.macs(mac(CLIENT), ROUTER), report.macs(ROUTER, mac(TASK)));
            if nodes == 1 {
                let report = redirects(report).counting(&[Vip, ErrorReturned, Local]);
                check(near, from_task(0), "client, near", error, &report);
            } else {
                let outer = near.run(from_task(0), &error.build()).unwrap().frame;
                let report = redirects(report).counting(&[DecapTc, ErrorReturned, Local]);
                check(far, BULK, "client, far", outer, &report);
            }
            // The task about a question.
            let (got, asked) = (ask(&client, &task), ask(&client, &vip));
            let quoted = quote(family, got.clone(), &got);
            let error = icmp_error(&*family.host(TASK), &*family.host(CLIENT), kind, code, rest, quoted);
            let report =
                icmp_error(&*family.host(VIP), &*family.host(CLIENT), kind, code, rest, quote(family, asked, &got));
            let (error, report) = (error.macs(mac(TASK), mac(CLIENT)), report.macs(mac(TASK), mac(CLIENT)));
            if nodes == 1 {
                let report = redirects(report).counting(&[Reply, ErrorReturned, Local]);
                check(near, from_task(1), "task, near", error, &report);
            } else {
                let outer = far.run(from_task(1), &error.build()).unwrap().frame;
                check(near, BULK, "task, far", outer, &redirects(report).counting(&[DecapTc]));
            }
        }
    }
}

#[test]
fn an_error_about_nothing_of_ours_is_not_taken() {
    let site = Site::new(Topology::new(V4, &[red(0, CLIENT), web(0, TASK)]).with_web(), 1);
    let node = &site.nodes[0];
    for family in BOTH {
        let (kind, code, rest) = kinds(family)[0];
        let (here, client) = (family.node(0), at(&family.client(7), PORT));
        let error = |from: &str, to: &str, about: Packet| {
            icmp_error(from, to, kind, code, rest, quote(family, about.clone(), &about))
        };
        let router = family.client(99);
        for (row, about) in [
            ("a port of the host", tcp(&*at(&here, 22), &*client)),
            ("another's packet", tcp(&*at(&family.node(1), 8080), &*client)),
        ] {
            let comes = error(&router, &here, about).macs(CLIENT_MAC, uplink_mac(0));
            check(node, BULK, row, comes, &left_to_the_host(BULK));
        }
        let unknown = error(&router, &here, tcp(&*at(&here, 8080), &*client)).macs(CLIENT_MAC, uplink_mac(0));
        check(node, BULK, "a flow that is over", unknown, &drops(UnknownFlow));
        // A task may speak for itself only.
        let other = error(&family.host(TASK), &family.client(7), udp(&*client, &*at(&family.host(CLIENT), 53)));
        check(node, from_task(1), "for another", other.macs(mac(TASK), ROUTER), &drops(SpoofedAddress));
        let lie = error(&router, &family.client(7), udp(&*client, &*at(&here, 5353))).macs(mac(TASK), ROUTER);
        let lie = site.topology.tunnel((1, 0), INGRESS, lie);
        check(node, BULK, "not from where it went", lie, &drops(SpoofedReply));
        let (own, other) = (family.host(CLIENT), family.host(13));
        let direct = error(&other, &own, udp(&*at(&own, 1), &*at(&other, 1))).macs(mac(13), mac(CLIENT));
        let comes = site.topology.tunnel((1, 0), RED, &direct);
        check(node, BULK, "between tasks", comes, &redirects(direct).counting(&[DecapTc]));
    }
}
