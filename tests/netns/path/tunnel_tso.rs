//! Tunnel TSO with real sockets: bulk data travels plain, arrives intact, and outlasts whatever stops that.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use harness::clients::connect_from;
use harness::meshd::{Cluster, State, TaskSpec};
use harness::workstation::noise;
use harness::{Netns, Plan, Wire};
use mesh_common::tso;

use super::mtu::{PORT, SERVICES};
use super::{TC, addresses, assert_no_drops, cluster, drops};

const TIMEOUT: Duration = Duration::from_mins(1);
const BYTES: usize = 2 << 20;

/// The first node has the task of "web", which listens.
fn start(underlay_v6: bool, arguments: &[&str]) -> (Cluster, TcpListener) {
    let tasks = vec![TaskSpec::new("web1", 0, 2).of("web"), TaskSpec::new("other", 1, 3)];
    let state = State { underlay_v6, services: SERVICES.to_owned(), tasks, tunnel_tso: true, ..State::default() };
    let cluster = cluster(&Plan { wire: Wire::Virtio, ..Plan::default() }, state, arguments);
    let listener = cluster.tasks[0].ns.enter(|| TcpListener::bind(("::", PORT))).unwrap().unwrap();
    (cluster, listener)
}

/// The client's end and the server's.
fn connect(from: &Netns, to: IpAddr, listener: &TcpListener) -> [TcpStream; 2] {
    let client = from.enter(|| TcpStream::connect_timeout(&SocketAddr::new(to, PORT), TIMEOUT)).unwrap().unwrap();
    let ends = [client, listener.accept().unwrap().0];
    for end in &ends {
        end.set_read_timeout(Some(TIMEOUT)).and(end.set_write_timeout(Some(TIMEOUT))).unwrap();
    }
    ends
}

/// Sends data both ways at once, and compares what arrives.
fn exchange(ends: &[TcpStream; 2]) {
    let data = &noise(BYTES as u64).unwrap();
    std::thread::scope(|scope| {
        for mut end in ends {
            scope.spawn(move || end.write_all(data).unwrap());
            scope.spawn(move || {
                let mut received = vec![0; BYTES];
                end.read_exact(&mut received).unwrap();
                assert!(received == *data, "the data has changed on its way");
            });
        }
    });
}

fn counts(cluster: &Cluster, name: &str) -> [u64; 2] {
    [0, 1].map(|at| cluster.meshd[at].counter(name).unwrap())
}

/// Returns whether both nodes have come to receive more than trials. A flow may have to wait for its context.
fn becomes_plain(cluster: &Cluster, ends: &[TcpStream; 2]) -> bool {
    (0..20).any(|attempt| {
        std::thread::sleep(Duration::from_millis(if attempt == 0 { 0 } else { 300 }));
        let before = counts(cluster, "TsoReceived");
        exchange(ends);
        counts(cluster, "TsoReceived").iter().zip(before).all(|(now, before)| now - before > 10)
    })
}

fn kernel_counter(ns: &Netns, name: &str) -> u64 {
    let said = ns.run(["nstat", "-asjz", name]).unwrap().stdout;
    serde_json::from_str::<serde_json::Value>(&said).unwrap()["kernel"][name].as_u64().unwrap()
}

/// Makes the wire cut frames and fill their checksums in, as a card does, and the receivers verify them.
fn cut_frames(cluster: &Cluster) {
    for host in cluster.bed.hosts() {
        cluster.bed.wire.run(["ethtool", "-K", &host.port, "tx", "off", "tso", "off", "gso", "off"]).unwrap();
        host.ns.run(["ethtool", "-K", host.uplink, "rx", "off"]).unwrap();
    }
}

fn check_all_paths(underlay_v6: bool, arguments: &[&str]) {
    let (cluster, listener) = start(underlay_v6, arguments);
    let (task, client) = (&cluster.tasks[1].ns, &cluster.bed.clients[0]);
    let vips = ["10.0.9.100", "fd00:9::100"].map(|it| it.parse().unwrap());
    let inside = cluster.state.tasks[0].addresses().into_iter().chain(vips).map(|to| (task, to));
    let paths = Vec::from_iter(inside.chain(addresses(&cluster.bed.nodes[1]).map(|to| (&client.ns, to))));
    for is_cut in [false, true] {
        if is_cut {
            cut_frames(&cluster);
        }
        for (from, to) in &paths {
            let ends = connect(from, *to, &listener);
            assert_eq!(ends[1].peer_addr().unwrap().ip().to_canonical(), ends[0].local_addr().unwrap().ip());
            assert!(becomes_plain(&cluster, &ends), "to {to}, cut: {is_cut}");
        }
    }
    assert_eq!([task, &client.ns, &cluster.tasks[0].ns].map(|ns| kernel_counter(ns, "TcpInCsumErrors")), [0; 3]);
    assert_no_drops(&cluster);
}

