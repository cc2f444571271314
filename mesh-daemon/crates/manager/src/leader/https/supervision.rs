//! Asks the proxies about the sites that have changed, are in trouble or are being updated, and stores the answer with the service.
//!
//! A swarm whose sites are at rest asks nothing.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use mesh_control::Error;
use mesh_model::https::status::{BadRelease, ProxyQuestion, ProxyReport, SiteStatus};
use mesh_model::https::{self, HTTP_PORT, HTTPS_PORT, SECRET_LABELS, SNIPPET_LABEL};
use mesh_model::node::Node;
use mesh_model::service::{Service, UpdateState};
use mesh_store::{Key, Kind, Tables, is_current, site_fingerprint};
use tokio::time::{Instant, sleep};

use super::release;
use crate::leader::term::{Duty, Next, Term, Wake};

/// The time between two questions while a change is on its way.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// In a large swarm the duty rests so many times as long as it has asked.
const REST_FACTOR: u32 = 3;
/// The time between two questions about a fault, which a user mends on the hosts.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The time between two questions about ports that only some hosts close, which may be meant.
const SLOW_RECHECK_INTERVAL: Duration = Duration::from_mins(1);
/// The nodes that a status names.
const MAX_NAMED: usize = 8;

/// The duty to know whether the proxies serve the sites.
#[derive(Default)]
pub(in crate::leader) struct Supervision {
    /// When the nodes last read their firewalls.
    checked_at: Option<Instant>,
}

type Reports = [(Arc<Node>, ProxyReport)];

impl Duty for Supervision {
    const NAME: &str = "ask the proxies about the sites";
    const WAKE: Wake =
        Wake { at_change: |kind| matches!(kind, Kind::Service | Kind::Certificate), after: RECHECK_INTERVAL };

    async fn pass(&mut self, term: &Term) -> Result<Next, Error> {
        let (view, begun, now) = (&term.store.view(), Instant::now(), term.clock.now());
        let is_due = |service: &&Arc<Service>| self.is_unsettled(view, service, now) || is_on_trial(service);
        let due = Vec::from_iter(view.services().by_key(Key::Site).filter(is_due));
        if due.is_empty() {
            return Ok(Next::Wait);
        }
        let mut question =
            ProxyQuestion { services: Some(due.iter().map(|it| it.id).collect()), reads_firewall: false };
        let mut reports = term.nodes.proxy_reports(view, &question).await;
        let is_decided = |service: &&Arc<Service>| {
            self.is_unsettled(view, service, now) && status(view, service, &reports).is_some()
        };
        question.reads_firewall = due.iter().any(is_decided);
        if question.reads_firewall {
            reports = term.nodes.proxy_reports(view, &question).await;
            self.checked_at = Some(Instant::now());
        }
        // A task that has started since would count as an old one.
        let latest = &term.store.view();
        for service in due {
            let found = status(view, service, &reports).filter(|_| question.reads_firewall);
            let mut next = found.or_else(|| service.site_status.clone()).unwrap_or_default();
            next.bad_release = bad_release(latest, service, &reports, term.clock.now()).or(service.bad_release());
            if next != service.site_status.clone().unwrap_or_default() {
                let store = |stored: &mut Service| stored.site_status = Some(next.clone());
                term.write(|tx| Ok(tx.modify::<Service>(service.id, store)?)).await?;
            }
        }
        sleep(POLL_INTERVAL.max(REST_FACTOR * begun.elapsed()).min(RECHECK_INTERVAL)).await;
        Ok(Next::Again)
    }
}

impl Supervision {
    fn is_unsettled(&self, view: &Tables, service: &Service, now: Timestamp) -> bool {
        let is_older = |interval| self.checked_at.is_none_or(|at| at.elapsed() >= interval);
        // The verdict on an update needs the firewalls as they are now.
        let begun = service.update_status.as_ref().filter(|_| is_on_trial(service)).and_then(|it| it.started_at);
        let update_age = begun.and_then(|at| Duration::try_from(now.duration_since(at)).ok());
        service.site_status.as_ref().is_none_or(|status| {
            status.fingerprint != site_fingerprint(view, service)
                || update_age.is_some_and(is_older)
                || status.fault.is_some() && is_older(RECHECK_INTERVAL)
                || !status.closed_at.is_empty() && is_older(SLOW_RECHECK_INTERVAL)
        })
    }
}

fn is_on_trial(service: &Service) -> bool {
    service.update_status.as_ref().is_some_and(|update| update.state == UpdateState::Updating)
        && service.bad_release().is_none()
}

/// None while no proxy has answered, or one is yet to load the service.
fn status(view: &Tables, service: &Service, reports: &Reports) -> Option<SiteStatus> {
    let fingerprint = site_fingerprint(view, service);
    let mut fault = None;
    for (node, report) in reports {
        let found = match (report.loaded.get(&service.id).filter(|it| it.fingerprint == fingerprint), &report.failure) {
            (Some(loaded), _) => {
                loaded.snippet_error.as_ref().map(|why| format!("Caddy refuses its label {SNIPPET_LABEL}: {why}"))
            }
            (None, Some(why)) => Some(format!("the proxy on {} has not loaded its sites: {why}", node.name())),
            (None, None) => return None,
        };
        fault = fault.or(found);
    }
    let labels = &service.spec.annotations.labels;
    let needs_challenges =
        !labels.contains_key(SECRET_LABELS[0]) && https::sites(labels).iter().any(|site| !site.host.is_private());
    let mut closed_at = BTreeSet::new();
    for port in [HTTPS_PORT].into_iter().chain(needs_challenges.then_some(HTTP_PORT)) {
        let closed = Vec::from_iter(reports.iter().filter(|(_, report)| report.closed_ports.contains(&port)));
        if closed.len() == reports.len() {
            let fix =
                format!("allow it on the hosts that clients use, as with `ufw allow {HTTP_PORT},{HTTPS_PORT}/tcp`");
            fault = fault.or(Some(format!("the firewall of every host closes port {port}: {fix}")));
        }
        closed_at.extend(closed.iter().map(|(node, _)| node.name_or_id()));
    }
    let closed_at = closed_at.into_iter().take(MAX_NAMED).collect();
    (!reports.is_empty()).then_some(SiteStatus { fingerprint, fault, closed_at, bad_release: None })
}

fn bad_release(view: &Tables, service: &Service, reports: &Reports, now: Timestamp) -> Option<BadRelease> {
    let update = service.update_status.as_ref().filter(|_| is_on_trial(service))?.started_at?;
    let replicas = reports.iter().flat_map(|(_, report)| &report.replicas).filter(|it| it.service == service.id);
    let is_new = |task| view.tasks().get(task).is_some_and(|task| is_current(view, service, task));
    let [new, old] = release::judge(replicas, is_new)?;
    Some(BadRelease { update, found_at: now, new, old })
}
