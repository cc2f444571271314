//! Reconciles the data path with the desired state and publishes the applied version.

pub(crate) mod adoption;
pub(crate) mod applied_version;
pub(crate) mod status;

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use mesh_base::report::chain;
use mesh_datapath::attach::AttachOptions;
use mesh_datapath::desired::PortRange;
use mesh_datapath::pair_history::PairHistory;
use mesh_datapath::reconcile::{Datapath, DatapathError};
use mesh_datapath::{Desired, Pins};
use mesh_model::autoscale::LoadReport;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinSet;

use self::status::DatapathStatus;
use crate::session::load::Traffic;
use crate::snapshot::part::set_field;

/// Time between attempts to start a data path. One that runs says itself when a pass is due.
const START_BACKOFF: Duration = Duration::from_millis(500);

/// Consecutive failures before the data path counts as broken. A single pass can race with the removal of a link.
const MAX_FAILURES: u32 = 4;

/// Data path settings.
#[derive(Debug, Clone)]
pub struct DatapathConfig {
    /// Where maps and programs are pinned.
    pub pins: Pins,
    /// How programs are attached.
    pub attach: AttachOptions,
    /// The value of `--masquerade-ports`.
    pub masquerade_ports: Option<PortRange>,
    /// Unix time in seconds, for drain deadlines.
    pub clock: fn() -> u64,
}

/// Drives the data path of this node.
pub(super) struct DatapathDriver {
    pub(super) config: DatapathConfig,
    /// Held while the driver runs, because its thread can outlive its agent in a long system call.
    pub(super) permit: Arc<tokio::sync::Mutex<()>>,
    pub(super) status: watch::Sender<DatapathStatus>,
    pub(super) pairs: Arc<parking_lot::Mutex<PairHistory>>,
    /// The next load report, to which the driver adds the demand for services that may sleep.
    pub(super) load: watch::Sender<LoadReport>,
    /// The version of the assignments that the data path has applied.
    pub(super) applied: watch::Sender<u64>,
    /// The salt whose IPsec keys another program has flushed.
    pub(super) keys_flushed: watch::Sender<Option<NonZeroU32>>,
}

impl DatapathDriver {
    async fn start(
        &self,
        desired: &Desired,
        mut wanted: watch::Receiver<Option<Arc<Desired>>>,
    ) -> Result<Datapath, DatapathError> {
        let next = async move || loop {
            if wanted.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
            if let Some(desired) = wanted.borrow_and_update().clone() {
                return Desired::clone(&desired);
            }
        };
        let DatapathConfig { pins, attach, clock, .. } = self.config.clone();
        Datapath::start(pins, attach, clock, desired, next).await
    }

    fn sample_pairs(&self, datapath: Option<&mut Datapath>, desired: &Desired) -> Result<(), DatapathError> {
        let mut history = self.pairs.lock();
        history.learn(&desired.groups);
        Ok(datapath.map_or(Ok(()), |datapath| datapath.sample_pairs(&mut history))?)
    }

    /// Notes which of the services that may sleep have traffic. One that a client has begun to wait for is reported at once.
    fn report_demand(&self, datapath: &Datapath, desired: &Desired, traffic: &mut Traffic) {
        let mut counts = BTreeMap::new();
        if desired.sleepers().next().is_some() {
            counts = datapath.packets_to_sleepers(desired);
            self.pairs.lock().add_flows(&mut counts);
        }
        let (used, awaited) = (traffic.used(counts), datapath.sleepers.awaited(desired));
        self.load.send_if_modified(|report| {
            let is_urgent = !awaited.is_subset(&report.awaited);
            (report.used, report.awaited) = (used, awaited);
            is_urgent
        });
    }

