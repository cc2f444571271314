//! A new connection avoids a task that is behind, and every node finds it there afterwards.

use std::collections::BTreeMap;

use harness::Packet;
use harness::packet::tcp;
use harness::prog_test_run::{Action, Hook};
use mesh_common::flow::NewFlowRate;
use mesh_common::limits::NEW_FLOWS_PER_SECOND;
use mesh_daemon::datapath::balancing::Balancing;

use crate::fixtures::{
    BULK, CLIENT_MAC, FLOATING, ROUTER, Site, Task, Topology, V4, VIP, XDP, at, from_task, mac, red, uplink_mac, web,
};

const CLIENT: u8 = 11;
const SICK: u8 = 21;
const PORTS: std::ops::Range<u16> = 40000..40090;
/// The last byte of the outer destination, and the flags of an inner TCP segment.
const OUTER_NODE_AT: usize = 33;
const FLAGS_AT: usize = 47;
const RST: u8 = 4;

/// Where a frame ends: with a task, or with the client outside.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    Task(u8),
    Reset,
    Client,
    Lost,
}

fn site(balancing: Balancing, tasks: &[Task]) -> Site {
    let mut topology = Topology::new(V4, &[&[red(0, CLIENT)], tasks].concat()).with_web();
    topology.services[0].balancing = balancing;
    topology.more_addresses.push(V4.node(FLOATING).parse().unwrap());
    Site::new(topology, 3)
}

/// Carries a frame through as many tunnels as the nodes ask for.
fn carry(site: &Site, mut node: usize, mut hook: Hook, packet: &Packet) -> End {
    let mut frame = packet.build();
    for _hop in 0..8 {
        let outcome = site.nodes[node].run(hook, &frame).unwrap();
        frame = outcome.frame;
        if matches!(outcome.action, Action::Drop | Action::Pass) {
            return End::Lost;
        }
        if frame[23] != 17 {
            let is_for_task = frame[..5] == mac(0)[..5];
            return if frame[FLAGS_AT] == RST {
                End::Reset
            } else if is_for_task {
                End::Task(frame[5])
            } else {
                End::Client
            };
        }
        (node, hook) = (usize::from(frame[OUTER_NODE_AT]) - 1, BULK);
    }
    panic!("the frame goes round");
}

/// A client of the VIP, or one outside that calls an address at node 0.
#[derive(Clone, Copy, Debug)]
enum Client {
    Task,
    Outside(usize),
}

const CLIENTS: [Client; 3] = [Client::Task, Client::Outside(0), Client::Outside(FLOATING)];

impl Client {
    fn sends(self, site: &Site, port: u16, segment: fn(Packet) -> Packet) -> End {
        match self {
            Self::Task => {
                let packet = tcp(&*at(&V4.host(CLIENT), port), &*at(&V4.host(VIP), 80)).macs(mac(CLIENT), ROUTER);
                carry(site, 0, from_task(0), &segment(packet))
            }
            Self::Outside(address) => {
                let packet =
                    tcp(&*at(&V4.client(7), port), &*at(&V4.node(address), 8080)).macs(CLIENT_MAC, uplink_mac(0));
                carry(site, 0, XDP, &segment(packet))
            }
        }
    }

    fn gets(self, site: &Site, task: u8, port: u16, segment: fn(Packet) -> Packet) -> End {
        let (client, next_hop) = match self {
            Self::Task => (V4.host(CLIENT), mac(CLIENT)),
            Self::Outside(_) => (V4.client(7), ROUTER),
        };
        let index = site.topology.tasks.iter().position(|it| it.host == task).unwrap();
        let packet = tcp(&*at(&V4.host(task), 80), &*at(&client, port)).macs(mac(task), next_hop);
        carry(site, site.topology.tasks[index].node, from_task(index), &segment(packet))
    }

    /// Opens a connection from each port. The sick task refuses, and the others answer.
    fn opens(self, site: &Site) -> BTreeMap<u16, u8> {
        let open = |port| {
            let End::Task(task) = self.sends(site, port, Packet::syn) else { panic!("{self:?}: a SYN is lost") };
            let answer: fn(Packet) -> Packet =
                if task == SICK { |it| it.rst().seq(0).ack(1) } else { |it| it.seq(7).ack(1).payload("HTTP/1.1") };
            assert_ne!(self.gets(site, task, port, answer), End::Lost);
            (port, task)
        };
        PORTS.map(open).collect()
    }
}