#[test]
fn bulk_data_travels_plain_to_tasks_vips_and_published_ports() {
    check_all_paths(false, TC);
}

#[test]
fn so_it_does_between_ipv6_nodes() {
    check_all_paths(true, TC);
}

#[test]
fn so_it_does_without_the_features_of_new_kernels() {
    check_all_paths(false, &["--disable-feature=xdp,tcx,decap-l3,decap-l4,csum-ipv6,redirect-peer"]);
}

#[test]
fn a_connection_outlasts_a_restart_a_lost_context_and_a_change_of_the_setting() {
    let (mut cluster, listener) = start(false, TC);
    let ends = connect(&cluster.tasks[1].ns, cluster.state.tasks[0].addresses()[0], &listener);
    assert!(becomes_plain(&cluster, &ends));
    cluster.meshd[0].kill().and_then(|()| cluster.meshd[0].start()).unwrap();
    assert!(becomes_plain(&cluster, &ends));
    assert_no_drops(&cluster);

    std::thread::scope(|scope| {
        let transfer = scope.spawn(|| (0..100).for_each(|_| exchange(&ends)));
        while !transfer.is_finished() && drops(&cluster.meshd[0]).is_empty() {
            harness::loaded::forget_tso_contexts(&cluster.meshd[0].pins).unwrap();
        }
    });
    assert_eq!(drops(&cluster.meshd[0])[0].0, "UnknownContext");

    for (node, tunnel_tso) in [(0, false), (0, true), (1, false), (0, false)] {
        let file = State { tunnel_tso, ..cluster.state.clone() }.file(&cluster.bed.nodes, node);
        std::thread::scope(|scope| {
            let change = scope.spawn(|| cluster.meshd[node].apply(&file).unwrap());
            while !change.is_finished() {
                exchange(&ends);
            }
        });
    }
    let before = counts(&cluster, "TsoSent");
    exchange(&ends);
    assert_eq!(counts(&cluster, "TsoSent"), before);
}

/// Filters the wire, in which conntrack sees all frames.
fn firewall(cluster: &Cluster, rule: &str) {
    cluster.bed.filter_wire().unwrap();
    cluster.bed.wire.run(format!("iptables -A FORWARD {rule}").split(' ')).unwrap();
}

#[test]
fn a_connection_outlasts_a_forgetful_firewall_and_a_closed_port() {
    let (cluster, listener) = start(false, TC);
    firewall(&cluster, "-m conntrack --ctstate INVALID -j DROP");
    for timeout in ["established", "unacknowledged", "max_retrans"] {
        cluster.bed.wire.sysctl(&format!("net/netfilter/nf_conntrack_tcp_timeout_{timeout}"), "1").unwrap();
    }
    let open = || connect(&cluster.tasks[1].ns, cluster.state.tasks[0].addresses()[0], &listener);
    let ends = open();
    assert!(becomes_plain(&cluster, &ends));
    std::thread::sleep(Duration::from_millis(1500));
    assert!(becomes_plain(&cluster, &ends));

    firewall(&cluster, "-p tcp --dport 4789 -j DROP");
    let are_blocked = || {
        exchange(&ends);
        let pins = cluster.meshd.iter().map(|it| mesh_daemon::datapath::Pins::new(it.pins.clone()));
        pins.map(|it| mesh_daemon::datapath::sightings::blocked_within(&it, TIMEOUT)).all(|it| it.unwrap().len() == 1)
    };
    cluster.meshd[0].wait_until("give plain frames up", |_| Ok(are_blocked())).unwrap();
    let before = counts(&cluster, "TsoSent");
    exchange(&ends);
    exchange(&open());
    let trials = counts(&cluster, "TsoSent").iter().sum::<u64>() - before.iter().sum::<u64>();
    assert!(trials <= 4, "{trials}");
}