    /// Reconciles until the sender of the desired state is dropped.
    pub(super) async fn run(&self, mut wanted: watch::Receiver<Option<Arc<Desired>>>) {
        let _permit = self.permit.lock().await;
        let mut datapath: Option<Datapath> = None;
        let (mut last_error, mut failures, mut traffic) = (String::new(), 0_u32, Traffic::default());
        loop {
            let now = wanted.borrow_and_update().clone();
            // A leaving node removes the pins itself, after dropping the sender.
            if datapath.is_some() && !self.config.pins.maps().exists() && wanted.has_changed().is_ok() {
                tracing::error!("data path: pins were removed and programs detached; reloading");
                datapath = None;
            }
            if let Some(desired) = now {
                let done = match &mut datapath {
                    Some(datapath) => datapath.reconcile(&desired).await,
                    None => self.start(&desired, wanted.clone()).await.map(|started| datapath = Some(started)),
                };
                let done = done.and_then(|()| self.sample_pairs(datapath.as_mut(), &desired));
                datapath.iter().for_each(|datapath| self.report_demand(datapath, &desired, &mut traffic));
                let keys_flushed = datapath.as_ref().and_then(Datapath::keys_flushed);
                self.keys_flushed.send_if_modified(|was| std::mem::replace(was, keys_flushed) != keys_flushed);
                let usage = datapath.as_ref().map(Datapath::usage).unwrap_or_default();
                set_field(&self.status, |status| &mut status.map_usage, usage);
                set_field(&self.status, |status| &mut status.path_mtu, datapath.as_ref().and_then(Datapath::path_mtu));
                failures = if done.is_ok() { 0 } else { failures.saturating_add(1) };
                let persistent = done.as_ref().err().filter(|_| failures >= MAX_FAILURES);
                set_field(&self.status, |status| &mut status.failure, persistent.map(|error| chain(error)));
                match done {
                    Ok(()) => {
                        last_error.clear();
                        let links = desired
                            .endpoints()
                            .filter_map(|endpoint| endpoint.link.clone().map(|link| (link, !endpoint.is_starting)));
                        let egress =
                            desired.node.egress.iter().find(|rules| rules.links.is_none()).cloned().unwrap_or_default();
                        let firewall =
                            [[desired.node.ban.clone(), desired.node.admit.clone()], [egress.ban, egress.admit]];
                        set_field(&self.status, |status| &mut status.served, desired.node.floating.clone());
                        set_field(&self.status, |status| &mut status.linked, Some(links.collect()));
                        set_field(&self.status, |status| &mut status.firewall, Some(firewall));
                        // Notify even if unchanged: a new session has not reported this version yet.
                        self.applied.send_replace(desired.version);
                    }
                    Err(error) => {
                        // Log each distinct error once, not twice a second.
                        let text = chain(&error);
                        if text != last_error {
                            tracing::error!("data path: {text}");
                            last_error = text;
                        }
                    }
                }
            }
            let due = OptionFuture::from(datapath.as_mut().map(Datapath::until_pass_is_due));
            tokio::select! {
                changed = tokio::time::timeout(START_BACKOFF, wanted.changed()) => if matches!(changed, Ok(Err(_))) {
                    return;
                },
                Some(()) = due => {}
            }
        }
    }
}

/// Runs a future that makes long system calls on its own thread. Loading programs and maps takes seconds, and missed
/// heartbeats would mark the node down. The future cannot be aborted.
pub(super) fn run_blocking(tasks: &mut JoinSet<()>, work: impl Future<Output = ()> + Send + 'static) {
    let here = Handle::current();
    tasks.spawn_blocking(move || here.block_on(work));
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn what_blocks_its_thread_holds_up_nobody_else() {
        let (go_on, blocked) = mpsc::channel::<()>();
        let (ended, mut end) = watch::channel(false);
        let mut tasks = JoinSet::new();
        run_blocking(&mut tasks, async move {
            blocked.recv().unwrap();
            ended.send_replace(true);
        });
        // The only thread of this runtime is free: else this would never return.
        tokio::time::sleep(Duration::from_millis(1)).await;
        assert!(!*end.borrow_and_update());
        go_on.send(()).unwrap();
        end.changed().await.unwrap();
        tasks.join_next().await.unwrap().unwrap();
    }
}
