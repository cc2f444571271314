//! Membership: detectors on a simulated network, from a seed that a failing test prints.
#![expect(
    clippy::unwrap_used,
    clippy::panic,
    clippy::print_stdout,
    reason = "a test fails by panicking, and shows times"
)]

mod net;

use std::time::Duration;

use mesh_daemon::cluster::gossip::{Liveness, MAX_RESTART_GRACE, Rejected};
use net::{MS, Net, key_of, peer, ring};

const SECOND: Duration = Duration::from_secs(1);

/// How long it took until all survivors knew of a death, slowest last.
fn detection(nodes: usize, runs: u64) -> Vec<Duration> {
    let time = |seed| {
        let mut net = Net::joined(nodes, seed);
        net.run_for(Duration::from_millis(seed * 37 % 500));
        net.kill(0);
        let took = net.run_until(10 * SECOND, |net| net.all_believe(0, Liveness::Down));
        took.unwrap_or_else(|| panic!("seed {seed}: a dead node was not found"))
    };
    let mut times: Vec<_> = (0..runs).map(time).collect();
    times.sort();
    times
}

fn print(what: &str, times: &[Duration]) {
    let at = |share: f64| times[((times.len() - 1) as f64 * share).round() as usize];
    println!("{what}: median {:?}, p90 {:?}, p99 {:?}, worst {:?}", at(0.5), at(0.9), at(0.99), at(1.0));
}

#[test]
fn a_killed_node_is_known_dead_by_all_within_a_second() {
    for (nodes, runs) in [(2, 50), (3, 50), (5, 50), (20, 20), (50, 5)] {
        let times = detection(nodes, runs);
        print(&format!("{nodes} nodes, {runs} deaths"), &times);
        let within = times.iter().filter(|time| **time < SECOND).count();
        assert!(within * 100 >= times.len() * 99, "{nodes} nodes: {within} of {runs} within a second");
    }
}

#[test]
fn a_daemon_that_is_away_is_waited_for_as_long_as_its_port_is_held() {
    for nodes in [2, 3, 5, 20] {
        let mut net = Net::joined(nodes, 59);
        net.go_away(0);
        net.never_called_dead(0, 30 * SECOND);
        assert!(net.all_believe(0, Liveness::Away), "{nodes} nodes");
        // It comes back in time: nobody has noticed.
        let life = 2;
        net.restart(0, life);
        let all: Vec<_> = (0..nodes).map(|node| peer(node, None)).collect();
        net.act(0, |detector, now| detector.add_peers(&all, now));
        assert!(net.run_until(3 * SECOND, Net::all_alive).is_some(), "{nodes} nodes");
        // It goes again, and then its machine does.
        net.go_away(0);
        net.never_called_dead(0, 5 * SECOND);
        net.kill(0);
        let took = net.run_until(10 * SECOND, |net| net.all_believe(0, Liveness::Down));
        assert!(took.is_some_and(|took| took < SECOND), "{nodes} nodes: {took:?}");
    }
}

#[test]
fn a_node_whose_processes_all_end_is_dead_although_its_kernel_answers() {
    for nodes in [2, 3, 5, 20] {
        let mut net = Net::joined(nodes, 61);
        net.end(0);
        let took = net.run_until(10 * SECOND, |net| net.all_believe(0, Liveness::Down));
        assert!(took.is_some_and(|took| took < SECOND), "{nodes} nodes: {took:?}");
        assert!(net.nodes[1].members()[&key_of(0)].has_ended);
    }
}

#[test]
fn a_distant_node_has_its_grace_and_costs_no_more_packets() {
    for (nodes, round_trip) in [(2, 300), (5, 30), (5, 100), (5, 300), (20, 300)] {
        let mut net = Net::joined(nodes, 71);
        let packets = |net: &mut Net| {
            net.never_down(15 * SECOND, "delay");
            let before = net.total_sent();
            net.never_down(5 * SECOND, "delay");
            net.total_sent() - before
        };
        let near = packets(&mut net);
        net.delay = round_trip * MS / 2;
        let far = packets(&mut net);
        assert!(2 * far <= 3 * near, "{nodes} nodes at {round_trip} ms: {far} packets, and {near} on a LAN");
        net.go_away(0);
        net.never_called_dead(0, 20 * SECOND);
        assert!(net.all_believe(0, Liveness::Away));
        net.kill(0);
        assert!(net.run_until(5 * SECOND, |net| net.all_believe(0, Liveness::Down)).is_some());
        assert!(!net.nodes[1].members()[&key_of(0)].has_ended);
    }
}

