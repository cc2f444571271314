//! Outages of a modelled swarm, as its leader sees them. Node 0 leads.

use std::ops::Range;
use std::time::Duration;

use mesh_model::id::NodeId;
use mesh_model::silence::Stage::{Absent, Down, Lost, Present, Unreachable};
use mesh_model::silence::{Ladder, Stage};
use proptest::prelude::*;
use tokio::time::Instant;

use super::super::liveness::Gossip::{Alive, Away, Ended, Silent};
use super::super::liveness::{Gossip, Liveness, Signs};

/// A time without heartbeats, in tenths of a second, and what gossip says meanwhile.
type Outage = (Range<u32>, Option<Gossip>);

const EVER: u32 = u32::MAX;

/// For each node, the stages that it enters within 200 s, and when.
fn play(outages: &[Vec<Outage>], first: Stage) -> Vec<Vec<(u32, Stage)>> {
    let (start, ladder) = (Instant::now(), Ladder::of(Duration::from_secs(5)));
    let signs = |number| Signs {
        node: NodeId::from_u128(number as u128),
        stage: if number == 0 { Present } else { first },
        leads: number == 0,
        is_draining: false,
        is_connected: true,
        heard_at: None,
        known_at: start,
        gossip: None,
    };
    let (mut nodes, mut liveness) = (Vec::from_iter((0..outages.len()).map(signs)), Liveness::default());
    let mut entered = vec![Vec::new(); nodes.len()];
    for tenth in 0..2000 {
        let now = start + Duration::from_millis(100) * tenth;
        for (signs, outages) in nodes.iter_mut().zip(outages) {
            let outage = outages.iter().find(|(time, _)| time.contains(&tenth));
            signs.gossip = outage.map_or(Some(Alive), |(_, gossip)| *gossip);
            signs.heard_at = if outage.is_none() && tenth % 10 == 0 { Some(now) } else { signs.heard_at };
        }
        for (number, verdict) in liveness.judge(&ladder, &nodes, now).into_iter().enumerate() {
            if let Some(verdict) = verdict.filter(|verdict| verdict.stage != nodes[number].stage) {
                nodes[number].stage = verdict.stage;
                entered[number].push((tenth, verdict.stage));
            }
        }
    }
    entered
}

/// The stages of the first node with an outage, by seconds.
fn check(what: &str, healthy: usize, first: Stage, outages: &[&[Outage]], expected: &[(u32, Stage)]) {
    let all = Vec::from_iter((0..healthy).map(|_| Vec::new()).chain(outages.iter().map(|it| it.to_vec())));
    let entered = Vec::from_iter(play(&all, first)[healthy].iter().map(|(tenth, stage)| (tenth / 10, *stage)));
    assert_eq!(entered, expected, "{what}");
}

#[test]
fn one_node_climbs_the_ladder_by_what_is_known_of_it() {
    let one = |what, outages: &[Outage], expected: &[_]| check(what, 2, Present, &[outages], expected);
    one("a dead machine", &[(1..EVER, Some(Silent))], &[(4, Unreachable), (16, Down), (60, Lost)]);
    one("its processes have ended", &[(1..EVER, Some(Ended))], &[(4, Down), (60, Lost)]);
    one("only its session is gone", &[(1..EVER, Some(Alive))], &[(16, Down), (60, Lost)]);
    one("a restart", &[(1..40, Some(Away))], &[]);
    one("a long restart", &[(1..500, Some(Away)), (500..550, Some(Alive))], &[(5, Absent), (55, Present)]);
    one("the grace ends", &[(1..600, Some(Away)), (600..EVER, Some(Ended))], &[(5, Absent), (60, Lost)]);
    let blink = [(200..230, Some(Silent)), (1..500, Some(Away))];
    one("a blink within the grace", &blink, &[(5, Absent), (50, Present)]);
    let death = [(1..501, Some(Away)), (501..EVER, Some(Silent))];
    one("a death within the grace", &death, &[(5, Absent), (54, Unreachable), (66, Down), (110, Lost)]);
    one("slow to reconnect", &[(1..150, Some(Silent)), (150..220, Some(Alive))], &[(4, Unreachable), (22, Present)]);
    one(
        "it never reconnects",
        &[(1..150, Some(Silent)), (150..EVER, Some(Alive))],
        &[(4, Unreachable), (24, Down), (60, Lost)],
    );
    one("a new leader", &[(0..EVER, None)], &[(32, Down), (60, Lost)]);
    one("a dead former leader", &[(0..EVER, Some(Silent))], &[(4, Unreachable), (32, Down), (60, Lost)]);
    check("a former leader saw it restarting", 2, Absent, &[&[(0..EVER, None)]], &[(60, Lost)]);
    check("given up, and its port is held", 2, Down, &[&[(0..EVER, Some(Away))]], &[]);
    check("no node reaches the leader", 1, Present, &[&[(1..EVER, Some(Alive))]], &[(16, Absent)]);
}