#[test]
fn a_closed_port_or_a_strict_firewall_costs_no_frame_of_a_task() {
    for rule in ["-p tcp --dport 4789 -j DROP", "-m conntrack --ctstate INVALID -j DROP"] {
        let (cluster, listener) = start(false, TC);
        firewall(&cluster, rule);
        cluster.bed.wire.sysctl("net/netfilter/nf_conntrack_tcp_loose", "0").unwrap();
        let client = &cluster.tasks[1].ns;
        for to in cluster.state.tasks[0].addresses() {
            let (ends, probes) = (connect(client, to, &listener), counts(&cluster, "TsoSent")[1]);
            // One message at a time overfills no queue.
            let has_probed = |_: &_| {
                let mut message = noise(20_000)?;
                for _ in 0..10 {
                    (&ends[0]).write_all(&message)?;
                    (&ends[1]).read_exact(&mut message)?;
                }
                Ok(counts(&cluster, "TsoSent")[1] > probes)
            };
            cluster.meshd[1].wait_until("send a probe", has_probed).unwrap();
            // A busy machine repeats segments that were only late, and the receiver reports those (RFC 2883).
            let lost = || {
                kernel_counter(client, "TcpRetransSegs")
                    .saturating_sub(kernel_counter(client, "TcpExtTCPDSACKRecvSegs"))
            };
            cluster.meshd[1].wait_until("lose no segment", |_| Ok(lost() == 0)).unwrap();
        }
        assert_eq!(counts(&cluster, "TsoReceived"), [0, 0], "{rule}");
    }
}

#[test]
fn a_nat_cannot_lead_a_frame_to_the_context_of_another_connection() {
    let (cluster, listener) = start(false, TC);
    let open = || connect(&cluster.tasks[1].ns, cluster.state.tasks[0].addresses()[0], &listener);
    let first = open();
    assert!(becomes_plain(&cluster, &first));
    let port_of = |ends: &[TcpStream; 2]| {
        let ports = ends.each_ref().map(|end| end.local_addr().unwrap().port().to_be_bytes());
        u32::from(tso::FIRST_PORT) + tso::slot(u32::from_ne_bytes(ports.concat().try_into().unwrap()))
    };
    let (wire, port) = (&cluster.bed.wire, port_of(&first));
    cluster.bed.filter_wire().unwrap();
    let rule = format!("iptables -t nat -A POSTROUTING -p tcp --dport 4789 -j SNAT --to-source :{port}");
    wire.run(rule.split(' ')).unwrap();
    let second = std::iter::repeat_with(open).find(|it| port_of(it) != port);
    let before = ["TsoSent", "TsoReceived"].map(|name| counts(&cluster, name));
    exchange(&second.unwrap());
    assert!(counts(&cluster, "TsoSent") > before[0] && counts(&cluster, "TsoReceived") == before[1]);
}

#[test]
fn a_host_keeps_its_own_connections_between_the_ports_of_plain_frames() {
    let (cluster, _listener) = start(false, TC);
    let [server, client] = &cluster.bed.nodes[..] else { panic!("two nodes") };
    let listener = server.ns.enter(|| TcpListener::bind((server.ip4, 4789))).unwrap().unwrap();
    let own = client.ns.enter(|| connect_from(715, (server.ip4, 4789).into(), TIMEOUT)).unwrap().unwrap();
    let ends = [own, listener.accept().unwrap().0];
    ends.iter().for_each(|end| end.set_read_timeout(Some(TIMEOUT)).unwrap());
    exchange(&ends);
}

#[test]
fn a_card_is_found_below_a_bridge() {
    let tasks = vec![TaskSpec::new("web1", 0, 2), TaskSpec::new("other", 1, 3)];
    let state = State { tasks, tunnel_tso: true, ..State::default() };
    let mut cluster = Cluster::prepare(&Plan { wire: Wire::Virtio, ..Plan::default() }, state, TC).unwrap();
    let node = &cluster.bed.nodes[0];
    let lines = format!(
        "address flush eth0;link add br0 up type bridge;link set eth0 master br0;address add {}/24 dev br0",
        node.ip4
    );
    node.ns.ip(&Vec::from_iter(lines.split(';').map(str::to_owned))).unwrap();
    cluster.meshd[0].write(&cluster.state.file(&cluster.bed.nodes, 0).replace("eth0", "br0")).unwrap();
    cluster.meshd.iter_mut().for_each(|meshd| meshd.start().unwrap());
    let listener = cluster.tasks[0].ns.enter(|| TcpListener::bind(("::", PORT))).unwrap().unwrap();
    assert!(becomes_plain(&cluster, &connect(&cluster.tasks[1].ns, cluster.state.tasks[0].addresses()[0], &listener)));
}
