//! An encrypted network, under a kernel that can: `cargo xtask test kernels --long`.

use std::net::IpAddr;

use harness::clients::{Ping, ask, iperf3};
use harness::meshd::{State, TaskSpec};
use harness::{Capture, Plan, Transport, describe, servers};

use super::restart::without_loss;
use super::{assert_no_drops, assert_pings, cluster};

const SECRETS: &[&str] = &[
    "the first secret of this cluster, which is long",
    "the second secret of this cluster, a longer one",
    "the third secret of this cluster, and no shorter",
    "the fourth secret of this cluster, as they all are",
];
const WEB: &str = "[[services]]\nname = \"web\"\nnetwork = \"net\"\nvips = [\"10.0.9.100\", \"fd00:9::100\"]\n";

fn state(underlay_v6: bool) -> State {
    let tasks = vec![TaskSpec::new("one", 0, 2), TaskSpec::new("two", 1, 3).of("web")];
    State { underlay_v6, tasks, services: WEB.to_owned(), secrets: &SECRETS[..1], ..State::default() }
}

#[track_caller]
fn check(underlay_v6: bool) {
    let cluster = cluster(&Plan::default(), state(underlay_v6), &[]);
    let (one, two) = (&cluster.tasks[0].ns, &cluster.tasks[1].ns);
    let mut wire = Capture::start(&cluster.bed.wire, &cluster.bed.nodes[1].port, "").unwrap();
    let _whoami = servers::whoami(two, "two", 7000).unwrap();
    let _iperf3 = servers::iperf3(two, 5201).unwrap();
    let vips: [IpAddr; 2] = [[10, 0, 9, 100].into(), [0xfd00, 9, 0, 0, 0, 0, 0, 0x100].into()];
    for (address, vip) in cluster.state.tasks[1].addresses().into_iter().zip(vips) {
        assert_pings(one, address, &Ping { count: 20, ..Ping::default() });
        assert_pings(one, address, &Ping { size: 4000, ..Ping::default() });
        for (transport, to) in [(Transport::Tcp, address), (Transport::Udp, address), (Transport::Tcp, vip)] {
            assert_eq!(ask(one, transport, to, 7000).unwrap().name, "two", "{transport:?} to {to}");
        }
        let measured = iperf3(one, address, 5201, &["-n", "2M"]).unwrap();
        assert!(measured.sent >= 2 << 20, "{measured:?}");
    }
    let frames: Vec<_> = wire.stop().unwrap().iter().map(|frame| describe(frame)).collect();
    for text in &frames {
        assert!(!text.contains("vxlan") && !text.contains("10.0.9."), "in the clear: {text}");
    }
    assert!(frames.len() > 1000, "only {} frames", frames.len());
    assert_no_drops(&cluster);
}

#[test]
#[ignore = "takes minutes, and ESP: `cargo xtask test kernels --long`"]
fn nothing_of_an_encrypted_network_is_on_the_wire() {
    check(false);
}

#[test]
#[ignore = "takes minutes, and ESP: `cargo xtask test kernels --long`"]
fn nor_over_an_ipv6_underlay() {
    check(true);
}

#[test]
#[ignore = "takes minutes, and ESP: `cargo xtask test kernels --long`"]
fn no_packet_is_lost_while_keys_change_and_daemons_restart() {
    let mut cluster = cluster(&Plan::default(), state(false), &[]);
    assert_pings(&cluster.tasks[0].ns, cluster.state.tasks[1].addresses()[0], &Ping::default());
    // An emulated processor encrypts some hundred packets a second.
    without_loss(&mut cluster, 2000, |cluster| {
        for ring in [0..2, 0..3, 1..4] {
            cluster.apply(State { secrets: &SECRETS[ring], ..state(false) }).unwrap();
        }
        for meshd in &mut cluster.meshd {
            meshd.kill().unwrap();
            meshd.start().unwrap();
        }
    });
    assert_no_drops(&cluster);
}
