//! Jumbo frames: an MTU of 9000 bytes.

use std::net::IpAddr;

use harness::clients::{Ping, iperf3};
use harness::meshd::{State, TaskSpec};
use harness::{Plan, servers};

use super::mtu::{PORT, SERVICES};
use super::{addresses, assert_no_drops, assert_pings, cluster};

/// Native XDP takes frames that are longer than a page, at both ends of a tunnel and without one.
#[test]
fn long_frames_are_carried_whole() {
    let tasks = vec![TaskSpec::new("web1", 0, 2).of("web"), TaskSpec::new("other", 1, 3)];
    let state = State { services: SERVICES.to_owned(), tasks, jumbo: true, ..State::default() };
    let cluster = cluster(&Plan { mtu: 9000, ..Plan::default() }, state, &[]);
    let _server = servers::iperf3(&cluster.tasks[0].ns, PORT).unwrap();
    let client = &cluster.bed.clients[0].ns;
    for node in &cluster.bed.nodes {
        for address in addresses(node) {
            for more in [&["-u", "-l", "8800", "-b", "10M", "-n", "1M"][..], &["-n", "20M"]] {
                for way in [&[][..], &["-R"]] {
                    let sent = iperf3(client, address, PORT, &[more, way].concat()).unwrap();
                    assert!(sent.lost_datagrams <= sent.datagrams / 10, "{address} {more:?} {way:?}: {sent:?}");
                }
            }
        }
    }
    let long = Ping { size: 8900, dont_fragment: true, ..Ping::default() };
    for vip in ["10.0.9.100", "fd00:9::100"].map(|vip| vip.parse::<IpAddr>().unwrap()) {
        assert_pings(&cluster.tasks[1].ns, vip, &long);
    }
    // XDP took them, not TC in its place: the datagrams that came by the other node. TCP is left to be coalesced.
    let taken = cluster.meshd[0].counter("DecapXdp").unwrap();
    assert!(taken > 200, "{taken}");
    assert_no_drops(&cluster);
}
