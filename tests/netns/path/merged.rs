//! Packets that leave a tunnel in one frame: merged by GRO, or sent so, as QUIC servers do with `UDP_SEGMENT`.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use harness::clients::{datagrams, iperf3};
use harness::meshd::{Cluster, State, TaskSpec};
use harness::{Netns, Plan, Wire, servers};
use nix::sys::socket::{setsockopt, sockopt};

use super::mtu::{PORT, SERVICES};
use super::{addresses, assert_no_drops, cluster};

/// The size and number of the datagrams of a burst. The kernel verifies the checksum of one as short as the second before it splits it.
const BURSTS: [(u16, u8); 2] = [(1000, 20), (8, 3)];

/// The first node has the task of "web".
fn start(wire: Wire, underlay_v6: bool, disabled: &str) -> Cluster {
    let tasks = vec![TaskSpec::new("web1", 0, 2).of("web"), TaskSpec::new("other", 1, 3)];
    let state = State { underlay_v6, services: SERVICES.to_owned(), tasks, ..State::default() };
    cluster(&Plan { wire, ..Plan::default() }, state, &["--disable-feature", disabled])
}

/// They would switch `rx-gro-list` off, which they cannot do on every card. The programs stay.
fn end_daemons(cluster: &mut Cluster) {
    cluster.meshd.iter_mut().for_each(|meshd| meshd.kill().unwrap());
}

/// Sends bursts both ways between the task and another task, by address and by VIP, and a client of the other node.
#[track_caller]
fn assert_bursts_arrive(cluster: &Cluster) {
    let server = cluster.tasks[0].ns.enter(|| UdpSocket::bind(("::", PORT))).unwrap().unwrap();
    let inside = cluster.state.tasks[0].addresses().into_iter().chain([IpAddr::from([10, 0, 9, 100])]);
    let outside = addresses(&cluster.bed.nodes[1]).map(|to| (&cluster.bed.clients[0].ns, to));
    for (from, to) in inside.map(|to| (&cluster.tasks[1].ns, to)).chain(outside) {
        for burst in BURSTS {
            exchange(from, SocketAddr::new(to, PORT), &server, burst);
        }
    }
    assert_no_drops(cluster);
}

/// Enough rounds for the flow cache to take over.
#[track_caller]
fn exchange(from: &Netns, to: SocketAddr, server: &UdpSocket, (size, count): (u16, u8)) {
    let client = from.enter(|| datagrams(to)).unwrap().unwrap();
    let burst: Vec<u8> = (0..count).flat_map(|number| vec![number; size.into()]).collect();
    for socket in [&client, server] {
        setsockopt(socket, sockopt::UdpGsoSegment, &size.into()).unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    }
    let receive = |socket: &UdpSocket| {
        let (mut all, mut buffer, mut sender) = (Vec::new(), [0; 2000], to);
        for _ in 0..count {
            let (len, peer) = harness::uninterrupted(|| socket.recv_from(&mut buffer))
                .unwrap_or_else(|error| panic!("{to}, {size} bytes: {error}"));
            all.push(buffer[..len].to_vec());
            sender = peer;
        }
        all.sort();
        assert!(all.concat() == burst, "{to}: the datagrams differ");
        sender
    };
    for _ in 0..20 {
        client.send(&burst).unwrap();
        server.send_to(&burst, receive(server)).unwrap();
        receive(&client);
    }
}

#[test]
fn datagrams_that_cross_the_wire_merged_arrive_without_decap_l4() {
    for underlay_v6 in [false, true] {
        let cluster = start(Wire::Bulk, underlay_v6, "xdp,decap-l4");
        assert_bursts_arrive(&cluster);
        let link = cluster.bed.nodes[0].ns.run(["ip", "-s", "-j", "link", "show", "eth0"]).unwrap().stdout;
        let link: serde_json::Value = serde_json::from_str(&link).unwrap();
        let received = |what: &str| link[0]["stats64"]["rx"][what].as_u64().unwrap();
        assert!(received("bytes") / received("packets") > 1500, "the frames did not arrive merged: {link}");
    }
}

#[test]
fn datagrams_that_gro_merges_arrive() {
    for (underlay_v6, disabled) in [(false, "xdp,decap-l4"), (true, "xdp,decap-l4"), (false, "xdp")] {
        let mut cluster = start(Wire::Frames, underlay_v6, disabled);
        end_daemons(&mut cluster);
        for feature in ["rx-udp-gro-forwarding", "rx-gro-list"] {
            for node in &cluster.bed.nodes {
                node.ns.run(["ethtool", "-K", "eth0", feature, "on"]).unwrap();
            }
            assert_bursts_arrive(&cluster);
        }
    }
}

#[test]
fn segments_that_gro_has_put_in_a_list_keep_their_checksum() {
    let mut cluster = start(Wire::Frames, false, "xdp");
    end_daemons(&mut cluster);
    let task = &cluster.tasks[0].ns;
    cluster.bed.nodes[0].ns.run(["ethtool", "-K", "eth0", "rx-gro-list", "on"]).unwrap();
    let _server = servers::iperf3(task, PORT).unwrap();
    iperf3(&cluster.tasks[1].ns, cluster.state.tasks[0].addresses()[0], PORT, &["-n", "8M"]).unwrap();
    let said = task.run(["nstat", "-asjz", "TcpInCsumErrors"]).unwrap().stdout;
    assert_eq!(serde_json::from_str::<serde_json::Value>(&said).unwrap()["kernel"]["TcpInCsumErrors"], 0);
}

#[test]
fn gro_into_lists_is_off_until_the_data_path_is_removed() {
    let mut cluster = start(Wire::Frames, false, "xdp");
    let node = cluster.bed.nodes[0].ns.clone();
    let is_on = || node.run(["ethtool", "-k", "eth0"]).map(|said| said.stdout.contains("rx-gro-list: on"));
    node.run(["ethtool", "-K", "eth0", "rx-gro-list", "on"]).unwrap();
    cluster.meshd[0].wait_until("switch it off", |_| Ok(!is_on()?)).unwrap();
    end_daemons(&mut cluster);
    cluster.meshd[0].remove().unwrap();
    assert!(is_on().unwrap());
}

#[test]
fn a_client_learns_that_its_merged_datagrams_are_too_big_for_the_tunnel() {
    let cluster = start(Wire::Bulk, false, "xdp");
    let server = cluster.tasks[0].ns.enter(|| UdpSocket::bind(("::", PORT))).unwrap().unwrap();
    let from = &cluster.bed.clients[0].ns;
    for (address, fits) in addresses(&cluster.bed.nodes[1]).into_iter().zip([1422, 1402]) {
        let to = SocketAddr::new(address, PORT);
        exchange(from, to, &server, (fits, 3));
        let client = from.enter(|| datagrams(to)).unwrap().unwrap();
        setsockopt(&client, sockopt::UdpGsoSegment, &(fits + 1).into()).unwrap();
        client.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        client.send(&[0; 4000]).unwrap();
        assert_eq!(
            harness::uninterrupted(|| client.recv(&mut [0])).unwrap_err().raw_os_error(),
            Some(nix::libc::EMSGSIZE),
            "{to}"
        );
    }
}