#[test]
fn a_hundred_daemons_restart_together() {
    let mut net = Net::joined(103, 73);
    (3..103).for_each(|node| net.go_away(node));
    net.never_down(60 * SECOND, "a restart");
    assert!((3..103).all(|node| net.all_believe(node, Liveness::Away)));
}

#[test]
fn a_daemon_that_hangs_for_too_long_is_dead() {
    let mut net = Net::joined(5, 67);
    net.stop(0);
    net.never_called_dead(0, MAX_RESTART_GRACE);
    assert!(net.run_until(5 * SECOND, |net| net.all_believe(0, Liveness::Down)).is_some());
    net.resume(0);
    assert!(net.run_until(5 * SECOND, Net::all_alive).is_some(), "and back");
}

#[test]
fn a_cut_between_two_or_one_way_kills_nobody() {
    type Cut = fn(usize, usize) -> bool;
    let cuts: [(&str, Cut); 3] = [
        ("0 does not reach 1", |from, to| (from, to) != (0, 1)),
        ("0 and 1 do not reach each other", |from, to| (from.min(to), from.max(to)) != (0, 1)),
        ("0 does not reach three of the others", |from, to| from != 0 || to > 3),
    ];
    for (what, passes) in cuts {
        for nodes in [5, 20] {
            let mut net = Net::joined(nodes, 7);
            net.passes = Box::new(passes);
            net.never_down(10 * SECOND, what);
        }
    }
}

#[test]
fn both_ends_of_a_broken_path_know_it_until_it_is_repaired() {
    for (nodes, within) in [(3, SECOND), (20, 8 * SECOND)] {
        let mut net = Net::joined(nodes, 7);
        net.passes = Box::new(|from, to| (from, to) != (0, 1));
        assert!(net.run_until(within, |net| net.indirect() == [(0, 1), (1, 0)]).is_some(), "{:?}", net.indirect());
        net.passes = Box::new(|_, _| true);
        assert!(net.run_until(within, |net| net.indirect().is_empty()).is_some());
    }
}

#[test]
fn a_node_whose_packets_all_get_lost_is_dead_to_all_and_comes_back() {
    let mut net = Net::joined(5, 3);
    net.passes = Box::new(|from, _| from != 0);
    assert!(net.run_until(2 * SECOND, |net| net.all_believe(0, Liveness::Down)).is_some());
    net.passes = Box::new(|_, _| true);
    assert!(net.run_until(5 * SECOND, Net::all_alive).is_some(), "and back");
    assert!(net.nodes[0].generation() > 1, "as somebody else");
}

#[test]
fn a_twentieth_of_all_packets_lost_kills_nobody() {
    for nodes in [3, 5, 20] {
        let mut net = Net::joined(nodes, 11);
        net.loss = 0.05;
        net.never_down(15 * SECOND, "5 % loss");
    }
}

#[test]
fn a_link_that_comes_and_goes_kills_nobody() {
    for (up, down) in [(200 * MS, 200 * MS), (1000 * MS, 300 * MS), (50 * MS, 100 * MS)] {
        let mut net = Net::joined(10, 5);
        for _ in 0..20 {
            net.passes = Box::new(|from, to| from != 0 && to != 0);
            net.never_down(down, "a link that is down");
            net.passes = Box::new(|_, _| true);
            net.never_down(up, "a link that is up");
        }
    }
}

