//! The flow cache changes no result, serves known flows at every hook, and survives unrelated changes.

use harness::packet::{Checksum, tcp, udp};
use harness::prog_test_run::{Action, Hook, Node};
use harness::{Packet, describe};
use mesh_common::cache::ADMITTED_PER_TICK;
use mesh_common::event::{EventConfig, consumer, event_mask};
use mesh_daemon::access_rule::AccessRule;
use mesh_daemon::datapath::balancing::Balancing;
use mesh_daemon::datapath::desired::{PortRange, ReturnPath, Subnet};
use rand::prelude::*;

use crate::fixtures::{
    BOTH, BULK, CLIENT_MAC, Family, INGRESS, RED, ROUTER, Site, Task, Topology, VIP, XDP, at, blue, from_task, link,
    mac, red, uplink_mac, web,
};

const TASKS: [Task; 6] = [web(0, 21), red(0, 11), red(1, 12), web(1, 22), web(0, 23), blue(0, 11)];
const SNAT_PORT: u16 = 61000;

fn topology(underlay: Family, tasks: &[Task]) -> Topology {
    let masquerade_ports = Some(PortRange { first: SNAT_PORT, last: SNAT_PORT });
    Topology { masquerade_ports, ..Topology::new(underlay, tasks).with_web() }
}

/// One direction of a flow at node 0.
#[derive(Clone, Debug)]
struct Stream {
    hook: Hook,
    /// The VNI, if node 1 sends it in VXLAN.
    vni: Option<u32>,
    packet: Packet,
}

