//! Keeps the configuration of one proxy up to date, and reads its access log, for as long as its process runs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mesh_base::report::chain;
use mesh_model::https::MOVE_DELAY;
use mesh_model::https::status::Loaded;
use mesh_model::id::TaskId;
use mesh_model::payload::Payload;
use mesh_runtime::{ContainerId, Runtime};
use parking_lot::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout_at};

use super::access_log::AccessLog;
use super::caddy::{self, Caddy, CaddyError};
use super::config::{self, Snippets};
use super::counts::Counts;
use super::plan::{Knowledge, Plan};
use super::status::{Proxies, Proxy, RecoveredKeys, Registration};
use crate::snapshot::AgentSnapshot;

/// The time in which a new proxy opens its admin socket, and the pause between two looks.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const START_POLL_INTERVAL: Duration = Duration::from_millis(50);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Caddy rotates its log no more than once in this time, up to 200,000 requests a second.
const LOG_INTERVAL: Duration = Duration::from_millis(500);

/// The process that a driver is for.
pub(crate) struct Process {
    pub(crate) task: TaskId,
    pub(crate) container: ContainerId,
    pub(crate) pid: u32,
    /// Whether it has clients already, by the configuration of a former daemon.
    pub(crate) is_serving: bool,
}

struct Driver<'a> {
    runtime: &'a Runtime,
    caddy: Caddy,
    container: ContainerId,
    registration: Registration,
    counts: Arc<Mutex<Counts>>,
    recovered: Arc<Mutex<RecoveredKeys>>,
    snippets: Snippets,
    /// The last configuration that Caddy has taken from this driver.
    config: Bytes,
    /// The names of the sites in it.
    sites: BTreeSet<String>,
    is_steered: bool,
}

/// Returns only if a proxy without clients cannot be configured. One that has clients keeps what it has, and is tried again.
pub(crate) async fn run(runtime: &Runtime, snapshot: &AgentSnapshot, process: Process) -> CaddyError {
    let Process { task, container, pid, is_serving } = process;
    let proxy = Proxy {
        container: container.clone(),
        version: is_serving.then_some(0),
        loaded: BTreeMap::new(),
        failure: None,
    };
    let Proxies { counts, recovered, .. } = snapshot.proxies.read().clone();
    let mut driver = Driver {
        runtime,
        caddy: Caddy { pid },
        container,
        registration: Registration::new(snapshot.proxies.writer(), task, proxy),
        counts: Arc::clone(&counts),
        recovered,
        snippets: Snippets::new(),
        config: Bytes::new(),
        sites: BTreeSet::new(),
        is_steered: false,
    };
    let log = AccessLog::from_end(driver.caddy);
    tokio::select! {
        error = driver.follow(snapshot, is_serving) => error,
        never = count_requests(log, &counts) => match never {},
    }
}