#[test]
fn a_node_that_was_stopped_blames_nobody_else() {
    for pause in [300 * MS, 3 * SECOND, 60 * SECOND] {
        let mut net = Net::joined(5, 13);
        net.stop(0);
        net.run_for(pause);
        net.resume(0);
        for _ in 0..400 {
            net.run_for(5 * MS);
            for other in 1..5 {
                assert_ne!(net.belief(0, other), Some(Liveness::Down), "stopped for {pause:?}");
                let others = (1..5).filter(|about| *about != other).collect::<Vec<_>>();
                assert!(others.into_iter().all(|about| net.belief(other, about) == Some(Liveness::Alive)));
            }
        }
        assert!(net.all_alive(), "stopped for {pause:?}");
        assert_eq!(net.nodes[0].counters().stalls, 1);
    }
}

#[test]
fn a_partition_splits_the_members_and_heals() {
    for (nodes, left) in [(5, 2), (20, 10), (50, 25)] {
        let mut net = Net::joined(nodes, 17);
        net.passes = Box::new(move |from, to| (from < left) == (to < left));
        let apart = |net: &mut Net| (left..nodes).all(|node| net.belief(0, node) == Some(Liveness::Down));
        let split = net.run_until(30 * SECOND, apart);
        net.run_for(10 * SECOND);
        net.passes = Box::new(|_, _| true);
        let healed = net.run_until(30 * SECOND, Net::all_alive);
        println!("{nodes} nodes, {left} cut off: apart after {split:?}, together after {healed:?}");
        assert!(split.is_some() && healed.is_some_and(|took| took < 10 * SECOND), "{nodes}: {split:?} {healed:?}");
    }
}

#[test]
fn nodes_that_know_one_address_each_become_a_cluster_despite_loss() {
    let mut net = Net::new(20, 19);
    net.loss = 0.2;
    for node in 1..20 {
        net.act(node, |detector, now| detector.add_peers(&[peer(0, None)], now));
    }
    let took = net.run_until(20 * SECOND, Net::all_alive);
    println!("20 nodes from one seed at 20 % loss: {took:?}");
    assert!(took.is_some());
}

#[test]
fn a_broadcast_reaches_all_nodes_even_when_gossip_is_lost() {
    let mut net = Net::joined(30, 23);
    net.loss = 0.4;
    for number in 0..210 {
        net.act(usize::from(number) % 30, |detector, now| detector.broadcast(vec![number / 30], now).unwrap());
        net.run_for(MS);
    }
    net.loss = 0.0;
    let known = |net: &mut Net| net.nodes.iter_mut().all(|node| node.members().values().all(|it| *it.metadata == [6]));
    assert!(net.run_until(20 * SECOND, known).is_some());
}

#[test]
fn a_broadcast_reaches_a_small_cluster_at_once() {
    let mut net = Net::joined(50, 29);
    net.act(7, |detector, now| detector.broadcast(vec![1], now).unwrap());
    let took = net.run_until(SECOND, |net| {
        net.nodes.iter_mut().all(|node| node.members().get(&key_of(7)).is_none_or(|it| *it.metadata == [1]))
    });
    assert!(took.is_some_and(|took| took <= 5 * MS), "{took:?}");
}

#[test]
fn a_peer_that_was_never_heard_is_probed_and_joins_once_it_answers() {
    let mut net = Net::new(2, 30);
    net.passes = Box::new(|_, _| false);
    net.act(0, |detector, now| detector.add_peers(&[peer(1, None)], now));
    net.run_for(SECOND);
    assert_eq!(net.belief(0, 1), None);
    net.act(0, mesh_daemon::cluster::gossip::Detector::probe_unheard);
    assert!(net.run_until(SECOND, |net| net.belief(0, 1) == Some(Liveness::Down)).is_some());
    net.passes = Box::new(|_, _| true);
    assert!(net.run_until(5 * SECOND, Net::all_alive).is_some());
}

#[test]
fn packets_under_another_key_are_rejected_and_counted() {
    let mut net = Net::joined(3, 31);
    net.nodes[2].rotate(ring(&[9]));
    // It runs, as its kernel shows: it is waited for.
    assert!(net.run_until(3 * SECOND, |net| net.belief(0, 2) == Some(Liveness::Away)).is_some());
    assert!(net.nodes[0].counters().rejected[&Rejected::UnknownKey] > 0);
    assert_eq!(net.belief(0, 1), Some(Liveness::Alive));
    net.nodes[2].rotate(ring(&[1]));
    assert!(net.run_until(10 * SECOND, Net::all_alive).is_some());
}

