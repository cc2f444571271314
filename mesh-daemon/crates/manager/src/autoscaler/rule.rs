//! Decides the count of one service from its load. Pure; docs/autoscaling.md states the rule for users.

use std::collections::VecDeque;
use std::time::Duration;

use mesh_model::autoscale::{Load, Metric, Policy};

/// A load within this share of the target changes nothing, as in Kubernetes' HPA.
const TOLERANCE: f64 = 0.1;
/// The observations whose mean counts: the period of the HPA.
const WINDOW: usize = 15;
/// A load that all of these latest observations show is acted on at once.
const BURST: usize = 3;
/// In this time after its start, the CPU time of a task may be that of the start itself.
const WARM_UP: Duration = Duration::from_secs(15);

/// A service in one second.
#[derive(Debug, Clone, Default)]
pub(super) struct Observation {
    pub(super) replicas: u64,
    /// For how long each running task has been sampled, and its load.
    pub(super) samples: Vec<(Duration, Load)>,
    /// Running tasks without a recent sample.
    pub(super) unsampled: u64,
    /// Whether a task fits no node.
    pub(super) is_pending: bool,
    /// Whether no task may go: it is being updated, or a node whose daemon is away would still send clients there.
    pub(super) must_keep: bool,
    /// Whether it has had traffic since the last observation.
    pub(super) is_used: bool,
}

/// A count, and the reason for it.
pub(super) type Proposal = (u64, String);

/// What the rule remembers of one service. It starts anew with each leader, which only delays steps down.
#[derive(Debug)]
pub(super) struct Scaler {
    /// The load of all tasks together, newest last.
    totals: VecDeque<Load>,
    /// The counts that were needed, and when. Each is lower than the one before.
    needed: VecDeque<(Duration, Proposal)>,
    used_at: Duration,
}

impl Scaler {
    pub(super) fn new(replicas: u64, now: Duration) -> Self {
        Self { totals: VecDeque::new(), needed: [(now, (replicas, String::new()))].into(), used_at: now }
    }

    /// Returns a count that differs from the present one.
    pub(super) fn observe(&mut self, policy: &Policy, seen: &Observation, now: Duration) -> Option<Proposal> {
        if seen.replicas == 0 {
            *self = Self::new(0, now);
            return None;
        }
        if !is_idle(seen) {
            self.used_at = now;
        } else if policy.sleeps() && now.saturating_sub(self.used_at) >= policy.idle {
            return Some((0, format!("no connection for {} s", policy.idle.as_secs())));
        }
        if self.totals.len() == WINDOW {
            self.totals.pop_front();
        }
        self.totals.push_back(policy.targets.keys().filter_map(|it| Some((*it, total(*it, seen)?))).collect());
        let each = policy.targets.iter().map(|(metric, target)| self.propose(*metric, *target, seen));
        let (wanted, mut reason) = each.max_by_key(|(count, _)| *count)?;
        let mut count = wanted.clamp(policy.min.max(1), policy.max);
        if count < wanted {
            reason += &format!("; it needs {wanted}, and the maximum is {count}");
        }
        if seen.is_pending {
            count = count.min(seen.replicas);
        }
        if seen.must_keep {
            count = count.max(seen.replicas);
        }
        self.needed.retain(|(at, (before, _))| *before > count && now.saturating_sub(*at) < policy.down);
        self.needed.push_back((now, (count, reason)));
        let (_, step) = if count > seen.replicas { self.needed.back() } else { self.needed.front() }?;
        (count > seen.replicas || step.0 < seen.replicas).then(|| step.clone())
    }

    /// The count that one metric asks for. A task without a sample has no load on the way up, and its target on the way down.
    fn propose(&self, metric: Metric, target: u64, seen: &Observation) -> Proposal {
        let last = |count: usize| {
            let totals = self.totals.iter().rev().take(count).filter_map(|totals| totals.get(&metric).copied());
            Some(Vec::from_iter(totals)).filter(|totals| totals.len() == count)
        };
        let burst = last(BURST).and_then(|totals| totals.into_iter().min());
        let mean = last(WINDOW).map(|totals| totals.into_iter().fold(0, u64::saturating_add) / WINDOW as u64);
        let ratio = |total: u64| total as f64 / (target as f64 * seen.replicas as f64);
        let at_worst = burst.max(mean).filter(|_| mean.is_some());
        let at_worst = at_worst.map(|total| total.saturating_add(seen.unsampled.saturating_mul(target)));
        let (up, down) = (burst.max(mean), at_worst.filter(|total| ratio(*total) < 1.0 - TOLERANCE));
        let Some(total) = up.filter(|total| ratio(*total) > 1.0 + TOLERANCE).or(down) else {
            return (seen.replicas, String::new());
        };
        let (name, all, each) = (metric.name(), metric.text(total), metric.text(target));
        (total.div_ceil(target), format!("{name}: {all} in all, with a target of {each} for each task"))
    }
}

/// Whether it is known that nobody uses the service. One whose tasks do not run stays awake, to show why.
fn is_idle(seen: &Observation) -> bool {
    let has_none = |(_, load): &(_, Load)| load.get(&Metric::Connections) == Some(&0);
    !(seen.is_used || seen.must_keep || seen.unsampled > 0 || seen.samples.is_empty())
        && seen.samples.iter().all(has_none)
}

/// The load of all tasks; None if nothing is known of it.
fn total(metric: Metric, seen: &Observation) -> Option<u64> {
    let amounts = || seen.samples.iter().filter_map(|(age, load)| Some((*age, *load.get(&metric)?)));
    let is_settled = |age: Duration| metric != Metric::Cpu || age >= WARM_UP;
    let settled = Vec::from_iter(amounts().filter(|(age, _)| is_settled(*age)).map(|(_, amount)| amount));
    let usual = settled.iter().copied().fold(0, u64::saturating_add).checked_div(settled.len() as u64)?;
    let counted = amounts().map(|(age, amount)| if is_settled(age) { amount } else { amount.min(usual) });
    // The extra tasks of a start-first update use memory and CPU without any client.
    let tasks = seen.replicas.max(amounts().count() as u64);
    Some(counted.fold(0, u64::saturating_add).saturating_mul(seen.replicas) / tasks)
}
