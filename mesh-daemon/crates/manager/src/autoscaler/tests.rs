//! The rule, in simulated seconds.

use std::time::Duration;

use mesh_model::autoscale::{Load, Metric, Policy};
use proptest::prelude::*;

use super::rule::{Observation, Scaler};

const TARGET: u64 = 1000;
const OLD: Duration = Duration::from_hours(1);

/// A service whose tasks start at once and share their load evenly.
struct Simulation {
    policy: Policy,
    scaler: Scaler,
    replicas: u64,
    second: u64,
    /// The second and the new count of each step.
    steps: Vec<(u64, u64)>,
    reason: String,
}

impl Simulation {
    fn new(metric: Metric, min: u64, replicas: u64) -> Self {
        let (idle, down) = (Duration::from_mins(1), Duration::from_mins(5));
        let policy = Policy { min, max: 50, targets: [(metric, TARGET)].into(), idle, down };
        let scaler = Scaler::new(replicas, Duration::ZERO);
        Self { policy, scaler, replicas, second: 0, steps: Vec::new(), reason: String::new() }
    }

    fn run(&mut self, seconds: u64, total: u64, change: impl Fn(&mut Observation)) {
        for _ in 0..seconds {
            let sample = |task| {
                let mut load = Load::from([(Metric::Connections, 0)]);
                load.extend(self.policy.targets.keys().map(|metric| (*metric, (total + task) / self.replicas)));
                (OLD, load)
            };
            let samples = (0..self.replicas).map(sample).collect();
            let mut seen = Observation { replicas: self.replicas, samples, ..Observation::default() };
            change(&mut seen);
            self.second += 1;
            if let Some(step) = self.scaler.observe(&self.policy, &seen, Duration::from_secs(self.second)) {
                assert_ne!(step.0, self.replicas);
                (self.replicas, self.reason) = step;
                self.steps.push((self.second, self.replicas));
            }
        }
    }
}

fn lose_samples(seen: &mut Observation, count: usize) {
    seen.unsampled = seen.samples.drain(..count.min(seen.samples.len())).count() as u64;
}

#[test]
fn the_count_follows_a_burst_in_three_seconds_and_falls_after_five_minutes() {
    let mut service = Simulation::new(Metric::Cpu, 2, 2);
    service.run(100, 2000, |_| ());
    service.run(100, 10_000, |_| ());
    assert_eq!(service.reason, "cpu: 10 in all, with a target of 1 for each task");
    service.run(290, 500, |_| ());
    // Its first second already raises the mean.
    assert_eq!(service.steps, [(101, 3), (103, 10)]);
    service.run(30, 500, |_| ());
    assert_eq!(service.replicas, 2);
    service.run(3, 100_000, |_| ());
    assert!(service.replicas == 50 && service.reason.ends_with("it needs 100, and the maximum is 50"));
}

#[test]
fn only_a_service_that_is_known_to_be_idle_sleeps() {
    let reasons: [fn(&mut Observation); 5] = [
        |seen| seen.is_used = true,
        |seen| seen.must_keep = true,
        |seen| lose_samples(seen, 1),
        |seen| seen.samples.clear(),
        |seen| seen.samples[0].1.extend([(Metric::Connections, 1)]),
    ];
    for stays_awake in reasons {
        let mut service = Simulation::new(Metric::Cpu, 0, 2);
        service.run(200, 2000, stays_awake);
        service.run(100, 2000, |_| ());
        assert_eq!((&service.steps[..], &*service.reason), (&[(260, 0)][..], "no connection for 60 s"));
        service.replicas = 1;
        service.run(59, 0, |_| ());
        assert_eq!(service.replicas, 1);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn a_steady_load_with_noise_changes_nothing_for_an_hour(
        replicas in 1..40_u64,
        percents in prop::collection::vec(91..=109_u64, 1..200),
    ) {
        let mut service = Simulation::new(Metric::Cpu, 1, replicas);
        for percent in percents.iter().cycle().take(3600) {
            service.run(1, replicas * TARGET * percent / 100, |_| ());
        }
        prop_assert_eq!(service.steps, []);
    }

    #[test]
    fn any_steady_load_gets_a_count_within_range_and_tolerance_and_keeps_it(first in 1..50_u64, total in 0..80_000_u64) {
        let mut service = Simulation::new(Metric::Connections, 3, first.max(3));
        service.run(1000, total, |_| ());
        let (replicas, last) = (service.replicas, service.steps.last().map_or(0, |step| step.0));
        prop_assert!((3..=50).contains(&replicas) && last < 700);
        prop_assert!(replicas == 50 || total * 100 <= replicas * TARGET * 111);
        prop_assert!(replicas == 3 || total > (replicas - 1) * TARGET || total * 100 >= replicas * TARGET * 89);
    }

    #[test]
    fn missing_samples_drive_nothing(replicas in 1..20_u64, missing in 0..20_usize, metric in 0..3_usize) {
        let mut service = Simulation::new(Metric::ALL[metric], 1, replicas);
        service.run(700, replicas * TARGET, |seen| lose_samples(seen, missing));
        prop_assert_eq!(service.steps, []);
    }

    #[test]
    fn an_update_drives_nothing(replicas in 1..20_u64, extra in 0..20_usize, replaced in 0..20_usize, load in 0..=TARGET) {
        for (metric, at_start) in [(Metric::Cpu, 8 * TARGET), (Metric::Memory, load)] {
            let mut service = Simulation::new(metric, 1, replicas);
            service.run(400, replicas * load, |seen| {
                let new = (Duration::from_secs(1), Load::from([(metric, at_start)]));
                seen.samples.iter_mut().take(replaced).for_each(|sample| sample.clone_from(&new));
                seen.samples.extend(vec![new; extra]);
                seen.must_keep = true;
            });
            prop_assert_eq!(service.steps, []);
        }
    }

    #[test]
    fn pending_tasks_add_no_more_and_a_new_leader_removes_none(replicas in 1..20_u64, total in 0..80_000_u64) {
        let mut service = Simulation::new(Metric::Cpu, 1, replicas);
        service.run(299, total, |seen| seen.is_pending = true);
        prop_assert_eq!(service.steps, []);
    }
}
