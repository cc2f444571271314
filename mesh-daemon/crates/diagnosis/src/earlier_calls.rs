//! The calls that have failed before the last minute and may still be a cause, for `doctor`.
//!
//! Last night's backup calls no more, and a pool may wait minutes between its attempts.

use std::collections::BTreeMap;

use jiff::Timestamp;
use mesh_base::finding::Finding;
use mesh_model::inspection::Inspections;
use mesh_store::Tables;

use super::flow_findings::{bans, denials, is_denied};
use super::party::Party;
use super::service_findings::Examined;
use crate::types::{Flow, Lookup};

/// The denial of a task that still runs is named for so long.
const DENIAL_SECONDS: u64 = 3600;
/// A wrong port or name of a task that still runs is named for so long. Such a call may be a mere probe.
const MISTAKE_SECONDS: u64 = 600;

pub(super) struct EarlierCalls<'a> {
    pub(super) view: &'a Tables,
    /// For each service with a task that has failed and has no successor, when that task was created.
    pub(super) failed: BTreeMap<&'a str, Timestamp>,
    pub(super) now: Timestamp,
}

impl EarlierCalls<'_> {
    pub(super) fn findings(&self, inspections: &Inspections, flows: Vec<Flow>) -> Vec<Finding> {
        let view = self.view;
        let now = self.now;
        let (of_failed, mut of_running): (Vec<_>, Vec<_>) =
            flows.into_iter().partition(|flow| self.has_failed_since(&flow.source, flow.last_seen));
        let was_denied = |flow: &&Flow| flow.drops.contains_key("NotAllowed") && is_denied(view, flow);
        of_running.retain(|flow| {
            let limit = if was_denied(&flow) { DENIAL_SECONDS } else { MISTAKE_SECONDS };
            self.has_run_since(&flow.source, flow.last_seen, limit)
        });
        let during = "during a run that has failed";
        // Nothing shows whether a ban still holds, so a task that runs is not named for one.
        let mut findings = bans(&of_failed, during);
        for (flows, when) in [(of_running, "in the last hour"), (of_failed, during)] {
            findings.extend(denials(view, &Vec::from_iter(flows.iter().filter(was_denied).cloned()), when));
            let mut flows = Vec::from_iter(&flows);
            flows.sort_by_key(|flow| &flow.destination);
            for inward in flows.chunk_by(|one, other| one.destination == other.destination) {
                let Some(Ok(to)) = inward.first().map(|flow| Party::find(view, &flow.destination)) else { continue };
                let examined = Examined::new(view, &to.service, &to.tasks, inspections, now);
                findings
                    .extend(examined.refusals(inward, when).into_iter().chain(examined.calls_to_none(inward, when)));
            }
        }
        findings
    }

    /// A name with dots has met silent servers. They may be back, so it counts only for a run that has failed.
    pub(super) fn may_be_cause(&self, lookup: &Lookup) -> bool {
        let seen = seconds(self.now).saturating_sub(lookup.seconds_ago);
        self.has_failed_since(&lookup.source, seen)
            || !lookup.name.contains('.') && self.has_run_since(&lookup.source, seen, MISTAKE_SECONDS)
    }

    /// What was counted before a restart of the daemon has the time 0.
    fn has_failed_since(&self, source: &str, seen: u64) -> bool {
        self.failed.get(source).is_some_and(|began| seen == 0 || seen >= seconds(*began))
    }

    fn has_run_since(&self, source: &str, seen: u64, limit: u64) -> bool {
        let is_older = |source: Party| source.serving().any(|task| seconds(task.meta.created_at) <= seen);
        seconds(self.now).saturating_sub(seen) <= limit && Party::find(self.view, source).is_ok_and(is_older)
    }
}

fn seconds(time: Timestamp) -> u64 {
    time.as_second().unsigned_abs()
}
