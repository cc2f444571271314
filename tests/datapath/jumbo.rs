//! Jumbo frames: in multi-buffer XDP only the first buffer is directly accessible.

use harness::packet::{icmp_too_big, udp};
use mesh_common::counter::Counter::{DecapXdp, FlowNew, Forwarded, Local};
use mesh_common::drop::DropReason::TooBig;

use crate::check::{check, redirects, turns_back};
use crate::fixtures::{BOTH, CLIENT_MAC, INGRESS, ROUTER, Site, Topology, V4, XDP, at, mac, uplink_mac, web};

const TASK: u8 = 21;
/// Bytes of the largest packet that fits into a tunnel.
const MAX_INNER_LEN: usize = 9000 - 50;

#[test]
fn a_frame_of_nine_thousand_bytes_goes_its_way_whole() {
    let site = Site::new(Topology { mtu: 9000, ..Topology::new(V4, &[web(1, TASK)]).with_web() }, 2);
    let [entry, home] = &site.nodes[..] else { panic!("two nodes") };
    for family in BOTH {
        let headers = if family == V4 { 28 } else { 48 };
        let (client, orig_dst) = (at(&family.client(7), 40000), at(&family.node(0), 5353));
        let ask = |size: usize| {
            udp(&*client, &*orig_dst).payload((0..=255).cycle().take(size - headers).collect::<Vec<u8>>())
        };
        let from_outside = |size| ask(size).macs(CLIENT_MAC, uplink_mac(0));
        // Just longer than what lies in place, and as long as can be.
        for size in [4000, MAX_INNER_LEN] {
            let row = format!("{size} {family:?}");
            let seen = entry.run(XDP, &from_outside(size).build()).unwrap().frame;
            let outer = site.topology.our_tunnel((0, 1), INGRESS, ask(size).macs(ROUTER, mac(TASK)), &seen);
            check(entry, XDP, &row, from_outside(size), &turns_back(&*outer).counting(&[Forwarded]));
            let arrives = udp(&*client, &*at(&family.host(TASK), 53))
                .payload((0..=255).cycle().take(size - headers).collect::<Vec<u8>>())
                .macs(ROUTER, mac(TASK));
            let counters: &[_] = if size == MAX_INNER_LEN { &[DecapXdp, Local] } else { &[DecapXdp, FlowNew, Local] };
            check(home, XDP, &row, outer, &redirects(arrives).counting(counters));
        }
        // Longer by one byte: the error takes the place of all of it.
        let ends = [&orig_dst, &client].map(|end| end.parse::<std::net::SocketAddr>().unwrap().ip());
        let quoted = 14 + headers;
        let answer =
            icmp_too_big(ends[0], ends[1], MAX_INNER_LEN as u16, from_outside(MAX_INNER_LEN + 1).truncate(quoted));
        let expect = turns_back(answer.id(0).macs(uplink_mac(0), CLIENT_MAC)).refused(TooBig);
        check(entry, XDP, "too long", from_outside(MAX_INNER_LEN + 1), &expect);
    }
}
