//! Which slots a step down should remove. Pure.

use std::collections::{BTreeMap, BTreeSet};

use mesh_model::autoscale::{Load, Metric, Policy};

/// What is left of a weight after a second, so that a task between two requests does not pass for idle.
const DECAY: f64 = 0.7;
/// Two weights are similar unless one exceeds the other by this factor, and by this share of the target.
const SIMILARITY: (f64, f64) = (1.5, 0.05);
/// What a single connection weighs at least, however high the target is.
const CONNECTED: f64 = 0.1;

/// A task's recent load, as a share of its targets.
pub(super) fn weight(policy: &Policy, load: &Load, before: f64) -> f64 {
    let shares = policy.targets.iter().filter_map(|(metric, target)| Some(*load.get(metric)? as f64 / *target as f64));
    let connected = if load.get(&Metric::Connections) > Some(&0) { CONNECTED } else { 0.0 };
    (shares.sum::<f64>() + connected).max(before * DECAY)
}

/// The slots that are clearly lighter than the heaviest that has to go, and those that are clearly heavier. A slot without a sample has
/// an infinite weight.
pub(super) fn idle_and_busy(weights: &BTreeMap<u64, f64>, staying: u64) -> [BTreeSet<u64>; 2] {
    let mut sorted = Vec::from_iter(weights.values().copied());
    sorted.sort_by(|one, other| other.total_cmp(one));
    let Some(&last) = sorted.get(staying as usize) else { return Default::default() };
    let exceeds = |one: f64, other: f64| one > other * SIMILARITY.0 + SIMILARITY.1;
    let those =
        |is: &dyn Fn(f64) -> bool| weights.iter().filter(|(_, weight)| is(**weight)).map(|(slot, _)| *slot).collect();
    [those(&|weight| exceeds(last, weight)), those(&|weight| exceeds(weight, last))]
}

#[test]
fn only_a_clear_difference_of_load_goes_before_the_spread() {
    type Slots = [&'static [u64]; 2];
    let cases: [(&[f64], u64, Slots); 5] = [
        (&[0.0, 0.1], 1, [&[], &[2]]),
        (&[0.30, 0.35, 0.28], 2, [&[], &[]]),
        (&[0.0, 0.3, 0.3, 0.9], 2, [&[1], &[4]]),
        (&[0.9, f64::INFINITY], 1, [&[], &[2]]),
        (&[0.0, 0.9], 3, [&[], &[]]),
    ];
    for (weights, staying, expected) in cases {
        let found = idle_and_busy(&(1..).zip(weights.iter().copied()).collect(), staying);
        assert_eq!(found.map(Vec::from_iter), expected, "{weights:?}");
    }
}
