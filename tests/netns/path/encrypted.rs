//! An encrypted network, under a kernel that can: `cargo xtask test kernels --long`.

use std::net::IpAddr;

use harness::clients::{Ping, ask, iperf3};
use harness::meshd::{State, TaskSpec};
use harness::{Capture, Plan, Transport, describe, servers};

use super::restart::without_loss;
use super::{addresses, assert_no_drops, assert_pings, cluster};

const SECRETS: &[&str] = &[
    "the first secret of this cluster, which is long",
    "the second secret of this cluster, a longer one",
    "the third secret of this cluster, and no shorter",
    "the fourth secret of this cluster, as they all are",
];
const WEB: &str = "[[services]]\nname = \"web\"\nnetwork = \"net\"\nvips = [\"10.0.9.100\", \"fd00:9::100\"]\n\
    encrypted = true\nports = [{ published = 8080, target = 7000 }, { protocol = \"udp\", published = 8080, target = 7000 }, \
    { published = 5201, target = 5201 }]\n";

fn state(underlay_v6: bool) -> State {
    let tasks = vec![TaskSpec::new("one", 0, 2), TaskSpec::new("two", 1, 3).of("web")];
    State { underlay_v6, tasks, services: WEB.to_owned(), secrets: &SECRETS[..1], ..State::default() }
}

/// Whether the frame is ESP, in UDP to this port if there is one.
fn is_esp(frame: &[u8], udp_port: Option<u16>) -> bool {
    let (protocol, payload) = if frame[12] == 0x86 { (frame[20], &frame[54..]) } else { (frame[23], &frame[34..]) };
    udp_port.map_or(protocol == 50, |port| protocol == 17 && payload[2..4] == port.to_be_bytes())
}

#[track_caller]
fn check(underlay_v6: bool, esp_udp_port: Option<u16>) {
    let cluster = cluster(&Plan { clients: 1, ..Plan::default() }, State { esp_udp_port, ..state(underlay_v6) }, &[]);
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
    let (client, entry) = (&cluster.bed.clients[0], &cluster.bed.nodes[0]);
    for address in addresses(entry) {
        for from in [&client.ns, &entry.ns] {
            for transport in [Transport::Tcp, Transport::Udp] {
                let answer = ask(from, transport, address, 8080);
                assert_eq!(
                    answer.map(|it| it.name).ok().as_deref(),
                    Some("two"),
                    "{transport:?} from {} to {address}",
                    from.name()
                );
            }
        }
        for options in [&["-n", "1M"][..], &["-n", "1M", "-R"]] {
            iperf3(&client.ns, address, 5201, options).unwrap();
        }
    }
    let frames = wire.stop().unwrap();
    for text in frames.iter().map(|frame| describe(frame)) {
        let is_of_client = addresses(client).iter().any(|address| text.contains(&format!("> {address}")));
        assert!(
            !(text.contains("vxlan") || text.contains("10.0.9.") || is_of_client && text.contains("tcp")),
            "in the clear: {text}"
        );
    }
    let encrypted = frames.iter().filter(|frame| is_esp(frame, esp_udp_port)).count();
    assert!(encrypted > 1000, "only {encrypted} of {} frames", frames.len());
    assert_no_drops(&cluster);
}

#[test]
#[ignore = "takes minutes, and ESP: `cargo xtask test kernels --long`"]
fn nothing_of_an_encrypted_network_is_on_the_wire() {
    check(false, None);
}

#[test]
#[ignore = "takes minutes, and ESP: `cargo xtask test kernels --long`"]
fn nor_over_an_ipv6_underlay() {
    check(true, None);
}

#[test]
#[ignore = "takes minutes, and ESP: `cargo xtask test kernels --long`"]
fn nor_with_esp_in_udp() {
    check(false, Some(4500));
    check(true, Some(4501));
}

#[test]
#[ignore = "takes minutes, and ESP: `cargo xtask test kernels --long`"]
fn no_packet_is_lost_while_keys_change_and_daemons_restart() {
    let mut cluster = cluster(&Plan::default(), State { shared_secrets: 1, ..state(false) }, &[]);
    assert_pings(&cluster.tasks[0].ns, cluster.state.tasks[1].addresses()[0], &Ping::default());
    // An emulated processor encrypts some hundred packets a second.
    without_loss(&mut cluster, 2000, |cluster| {
        // As in an upgrade, the first secret is shared by all nodes.
        for (ring, shared_secrets) in [(0..2, 1), (0..3, 1), (1..4, 0)] {
            cluster.apply(State { secrets: &SECRETS[ring], shared_secrets, ..state(false) }).unwrap();
        }
        for meshd in &mut cluster.meshd {
            meshd.kill().unwrap();
            meshd.start().unwrap();
        }
    });
    assert_no_drops(&cluster);
}

#[test]
#[ignore = "takes minutes, and ESP: `cargo xtask test kernels --long`"]
fn esp_moves_into_udp_and_back_and_needs_no_daemon_there() {
    let mut cluster = cluster(&Plan::default(), state(false), &[]);
    let (one, two) = (cluster.tasks[0].ns.clone(), cluster.state.tasks[1].addresses()[0]);
    for esp_udp_port in [None, Some(4500), None] {
        cluster.apply(State { esp_udp_port, ..state(false) }).unwrap();
        let mut wire = Capture::start(&cluster.bed.wire, &cluster.bed.nodes[1].port, "").unwrap();
        assert_pings(&one, two, &Ping { count: 20, ..Ping::default() });
        assert!(wire.stop().unwrap().iter().filter(|frame| is_esp(frame, esp_udp_port)).count() >= 40);
        if esp_udp_port.is_some() {
            cluster.meshd.iter_mut().for_each(|meshd| meshd.kill().unwrap());
            assert_pings(&one, two, &Ping::default());
            cluster.meshd.iter_mut().for_each(|meshd| meshd.start().unwrap());
            assert_pings(&one, two, &Ping::default());
        }
    }
}
