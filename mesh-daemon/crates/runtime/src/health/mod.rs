//! Health checks for runtimes that have none: merges the settings of spec and image, schedules probes, and derives the health status.

use std::time::Duration;

use mesh_images::ImageHealthcheck;
use mesh_model::container::Healthcheck;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::{Health, Probe, Probes};

/// A probe's output is truncated to this size.
pub(super) const OUTPUT_BYTES: usize = 4096;

/// Number of recent probes kept, as in Docker.
const MAX_LOG_ENTRIES: usize = 5;

/// The exit code of a probe that did not complete.
pub(super) const NOT_ENDED: i32 = -1;

/// A health check with all defaults applied.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(super) struct Check {
    /// The program and its arguments.
    pub(super) command: Vec<String>,
    interval: Duration,
    pub(super) timeout: Duration,
    retries: u32,
    start_period: Duration,
    start_interval: Duration,
}

impl Check {
    /// Merges the spec's check with the image's. None if there is no check or it is disabled.
    pub(super) fn of(spec: Option<&Healthcheck>, image: Option<&ImageHealthcheck>) -> Option<Self> {
        let empty = Healthcheck::default();
        let spec = spec.unwrap_or(&empty);
        let image = image.cloned().unwrap_or_default();
        let test = if spec.test.is_empty() { image.test.unwrap_or_default() } else { spec.test.clone() };
        let command = match test.split_first() {
            Some((kind, rest)) if kind == "CMD" && !rest.is_empty() => rest.to_vec(),
            Some((kind, rest)) if kind == "CMD-SHELL" && !rest.is_empty() => {
                vec!["/bin/sh".to_owned(), "-c".to_owned(), rest.join(" ")]
            }
            _ => return None,
        };
        let time = |spec: Option<Duration>, image: u64, default: Duration| {
            let set = |duration: &Duration| !duration.is_zero();
            let image = Duration::from_nanos(image);
            spec.filter(set).or(Some(image).filter(set)).unwrap_or(default)
        };
        let retries = spec.retries.filter(|retries| *retries > 0).unwrap_or(image.retries);
        Some(Self {
            command,
            interval: time(spec.interval, image.interval, Healthcheck::INTERVAL),
            timeout: time(spec.timeout, image.timeout, Healthcheck::TIMEOUT),
            retries: if retries == 0 { Healthcheck::RETRIES } else { retries },
            start_period: time(spec.start_period, image.start_period, Duration::ZERO),
            start_interval: time(spec.start_interval, image.start_interval, Healthcheck::START_INTERVAL),
        })
    }
}

/// Derives the health status from probe results.
#[derive(Debug)]
struct HealthTracker<'a> {
    check: &'a Check,
    probes: Probes,
    health: Health,
}

impl<'a> HealthTracker<'a> {
    /// Records a probe that began `since_start` after the container's start.
    fn record(&mut self, probe: Probe, since_start: Duration) {
        if probe.code == 0 {
            self.probes.failing = 0;
            self.health = Health::Healthy;
        // Until the first success, failures in the start period do not count.
        } else if self.health != Health::Starting || since_start >= self.check.start_period {
            self.probes.failing += 1;
            if self.probes.failing >= self.check.retries {
                self.health = Health::Unhealthy { output: probe.output.clone() };
            }
        }
        self.log(probe);
    }

    fn log(&mut self, probe: Probe) {
        let last = &mut self.probes.last;
        last.drain(..(last.len() + 1).saturating_sub(MAX_LOG_ENTRIES));
        last.push(probe);
    }

    fn pause(&self, since_start: Duration) -> Duration {
        let starts = self.health == Health::Starting && since_start < self.check.start_period;
        if starts { self.check.start_interval.min(self.check.interval) } else { self.check.interval }
    }
}

/// The pause after so many probes ahead of the schedule.
pub(super) fn early_pause(probes: u32) -> Duration {
    (Duration::from_millis(500) * (1 << probes.min(4))).min(Healthcheck::START_INTERVAL)
}

/// Probes periodically and publishes the health status, then the log. Returns when the status has no receivers. `age` is the
/// container's uptime. A probe that the node could not run is an `Err`: it is logged, but says nothing about the container.
/// Neither does the failure of one that `early` has asked for.
pub(super) async fn watch<F>(
    check: Check,
    age: Duration,
    status: watch::Sender<Health>,
    log: watch::Sender<Probes>,
    early: &Notify,
    mut probe: impl FnMut() -> F,
) where
    F: Future<Output = Result<Probe, Probe>>,
{
    let begun = Instant::now();
    let since_start = || age + begun.elapsed();
    let mut tracker = HealthTracker { check: &check, probes: log.borrow().clone(), health: status.borrow().clone() };
    // A full disk may have kept the previous daemon from saving a success, so an overdue first probe runs at once.
    let waited = if tracker.health == Health::Starting { age } else { Duration::ZERO };
    let (mut due, mut is_skipping) = (begun + tracker.pause(age).saturating_sub(waited), false);
    loop {
        let is_early = tokio::select! {
            biased;
            () = status.closed() => return,
            () = tokio::time::sleep_until(due) => false,
            () = early.notified(), if tracker.health == Health::Starting => true,
        };
        let asked = since_start();
        let probed = probe().await;
        if is_early && !probed.as_ref().is_ok_and(|probe| probe.code == 0) {
            continue;
        }
        let was_skipping = std::mem::replace(&mut is_skipping, probed.is_err());
        match probed {
            Ok(probe) => tracker.record(probe, asked),
            Err(skipped) => {
                if !was_skipping {
                    tracing::warn!(
                        error = skipped.output,
                        "failed to run a health check; the container keeps its status"
                    );
                }
                tracker.log(skipped);
            }
        }
        due = Instant::now() + tracker.pause(since_start());
        status.send_if_modified(|health| {
            let changed = *health != tracker.health;
            health.clone_from(&tracker.health);
            changed
        });
        log.send_replace(tracker.probes.clone());
    }
}

#[cfg(test)]
mod tests;