#[test]
fn a_drain_waits_neither_for_the_ladder_nor_for_the_brake() {
    let (start, ladder) = (Instant::now(), Ladder::of(Duration::from_secs(5)));
    let nodes = [true, false].map(|is_draining| Signs {
        node: NodeId::from_u128(is_draining.into()),
        stage: Present,
        leads: false,
        is_draining,
        is_connected: true,
        heard_at: Some(start),
        known_at: start,
        gossip: Some(Silent),
    });
    let verdicts = Liveness::default().judge(&ladder, &nodes, start + ladder.unreachable);
    assert_eq!(Vec::from_iter(verdicts.iter().flatten().map(|it| it.stage)), [Down, Absent]);
}

#[test]
fn the_brake_delays_and_never_prevents() {
    let dead: &[Outage] = &[(1..EVER, Some(Silent))];
    check("one of two hosts", 1, Present, &[dead], &[(4, Unreachable), (16, Down), (60, Lost)]);
    check("a zone", 4, Present, &[dead; 2], &[(4, Absent), (16, Down), (60, Lost)]);
    check("half", 2, Present, &[dead; 2], &[(4, Absent), (16, Down), (60, Lost)]);
    check("most", 1, Present, &[dead; 3], &[(4, Absent), (60, Down), (120, Lost)]);
    let back: &[Outage] = &[(1..300, Some(Silent))];
    check("one stays away", 1, Present, &[dead, back], &[(4, Absent), (33, Unreachable), (45, Down), (89, Lost)]);
    let restarting: &[Outage] = &[(1..500, Some(Away))];
    check("restarts are no silence", 1, Present, &[dead, restarting], &[(4, Unreachable), (16, Down), (60, Lost)]);
}

/// One outage, which gossip notices late, and after which the session takes a while.
fn blink(start: u32, length: u32, (noticed, heard, connected): (u32, u32, u32)) -> Vec<Outage> {
    let end = start + length;
    vec![(start + noticed..end + heard, Some(Silent)), (start..end + heard + connected, Some(Alive))]
}

fn lags() -> impl Strategy<Value = (u32, u32, u32)> {
    (5..30_u32, 0..20_u32, 0..80_u32)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn no_outage_of_twelve_seconds_makes_a_node_down(
        nodes in proptest::collection::vec(proptest::option::of((10..200_u32, 30..=120_u32, lags())), 1..6),
    ) {
        let outages = nodes.into_iter().map(|it| it.map_or_else(Vec::new, |(start, length, lags)| blink(start, length, lags)));
        for entered in play(&Vec::from_iter([Vec::new()].into_iter().chain(outages)), Present) {
            prop_assert!(entered.iter().all(|(_, stage)| *stage < Down), "{entered:?}");
            prop_assert!(entered.last().is_none_or(|(_, stage)| *stage == Present), "{entered:?}");
        }
    }

    #[test]
    fn a_blink_of_the_switch_replaces_nothing(length in 30..450_u32, nodes in proptest::collection::vec((5..30_u32, 0..15_u32, 0..15_u32), 2..6)) {
        let outages = nodes.into_iter().map(|lags| blink(13, length, lags));
        for entered in play(&Vec::from_iter([Vec::new()].into_iter().chain(outages)), Present) {
            prop_assert!(entered.iter().all(|(_, stage)| *stage < Unreachable), "{entered:?}");
        }
    }

    #[test]
    fn dead_nodes_are_given_up_in_order_and_never_early(deaths in proptest::collection::vec(proptest::option::of(10..300_u32), 1..8)) {
        let outages = deaths.iter().map(|at| Vec::from_iter(at.map(|at| (at..EVER, Some(Silent)))));
        let entered = play(&Vec::from_iter([Vec::new()].into_iter().chain(outages)), Present);
        for (death, entered) in deaths.iter().zip(&entered[1..]) {
            let after = |wanted| entered.iter().find(|(_, stage)| *stage == wanted).map(|(at, _)| at - death.unwrap());
            prop_assert!(entered.is_sorted_by_key(|(_, stage)| *stage), "{entered:?}");
            prop_assert_eq!(after(Down).is_some_and(|it| (150..=600).contains(&it)), death.is_some(), "{:?}", entered);
            prop_assert_eq!(after(Lost).is_some_and(|it| it >= 590), death.is_some(), "{:?}", entered);
        }
    }
}