#[test]
fn after_one_refusal_connections_go_to_other_tasks_and_are_found_there_without_their_entries() {
    for (nodes, client) in
        [[1, 2, 0], [0, 1, 2], [1, 1, 1], [0, 0, 0]].into_iter().flat_map(|it| CLIENTS.map(|client| (it, client)))
    {
        let site = site(Balancing::Adaptive, &[web(nodes[0], SICK), web(nodes[1], 22), web(nodes[2], 23)]);
        let mut opened = client.opens(&site);
        opened.retain(|_, task| *task != SICK);
        // A busy machine may take so long that the task gets a trial.
        assert!(opened.len() >= PORTS.len() - 4, "{nodes:?} {client:?}: {opened:?}");
        if nodes[1..].iter().all(|node| *node != 0) {
            site.nodes[0].forget().unwrap();
        }
        for (port, task) in opened {
            assert_eq!(
                client.sends(&site, port, |it| it.seq(1).ack(8)),
                End::Task(task),
                "{nodes:?} {client:?} {port}"
            );
            assert_ne!(client.gets(&site, task, port, |it| it.seq(9).ack(1)), End::Lost, "{nodes:?} {client:?} {port}");
        }
        for port in 50000..50030 {
            assert_eq!(client.sends(&site, port, |it| it.seq(1).ack(8)), End::Reset, "{nodes:?} {client:?} {port}");
        }
    }
}

#[test]
fn a_connection_is_found_at_its_second_task_after_its_first_is_ejected() {
    let mut site = site(Balancing::Adaptive, &[web(1, SICK), web(2, 22)]);
    let opened = CLIENTS[1].opens(&site);
    site.topology.tasks[1].draining = true;
    site.apply();
    site.nodes[0].forget().unwrap();
    for (port, _) in opened.into_iter().filter(|(_, task)| *task != SICK) {
        assert_eq!(CLIENTS[1].sends(&site, port, |it| it.seq(1).ack(8)), End::Task(22));
    }
}

#[test]
fn maglev_keeps_to_its_slots_and_refusals_at_one_port_move_no_client_of_another() {
    let tasks = [web(1, SICK), web(0, 22)];
    let by_slot = Client::Task.opens(&site(Balancing::Maglev, &tasks));
    assert!(by_slot.values().filter(|task| **task == SICK).count() > PORTS.len() / 4);

    let site = site(Balancing::Adaptive, &tasks);
    for port in 30000..30020 {
        let call = tcp(&*at(&V4.host(CLIENT), port), &*at(&V4.host(VIP), 81)).macs(mac(CLIENT), ROUTER);
        if carry(&site, 0, from_task(0), &call.syn()) == End::Task(SICK) {
            let refusal = tcp(&*at(&V4.host(SICK), 81), &*at(&V4.host(CLIENT), port)).macs(mac(SICK), mac(CLIENT));
            assert_eq!(carry(&site, 1, from_task(1), &refusal.rst().seq(0).ack(1)), End::Task(CLIENT));
        }
    }
    assert!(by_slot.iter().all(|(port, task)| Client::Task.sends(&site, *port, Packet::syn) == End::Task(*task)));
}

#[test]
fn above_the_flood_limit_connections_keep_to_their_slots() {
    let (tasks, client) = ([web(1, SICK), web(2, 22)], Client::Outside(0));
    let by_slot = client.opens(&site(Balancing::Maglev, &tasks));

    let site = site(Balancing::Adaptive, &tasks);
    assert_ne!(client.opens(&site), by_slot, "the sick task is avoided before the flood");
    let flood = NewFlowRate { flows: u64::from(NEW_FLOWS_PER_SECOND) + 1, second: u32::MAX, jiffies: 0 };
    site.nodes[0].set_new_flow_rate(flood).unwrap();
    for (port, task) in by_slot {
        assert_eq!(client.sends(&site, port, Packet::syn), End::Task(task), "{port}");
    }
}