impl Stream {
    fn frame(&self, topology: &Topology, with: impl FnOnce(Packet) -> Packet) -> Vec<u8> {
        let packet = with(self.packet.clone());
        match self.vni {
            Some(vni) => topology.tunnel((1, 0), vni, packet).build(),
            None => packet.build(),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Protocol {
    Tcp,
    Udp,
}

/// Conversations of every kind from one client port, the opening direction first. Many compete for the same conntrack key.
fn conversations(family: Family, protocol: Protocol, uplink: Hook, port: u16) -> Vec<Vec<Stream>> {
    let (published, target) = if protocol == Protocol::Tcp { (8080, 80) } else { (5353, 53) };
    let stream = |hook, vni, (from, to), src: &str, dst: &str| {
        let packet = if protocol == Protocol::Tcp { tcp(src, dst) } else { udp(src, dst) };
        Stream { hook, vni, packet: packet.macs(from, to) }
    };
    let (client, server) = (at(&family.client(7), port), at(&family.client(9), 443));
    let node = |number, port| at(&family.node(number), port);
    let task = |host, port| at(&family.host(host), port);
    let outside = |src: &str, dst: &str| stream(uplink, None, (CLIENT_MAC, uplink_mac(0)), src, dst);
    let reply = |to, dst: &str| stream(from_task(0), None, (mac(21), to), &task(21, target), dst);
    let local = |index, to, dst: &str| stream(from_task(index), None, (mac(11), to), &task(11, port), dst);
    let remote = |host| stream(uplink, Some(RED), (mac(12), mac(21)), &task(12, port), &task(host, target));
    vec![
        vec![outside(&client, &node(0, published)), reply(ROUTER, &client)],
        vec![stream(uplink, Some(INGRESS), (ROUTER, mac(21)), &client, &node(1, published)), reply(ROUTER, &client)],
        vec![stream(uplink, Some(INGRESS), (mac(22), ROUTER), &node(0, published), &client)],
        vec![outside(&client, &node(0, 22))],
        vec![local(1, mac(21), &task(21, target)), reply(mac(11), &task(11, port))],
        vec![local(1, ROUTER, &task(VIP, target)), reply(mac(11), &task(11, port))],
        vec![remote(21), reply(mac(12), &task(12, port))],
        vec![remote(VIP), reply(mac(12), &task(12, port))],
        vec![local(1, ROUTER, &server), outside(&server, &node(0, SNAT_PORT))],
    ]
}

/// Runs a frame through the programs of its interface, in their order.
fn send(node: &Node, hook: Hook, frame: &[u8]) -> (Action, Vec<u8>) {
    match (node.once(hook, frame).unwrap(), hook) {
        ((Action::Pass, _), Hook::Container(link)) => node.once(Hook::Egress(link), frame).unwrap(),
        ((Action::Pass, _), XDP) => node.once(BULK, frame).unwrap(),
        (result, _) => result,
    }
}

/// Whether a frame is served from the cache after `between`. A tick may end during one attempt, but not during all.
fn is_cached(site: &mut Site, hook: Hook, frame: &[u8], mut between: impl FnMut(&mut Site)) -> bool {
    (0..5).any(|_| {
        site.nodes[0].invalidate_cache().unwrap();
        let first = site.nodes[0].run(hook, frame).unwrap();
        between(site);
        let second = site.nodes[0].run(hook, frame).unwrap();
        assert_eq!((first.action, &first.frame, &first.counters), (second.action, &second.frame, &second.counters));
        (first.cache_misses, second.cache_misses) == (1, 0)
    })
}

#[test]
fn known_flows_are_cached_at_every_hook_while_other_tasks_come_and_go() {
    let churn = |site: &mut Site| {
        site.topology.tasks.extend([red(0, 40), red(2, 41)]);
        site.apply();
        site.topology.tasks.truncate(3);
        site.apply();
    };
    for (underlay, uplink) in BOTH.into_iter().zip([XDP, BULK]) {
        let mut site = Site::new(topology(underlay, &TASKS[..3]), 1);
        for (family, protocol) in BOTH.into_iter().flat_map(|family| [(family, Protocol::Tcp), (family, Protocol::Udp)])
        {
            let count = conversations(family, protocol, uplink, 0).len();
            for (index, port) in (0..count).zip(40000..) {
                let streams = conversations(family, protocol, uplink, port).remove(index);
                let is_tcp = protocol == Protocol::Tcp;
                let opening = streams[0].frame(&site.topology, |packet| if is_tcp { packet.syn() } else { packet });
                send(&site.nodes[0], streams[0].hook, &opening);
                if !is_tcp && index + 1 == count {
                    // Replies to a masqueraded datagram are cached once they are a stream.
                    let reply = streams[1].frame(&site.topology, |packet| packet);
                    (0..8).for_each(|_| drop(send(&site.nodes[0], streams[1].hook, &reply)));
                }
                for stream in streams {
                    // A task's bare acknowledgements are cached only once it has answered.
                    let frame = stream.frame(&site.topology, |it| if is_tcp { it.ack(1).payload("data") } else { it });
                    assert!(
                        is_cached(&mut site, stream.hook, &frame, churn),
                        "{:?}: {}",
                        stream.hook,
                        describe(&frame)
                    );
                }
            }
        }
    }
}

#[test]
fn a_length_below_that_of_the_header_means_the_same_for_a_cached_flow() {
    let mut site = Site::new(topology(BOTH[0], &TASKS[..1]), 1);
    let streams = conversations(BOTH[0], Protocol::Udp, BULK, 40000).remove(0);
    let [request, mut reply] = [0, 1].map(|at| streams[at].frame(&site.topology, |packet| packet));
    let (node, hook) = (&mut site.nodes[0], streams[1].hook);
    send(node, BULK, &request);
    send(node, hook, &reply);
    reply[16..18].copy_from_slice(&12_u16.to_be_bytes());
    let cached = send(node, hook, &reply);
    node.invalidate_cache().unwrap();
    assert_eq!(cached, send(node, hook, &reply));
}

#[test]
fn a_connection_stays_cached_while_its_service_scales() {
    for backend in [web(0, 21), web(1, 22)] {
        let mut site = Site::new(topology(BOTH[0], &[backend]), 1);
        let stream = conversations(BOTH[0], Protocol::Tcp, XDP, 40000).remove(0).remove(0);
        send(&site.nodes[0], XDP, &stream.frame(&site.topology, Packet::syn));
        let frame = stream.frame(&site.topology, |packet| packet.ack(1));
        assert!(is_cached(&mut site, XDP, &frame, |site| {
            site.topology.tasks =
                if site.topology.tasks.len() == 1 { vec![backend, web(2, 24)] } else { vec![backend] };
            site.apply();
        }));
    }
}

#[test]
fn a_new_task_sends_only_the_udp_flows_that_move_through_the_slow_path() {
    let tasks: Vec<_> = (28..38).map(|host| web(1, host)).collect();
    let mut site = Site::new(topology(BOTH[0], &tasks), 1);
    let frames: Vec<_> = (40000..40064)
        .map(|port| conversations(BOTH[0], Protocol::Udp, XDP, port)[0][0].frame(&site.topology, |packet| packet))
        .collect();
    // A tick may end during one attempt, but not during all.
    let is_exact = (0..10).any(|_| {
        let mut run = |tasks: Vec<Task>| {
            site.topology.tasks = tasks;
            site.apply();
            frames.iter().map(|frame| site.nodes[0].once(XDP, frame).unwrap()).collect::<Vec<_>>()
        };
        let (before, after) = (run(tasks.clone()), run([&tasks[..], &[web(2, 38)]].concat()));
        let moved = before.iter().zip(&after).filter(|(before, after)| before != after).count();
        assert!((1..32).contains(&moved), "{moved} flows moved");
        let counts = site.nodes[0].counts().unwrap();
        site.topology.tasks = tasks.clone();
        site.apply();
        let again: Vec<_> = frames.iter().map(|frame| site.nodes[0].once(XDP, frame).unwrap()).collect();
        assert!(again == before, "a flow did not return to its task");
        site.nodes[0].counts().unwrap().since(&counts).cache_misses == moved as u64
    });
    assert!(is_exact);
}

#[test]
fn a_connection_outlasts_a_tick_in_the_cache_unless_its_idle_time_matters() {
    let mut site = Site::new(topology(BOTH[0], &[web(1, 22)]), 1);
    for (port, balancing, misses) in [(40000, Balancing::default(), 0), (40001, Balancing::Client, 1)] {
        site.topology.services[0].balancing = balancing;
        site.apply();
        let stream = |protocol| conversations(BOTH[0], protocol, XDP, port).remove(0).remove(0);
        let segment = stream(Protocol::Tcp).frame(&site.topology, |packet| packet.ack(1));
        let datagram = stream(Protocol::Udp).frame(&site.topology, |packet| packet);
        let node = &mut site.nodes[0];
        send(node, XDP, &stream(Protocol::Tcp).frame(&site.topology, Packet::syn));
        send(node, XDP, &datagram);
        // A busy machine may let more than one tick pass, but not during all attempts.
        let is_seen = (0..3).any(|_| {
            node.invalidate_cache().unwrap();
            let run = |frame| node.run(XDP, frame).unwrap().cache_misses;
            assert_eq!([run(&segment), run(&datagram)], [1, 1]);
            let has_expired = (0..100).any(|_| {
                std::thread::sleep(std::time::Duration::from_millis(50));
                run(&datagram) == 1
            });
            has_expired && run(&segment) == misses
        });
        assert!(is_seen, "{balancing:?}");
    }
}

#[test]
fn among_many_flows_of_one_packet_few_are_cached_and_a_busy_one_soon_is() {
    let site = Site::new(topology(BOTH[0], &[web(1, 22)]), 1);
    let node = &site.nodes[0];
    let segment = |port: u32| {
        tcp(&*format!("198.51.100.7:{port}"), "192.0.2.1:8080").macs(CLIENT_MAC, uplink_mac(0)).ack(1).build()
    };
    // Each CPU has its own count.
    let mut cpus = nix::sched::CpuSet::new();
    cpus.set(nix::sched::sched_getcpu().unwrap()).unwrap();
    nix::sched::sched_setaffinity(nix::unistd::Pid::from_raw(0), &cpus).unwrap();
    let misses = |flows: &[Vec<u8>]| {
        let before = node.counts().unwrap();
        flows.iter().for_each(|frame| drop(node.once(XDP, frame).unwrap()));
        node.counts().unwrap().since(&before).cache_misses
    };
    let flows: Vec<_> = (0..16 * ADMITTED_PER_TICK).map(|flow| segment(4000 + flow)).collect();
    assert_eq!(misses(&flows), flows.len() as u64);
    // A few ticks may have begun. The hits of those that are cached then pay for the others.
    assert!(misses(&flows) > flows.len() as u64 / 2);
    let passes = (1..=40).find(|_| misses(&flows) < flows.len() as u64 / 10);
    assert!(passes.is_some());
    assert!(node.flood(XDP, &segment(3999), 200).unwrap().cache_misses < 70);
}

#[test]
fn a_syn_invalidates_the_action_of_an_untracked_connection_from_its_port() {
    let site = Site::new(topology(BOTH[0], &[web(1, 22)]), 1);
    let stream = conversations(BOTH[0], Protocol::Tcp, XDP, 40000).remove(0).remove(0);
    let segment = stream.frame(&site.topology, |packet| packet.ack(1));
    send(&site.nodes[0], XDP, &segment);
    send(&site.nodes[0], XDP, &stream.frame(&site.topology, Packet::syn));
    assert_eq!(site.nodes[0].run(XDP, &segment).unwrap().cache_misses, 1);
}

/// The initial topology with one difference.
fn changed(underlay: Family, rng: &mut StdRng) -> Topology {
    let mut topology = topology(underlay, &TASKS);
    let task = rng.random_range(0..TASKS.len());
    match rng.random_range(0..20) {
        0 => topology.tasks[task].host = 99,
        1 => topology.tasks[task].node = 2,
        2 => topology.tasks[task].draining = true,
        3 => topology.tasks[task].service = None,
        4 => topology.tasks.push(web(2, 24)),
        5 => topology.services[0].ports.clear(),
        6 => topology.services[0].ports.iter_mut().for_each(|port| port.published = 22),
        7 => topology.services[0].vips.clear(),
        8 => topology.services[0].return_path = ReturnPath::Direct,
        9 => topology.services[0].balancing = Balancing::PreferLocal,
        10 => topology.services[0].balancing = *[Balancing::RoundRobin, Balancing::Client].choose(rng).unwrap(),
        11 => topology.ban = BOTH.map(|family| Subnet::host(family.client(7).parse().unwrap())).to_vec(),
        12 => topology.unresolved = vec![1],
        13 => topology.mtu = 1400,
        14..18 => {
            let sources = [*["host11", "host12", "host*", "web"].choose(rng).unwrap()].map(str::to_owned).into();
            let closed = *["web", "host11", "host12"].choose(rng).unwrap();
            topology.rules.insert(closed, AccessRule { sources, is_audit: rng.random_ratio(1, 4) });
        }
        _ => {}
    }
    topology
}

/// A frame of the stream, now and then with something that the cache must notice.
fn random_frame(stream: &Stream, protocol: Protocol, topology: &Topology, rng: &mut StdRng) -> (Hook, Vec<u8>) {
    let mut frame = stream.frame(topology, |packet| {
        let packet = match (protocol, rng.random_range(0..24)) {
            (Protocol::Udp, 0) => packet.checksum(Checksum::Zero),
            (Protocol::Udp, _) => packet,
            (Protocol::Tcp, 0) => packet.rst(),
            (Protocol::Tcp, 1) => packet.fin().ack(1),
            (Protocol::Tcp, _) => packet.ack(rng.random()),
        };
        packet.tos(rng.random()).payload(vec![rng.random(); *[0, 1, 9, 64, 1380].choose(rng).unwrap()])
    });
    match (rng.random_range(0..12), stream.hook) {
        (0, _) => {
            // Not the EtherType, of which the kernel's test run is suspicious, nor the TCP flags.
            let at = rng.random_range(0..if stream.vni.is_some() { 88 } else { 38 });
            frame[if at == 12 || at == 13 { 15 } else { at }] ^= 1 << rng.random_range(0..8);
        }
        (1, Hook::Container(_)) => return (Hook::Container(link(5)), frame),
        _ => {}
    }
    (stream.hook, frame)
}

#[test]
fn random_traffic_and_changes_have_the_same_results_with_and_without_the_cache() {
    let mut site = Site::new(topology(BOTH[0], &[]), 2);
    let [cached, uncached] = &mut site.nodes[..] else { panic!("two nodes") };
    // Tracing of verdicts bypasses the cache.
    let config = EventConfig { mask: event_mask::VERDICTS, sample_every: 1, rate_limit: 0, snaplen: 0 };
    let _trace = uncached.listen(consumer::TRACE, config).unwrap();
    let mut nodes = [cached, uncached];
    let seeds = std::env::var("MESH_CACHE_SEEDS").map_or(32, |count| count.parse().unwrap());
    for seed in 0..seeds {
        let rng = &mut StdRng::seed_from_u64(seed);
        let bit = |number: u64| usize::from(seed >> number & 1 == 1);
        let protocol = [Protocol::Tcp, Protocol::Udp][bit(0)];
        let all = conversations(BOTH[bit(1)], protocol, [XDP, BULK][bit(2)], rng.random_range(20000..60000));
        for _ in 0..12 {
            let topology = changed(BOTH[bit(3)], rng);
            for node in &mut nodes {
                node.apply(&topology.desired(0), &topology.facts(0)).unwrap();
            }
            let mut frames = Vec::new();
            for _ in 0..24 {
                let streams = all.choose(rng).unwrap();
                if protocol == Protocol::Tcp && rng.random_ratio(1, 5) {
                    frames.push((streams[0].hook, streams[0].frame(&topology, Packet::syn)));
                    frames.extend(
                        streams.get(1).map(|back| (back.hook, back.frame(&topology, |packet| packet.syn().ack(1)))),
                    );
                }
                frames.extend(streams.iter().map(|stream| random_frame(stream, protocol, &topology, rng)));
            }
            compare(&nodes, &frames, seed);
        }
    }
}

fn compare([cached, uncached]: &[&mut Node; 2], frames: &[(Hook, Vec<u8>)], seed: u64) {
    let before = [cached, uncached].map(|node| node.counts().unwrap());
    for (hook, frame) in frames {
        let [with, without] = [cached, uncached].map(|node| send(node, *hook, frame));
        let show = |(action, frame): &(Action, Vec<u8>)| format!("{action:?} {}", describe(frame));
        assert!(
            with == without,
            "seed {seed}, {hook:?}: {}\ncached: {}\nuncached: {}",
            describe(frame),
            show(&with),
            show(&without)
        );
    }
    let [with, without] = [cached.counts().unwrap().since(&before[0]), uncached.counts().unwrap().since(&before[1])];
    assert_eq!((with.counters, with.drops, without.cache_misses), (without.counters, without.drops, 0), "seed {seed}");
    assert_eq!(cached.traffic_stats().unwrap(), uncached.traffic_stats().unwrap(), "seed {seed}");
}