impl Driver<'_> {
    async fn follow(&mut self, snapshot: &AgentSnapshot, is_serving: bool) -> CaddyError {
        let (mut knowledge, begun) = (snapshot.proxy_knowledge.subscribe(), Instant::now());
        let (mut applied, mut last_failure) = (None::<Knowledge>, None);
        let mut lacks_site_since = None;
        loop {
            let now = knowledge.borrow_and_update().clone();
            if let Some(now) = now {
                let is_due = applied.as_ref().is_none_or(|before| now.has_other_plan_than(before));
                let plan = is_due.then(|| Plan::of(&now));
                if plan.as_ref().is_some_and(|plan| !self.sites.is_subset(&plan.site_names())) {
                    let due = *lacks_site_since.get_or_insert_with(Instant::now) + MOVE_DELAY;
                    if Instant::now() < due {
                        let _is_late = timeout_at(due, knowledge.changed()).await;
                        continue;
                    }
                }
                lacks_site_since = None;
                match if let Some(plan) = plan { self.apply(plan).await } else { Ok(true) } {
                    Ok(true) => {
                        self.registration.publish(|proxy| (proxy.version, proxy.failure) = (Some(now.version), None));
                        (applied, last_failure) = (Some(now), None);
                    }
                    Ok(false) => {}
                    Err(CaddyError::Connect(_)) if applied.is_none() && begun.elapsed() < START_TIMEOUT => {
                        sleep(START_POLL_INTERVAL).await;
                        continue;
                    }
                    Err(error) if applied.is_none() && !is_serving => return error,
                    Err(error) => {
                        let failure = Some(chain(&error));
                        if std::mem::replace(&mut last_failure, failure.clone()) != failure {
                            tracing::warn!(error = chain(&error), "failed to configure the proxy; retrying");
                        }
                        self.registration.publish(|proxy| proxy.failure = failure);
                        sleep(RETRY_DELAY).await;
                        continue;
                    }
                }
            }
            // The snapshot owns a sender.
            let _changed = knowledge.changed().await;
        }
    }

    /// Returns false if the plan lacks a key, which only a manager can bring.
    async fn apply(&mut self, mut plan: Plan) -> Result<bool, CaddyError> {
        if !self.recover_keys(&mut plan).await? {
            return Ok(false);
        }
        self.adapt_snippets(&plan).await?;
        self.counts.lock().follow(&plan.replicas, Instant::now());
        let config = Bytes::from(config::render(&plan, &self.snippets).to_string());
        if config != self.config {
            // A load that fails may have taken effect all the same.
            self.config.clear();
            self.caddy.load(config.clone()).await?;
            (self.config, self.sites) = (config, plan.site_names());
        }
        if !self.is_steered {
            let caddy = self.caddy;
            let steered = spawn_blocking(move || caddy.steer_to_newest()).await;
            steered.map_err(std::io::Error::other).flatten().map_err(CaddyError::Steer)?;
            self.is_steered = true;
        }
        let loaded = plan.services.into_iter().map(|(id, service)| {
            let snippet_error = service.snippet.and_then(|text| self.snippets.get(&text)?.clone().err());
            (id, Loaded { fingerprint: service.fingerprint, snippet_error })
        });
        let loaded = loaded.collect();
        self.registration.publish(|proxy| proxy.loaded = loaded);
        Ok(true)
    }

    /// No key is saved to disk. After a restart of the daemon, the running proxy still has them, and they are kept for its successor.
    /// Returns whether the plan has all now.
    async fn recover_keys(&self, plan: &mut Plan) -> Result<bool, CaddyError> {
        if plan.certificates.values().all(|certificate| !certificate.key.0.is_empty()) {
            self.recovered.lock().clear();
            return Ok(true);
        }
        let pairs = self.caddy.pairs().await?;
        let mut keys = self.recovered.lock();
        keys.extend(pairs.into_iter().map(|pair| (pair.certificate, Payload(pair.key.into_bytes()))));
        let mut keyless = plan.certificates.values_mut().filter(|certificate| certificate.key.0.is_empty());
        Ok(keyless.all(|certificate| keys.get(&certificate.chain).map(|key| certificate.key.clone_from(key)).is_some()))
    }

    async fn adapt_snippets(&mut self, plan: &Plan) -> Result<(), CaddyError> {
        let wanted = BTreeSet::from_iter(plan.services.values().filter_map(|service| service.snippet.as_ref()));
        // A refusal may have had a passing cause, such as a lack of memory.
        self.snippets.retain(|text, adapted| adapted.is_ok() && wanted.contains(text));
        for text in wanted {
            if !self.snippets.contains_key(text) {
                self.snippets.insert(text.clone(), caddy::adapt(self.runtime, &self.container, text).await?);
            }
        }
        Ok(())
    }
}

async fn count_requests(log: AccessLog, counts: &Mutex<Counts>) -> std::convert::Infallible {
    let log = Arc::new(Mutex::new(log));
    loop {
        sleep(LOG_INTERVAL).await;
        let log = Arc::clone(&log);
        match spawn_blocking(move || log.lock().read()).await.map_err(std::io::Error::other).flatten() {
            Ok(reading) => counts.lock().add(reading, Instant::now()),
            Err(error) => tracing::debug!(error = chain(&error), "failed to read the access log of the proxy"),
        }
    }
}