#[test]
fn keys_are_replaced_one_node_at_a_time_without_a_doubt() {
    let mut net = Net::joined(5, 37);
    for step in [ring(&[1, 2]), ring(&[2, 1]), ring(&[2])] {
        for node in 0..5 {
            net.nodes[node].rotate(step.clone());
            net.never_down(300 * MS, "rotation");
        }
    }
    assert!((0..5).all(|node| net.nodes[node].counters().rejected.is_empty()));
}

#[test]
fn who_leaves_is_gone_for_the_others_at_once() {
    let mut net = Net::joined(5, 41);
    net.act(2, |detector, now| detector.leave(now));
    // Its kernel refuses what is sent to it afterwards, and nobody asks.
    net.go_away(2);
    let took = net.run_until(SECOND, |net| net.all_believe(2, Liveness::Down));
    assert!(took.is_some_and(|took| took <= 5 * MS), "{took:?}");
    for node in [0, 1, 3, 4] {
        net.act(node, |detector, now| detector.forget(key_of(2), now));
    }
    net.run_for(5 * SECOND);
    assert!([0, 1, 3, 4].iter().all(|node| net.belief(*node, 2).is_none()), "and forgotten if managers say so");
}

#[test]
fn a_restarted_node_is_a_member_at_once_and_old_packets_are_rejected() {
    let mut net = Net::joined(5, 43);
    net.restart(0, 2);
    let all: Vec<_> = (0..5).map(|node| peer(node, Some(1))).collect();
    net.act(0, |detector, now| detector.add_peers(&all, now));
    let known = |net: &mut Net| (1..5).all(|node| net.nodes[node].members()[&key_of(0)].generation == 2);
    assert!(net.run_until(SECOND, known).is_some());
    assert!(net.all_alive());
    assert!(net.nodes[1].counters().rejected.is_empty());
}

#[test]
fn a_hundred_nodes_that_know_three_become_a_cluster() {
    let mut net = Net::new(100, 47);
    let managers: Vec<_> = (0..3).map(|node| peer(node, None)).collect();
    for node in 0..100 {
        net.act(node, |detector, now| detector.add_peers(&managers, now));
    }
    let took = net.run_until(30 * SECOND, Net::all_alive);
    println!("100 nodes from three seeds: {took:?}");
    assert!(took.is_some_and(|took| took < 5 * SECOND), "{took:?}");
    net.run_for(3 * SECOND);
    let sent = net.total_sent();
    net.run_for(2 * SECOND);
    let rate = (net.total_sent() - sent) / 2 / 100;
    println!("100 nodes at rest: {rate} packets a second each");
    assert!(rate < 40, "{rate} packets a second each, at rest");
}

/// The list that managers hand out holds all but ten; those know one node.
#[test]
#[ignore = "takes minutes: `cargo xtask test cluster --long`"]
fn a_thousand_nodes_are_a_cluster_take_others_in_and_find_a_death() {
    const NODES: usize = 1000;
    const LATE: usize = 10;
    let mut net = Net::new(NODES, 53);
    let list: Vec<_> = (0..NODES - LATE).map(|node| peer(node, Some(1))).collect();
    for node in 0..NODES {
        let known =
            if node < NODES - LATE { list.as_slice() } else { &list[node + LATE - NODES..=node + LATE - NODES] };
        net.act(node, |detector, now| detector.add_peers(known, now));
    }
    let took = net.run_until(10 * SECOND, Net::all_alive);
    println!("{NODES} nodes, {LATE} of them late: {took:?}");
    assert!(took.is_some(), "{took:?}");
    net.kill(500);
    let found = net.run_until(10 * SECOND, |net| net.all_believe(500, Liveness::Down));
    println!("{NODES} nodes: a death is known by all after {found:?}");
    assert!(found.is_some_and(|took| took < 3 * SECOND), "{found:?}");
}
