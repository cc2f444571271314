//! Submits the services of a stack, each as soon as the dependencies that it waits for are ready.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::Result;

use super::super::batch;
use super::super::client::Client;
use super::super::columns::{line, warn};
use super::compose::Dependencies;
use super::failure;
use super::pruning::Pruning;
use super::readiness::{self, Readiness};
use super::service_change::{Planner, Submitted};
use super::watch::{RECONNECT_INTERVAL, RECONNECT_TIMEOUT, fits_no_node};
use crate::types::{Service, ServiceSpec};

/// Interval between polls of the awaited services.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A submitted service that others wait for.
struct Wait {
    service: Submitted,
    /// Its spec as the daemon has stored it.
    spec: ServiceSpec,
    since: Instant,
    /// The task error that was printed last, and when.
    error: Option<(String, Instant)>,
}

impl Wait {
    fn start(client: &Client, mut service: Submitted) -> Result<Self> {
        let spec = match service.unchanged.take() {
            Some(spec) => {
                service.baseline = service.baseline.max(readiness::past_failures(client, &service.id)?);
                spec
            }
            None => {
                let stored: Service = client.get(&format!("/services/{}", service.id))?;
                stored.spec
            }
        };
        Ok(Self { service, spec, since: Instant::now(), error: None })
    }

    /// Outlasts a restart of the daemon.
    fn query(&self, client: &Client) -> Result<Readiness> {
        let begun = Instant::now();
        loop {
            match readiness::query(client, &self.service, &self.spec) {
                Err(_) if begun.elapsed() < RECONNECT_TIMEOUT && client.take_doubt() => {
                    std::thread::sleep(RECONNECT_INTERVAL)
                }
                answer => return answer,
            }
        }
    }
}

/// Submits `pending`, the specs by key, while `check_current` passes after each wait. Returns the services that it has not waited for.
pub(super) fn run(
    planner: &Planner<'_>,
    mut pruning: Pruning<'_>,
    mut pending: BTreeMap<String, ServiceSpec>,
    dependencies: &Dependencies,
    timeout: Duration,
    check_current: &dyn Fn() -> Result<()>,
) -> Result<Vec<Submitted>> {
    let client = planner.client;
    let waits = || dependencies.values().flatten().filter(|dependency| dependency.is_awaited);
    let mut unready: BTreeSet<_> = waits().map(|dependency| dependency.service.as_str()).collect();
    let (mut waiting, mut others) = (BTreeMap::new(), Vec::new());
    loop {
        let blocked = blocked(dependencies, &unready);
        let next: BTreeMap<_, _>;
        (pending, next) = pending.into_iter().partition(|(key, _)| blocked.contains(key.as_str()));
        pruning.make_way(client, &next, &pending)?;
        let plan = |(key, spec): (String, ServiceSpec)| {
            let is_once = unready.contains(key.as_str()) && readiness::is_job(&spec);
            Ok((key, if is_once { planner.plan_once(spec)? } else { planner.plan(spec)? }))
        };
        for (key, service) in batch::in_parallel(next, plan, |(key, change)| Ok((key, change.submit(client)?)))? {
            if unready.contains(key.as_str()) {
                waiting.insert(key, Wait::start(client, service)?);
            } else {
                others.push(service);
            }
        }
        if waiting.is_empty() {
            return Ok(others);
        }
        let (key, failure) =
            first_settled(client, &mut waiting, timeout).map_err(|error| aborted(&format!("{error:#}"), &pending))?;
        if let Some(failure) = failure {
            if waits().any(|dependency| dependency.service == key && dependency.is_required) {
                return Err(aborted(&failure, &pending));
            }
            warn(&format!("optional {failure}"));
        }
        check_current().map_err(|error| aborted(&format!("{error:#}"), &pending))?;
        waiting.remove(&key);
        unready.remove(key.as_str());
    }
}

/// Submits specs that the whole deployment waits for. It goes on after a failure, because it may be the correction.
pub(super) fn run_first(planner: &Planner<'_>, specs: &[ServiceSpec], timeout: Duration) -> Result<()> {
    let (client, mut waiting) = (planner.client, BTreeMap::new());
    for spec in specs {
        waiting.insert(spec.name.clone(), Wait::start(client, planner.plan(spec.clone())?.submit(client)?)?);
    }
    while !waiting.is_empty() {
        let (name, failure) = first_settled(client, &mut waiting, timeout)?;
        if let Some(failure) = failure {
            warn(&format!("{failure}\nWARNING: service {name} may lose its peers until it has changed networks too"));
        }
        waiting.remove(&name);
    }
    Ok(())
}

fn aborted(why: &str, pending: &BTreeMap<String, ServiceSpec>) -> anyhow::Error {
    let names: Vec<_> = pending.values().map(|spec| spec.name.as_str()).collect();
    batch::bare(format!("{why}\nNot deployed: {}", names.join(", ")))
}

/// The services that wait for one of `unready`, and those that depend on them.
pub(super) fn blocked<'a>(dependencies: &'a Dependencies, unready: &BTreeSet<&str>) -> BTreeSet<&'a str> {
    let mut blocked = BTreeSet::new();
    loop {
        let before = blocked.len();
        for (key, dependency) in dependencies.iter().flat_map(|(key, all)| all.iter().map(move |one| (key, one))) {
            let other = dependency.service.as_str();
            if blocked.contains(other) || (dependency.is_awaited && unready.contains(other)) {
                blocked.insert(key.as_str());
            }
        }
        if blocked.len() == before {
            return blocked;
        }
    }
}

/// Polls until one service is ready, has failed or has timed out. Returns its key and the failure, if any.
fn first_settled(
    client: &Client,
    waiting: &mut BTreeMap<String, Wait>,
    timeout: Duration,
) -> Result<(String, Option<String>)> {
    loop {
        for (key, wait) in &mut *waiting {
            let name = &wait.service.name;
            let why = match wait.query(client)? {
                Readiness::Ready => return Ok((key.clone(), None)),
                Readiness::Failed(why) => why,
                Readiness::Pending(_) if !timeout.is_zero() && wait.since.elapsed() > timeout => {
                    format!("not ready after {} seconds (--wait-timeout)", timeout.as_secs())
                }
                Readiness::Pending(error) => {
                    let Some((_, since)) = wait.error.as_ref().filter(|(last, _)| *last == error) else {
                        line(format!("Waiting for service {name}{}{error}", if error.is_empty() { "" } else { ": " }))?;
                        wait.error = Some((error, Instant::now()));
                        continue;
                    };
                    if !fits_no_node(&wait.spec, &error, since.elapsed()) {
                        continue;
                    }
                    error
                }
            };
            return Ok((
                key.clone(),
                Some(format!("dependency {name} failed: {}", failure::explain(client, &wait.service, &why))),
            ));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
