//! The part of a service's condition that its sites add to that of its tasks.

use std::collections::BTreeSet;
use std::sync::Arc;

use mesh_api_types::{Condition, ServiceReason, ServiceState};
use mesh_model::https::certificate::{Certificate, CertificateState};
use mesh_model::https::{self, PROXY_ID, PROXY_NAME, SITES_LABEL};
use mesh_model::id::CertificateId;
use mesh_model::task::{MAX_LISTENERS, Task};
use mesh_store::{Key, site_fingerprint};

use super::Observed;
use super::observed::START_TIMEOUT;

/// A state with its reason, and the words for it.
type SiteVerdict = (ServiceState, ServiceReason, String);

impl Observed<'_> {
    /// Makes a condition as bad as the sites are. A swarm of another daemon has no cluster in the view, and no sites.
    pub(super) fn add_sites(&self, condition: &mut Condition) {
        if self.view.cluster().is_none() || !self.service.spec.has_sites() {
            return;
        }
        if let Some(found) = self.service.bad_release().filter(|it| condition.is_paused || self.is_recent(it.found_at))
        {
            condition.state = condition.state.max(ServiceState::Degraded);
            (condition.reason, condition.error) = (ServiceReason::ServerErrors, found.to_string());
        }
        if condition.state.has_converged()
            && let Some(verdict) = self.proxy_trouble().or_else(|| self.site_trouble()).or_else(|| self.closed_port())
        {
            (condition.state, condition.reason, condition.error) = verdict;
        }
        condition.notices = self.certificates().flatten().filter_map(|record| record.trouble(self.now)).collect();
        let status = self.service.site_status.as_ref();
        if let Some(status) = status.filter(|status| status.fault.is_none() && !status.closed_at.is_empty()) {
            let nodes = status.closed_at.join(", ");
            condition
                .notices
                .push(format!("the firewall of {nodes} closes port 80 or 443, so only other nodes serve the sites"));
        }
    }

    /// The record of each host, if the leader has made it.
    fn certificates(&self) -> impl Iterator<Item = Option<&Arc<Certificate>>> {
        let hosts =
            BTreeSet::from_iter(https::sites(&self.service.spec.annotations.labels).into_iter().map(|it| it.host));
        hosts.into_iter().map(|host| self.view.certificates().get(CertificateId::of(&host)))
    }

    fn proxy_trouble(&self) -> Option<SiteVerdict> {
        if self.view.tasks().by_key(Key::Service(PROXY_ID)).any(|task| self.is_running(task)) {
            return None;
        }
        let proxy = self.view.services().get(PROXY_ID).map(|proxy| super::of(self.view, proxy, self.now));
        Some(match proxy.filter(|proxy| proxy.state != ServiceState::Progressing) {
            None => waiting(format!("its proxy, the service {PROXY_NAME}, is starting")),
            Some(Condition { error, .. }) => {
                let why = if error.is_empty() { format!("see `meshctl service ps {PROXY_NAME}`") } else { error };
                (ServiceState::Failed, ServiceReason::SiteDown, format!("its proxy does not run: {why}"))
            }
        })
    }

    fn site_trouble(&self) -> Option<SiteVerdict> {
        let status = self.service.site_status.as_ref();
        let Some(status) = status.filter(|status| status.fingerprint == site_fingerprint(self.view, self.service))
        else {
            return Some(waiting("the proxies are loading its sites".to_owned()));
        };
        if let Some(why) = &status.fault {
            return Some((ServiceState::Failed, ServiceReason::SiteDown, why.clone()));
        }
        let is_pending =
            |record: Option<&Arc<Certificate>>| record.is_none_or(|it| it.state(self.now) == CertificateState::Pending);
        self.certificates().any(is_pending).then(|| waiting("its certificate is on its way".to_owned()))
    }

    /// A port of the label on which no task listens.
    fn closed_port(&self) -> Option<SiteVerdict> {
        let listeners =
            |task: &Task| task.status.container.iter().flat_map(|it| it.listeners.clone()).collect::<Vec<_>>();
        let open = BTreeSet::from_iter(self.serving().flat_map(|task| listeners(task)));
        let sites = https::sites(&self.service.spec.annotations.labels);
        // A task reports only its lowest ports.
        let port =
            sites.iter().map(|site| site.port).find(|port| !open.contains(port) && open.len() < MAX_LISTENERS)?;
        let is_late = self.serving().map(|task| self.age(task)).max()? > START_TIMEOUT;
        let others = Vec::from_iter(open.iter().map(u16::to_string)).join(", ");
        let hint = if open.is_empty() {
            "its program must listen on all addresses".to_owned()
        } else {
            format!("they listen on {others}")
        };
        let why = format!("no task listens on port {port} of its label {SITES_LABEL}: {hint}");
        Some(if is_late { (ServiceState::Failed, ServiceReason::SiteDown, why) } else { waiting(why) })
    }
}

fn waiting(why: String) -> SiteVerdict {
    (ServiceState::Progressing, ServiceReason::SiteStarting, why)
}
