//! The sites that a proxy is to serve, and the tasks that get their requests.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use mesh_model::assignment::{Assignments, Backend, ServiceEndpoint, changed_keys};
use mesh_model::https::certificate::ServedCertificate;
use mesh_model::https::{self, PROXY_NETWORK_ID, SITES_LABEL, SNIPPET_LABEL, Site, snippet};
use mesh_model::id::{CertificateId, ServiceId, TaskId};
use tokio::sync::watch;

use crate::desired::GossipState;

/// What the agent's loop knows.
#[derive(Clone)]
pub(crate) struct Knowledge {
    pub(super) assignments: Assignments,
    pub(super) gossip_state: GossipState,
    /// The version of the assignments.
    pub(super) version: u64,
}

/// The sites of the swarm.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Plan {
    pub(super) services: BTreeMap<ServiceId, PlannedService>,
    pub(super) certificates: BTreeMap<CertificateId, ServedCertificate>,
    /// Each address that a proxy may dial, or may have dialled just now.
    pub(super) replicas: BTreeMap<IpAddr, Replica>,
}

#[derive(Debug, PartialEq)]
pub(super) struct PlannedService {
    pub(super) sites: Vec<Site>,
    pub(super) snippet: Option<String>,
    pub(super) fingerprint: u64,
    /// The tasks that get new requests.
    pub(super) tasks: Vec<IpAddr>,
    /// Where requests wait while there is no such task. It wakes a service that sleeps, and leads to the first task that comes.
    pub(super) vip: Option<IpAddr>,
}

/// What an upstream's requests are counted for.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Replica {
    pub(super) service: ServiceId,
    /// None for the VIP.
    pub(super) task: Option<TaskId>,
    pub(super) name: String,
}

impl Knowledge {
    /// Tells the drivers of proxies, if there are any.
    pub(crate) fn publish(
        to: &watch::Sender<Option<Self>>,
        assignments: &Assignments,
        gossip_state: GossipState,
        version: u64,
    ) {
        to.send_replace(Some(Self { assignments: assignments.clone(), gossip_state, version }));
    }

    /// Whether a change since `before` concerns a site. This costs what has changed.
    pub(super) fn has_other_plan_than(&self, before: &Self) -> bool {
        let [old, new] = [&before.assignments, &self.assignments];
        let has_sites =
            |id| [old, new].iter().filter_map(|it| it.services.get(&id)).any(|it| it.labels.contains_key(SITES_LABEL));
        let is_upstream = |id| [old, new].iter().filter_map(|it| it.backends.get(&id)).any(|it| address(it).is_some());
        self.gossip_state != before.gossip_state
            || changed_keys(&old.members, &new.members).next().is_some()
            || changed_keys(&old.certificates, &new.certificates).next().is_some()
            || changed_keys(&old.services, &new.services).any(has_sites)
            || changed_keys(&old.backends, &new.backends).any(is_upstream)
    }
}

impl Plan {
    pub(super) fn of(Knowledge { assignments, gossip_state, .. }: &Knowledge) -> Self {
        let mut plan = Self::default();
        for service in assignments.services.values() {
            plan.add_service(assignments, service);
        }
        let drains = gossip_state.drains(assignments);
        for backend in assignments.backends.values() {
            let Some((service, address)) = backend.service.zip(address(backend)) else { continue };
            let Some(planned) = plan.services.get_mut(&service) else { continue };
            let is_lost = gossip_state.stopped.contains(&backend.id) || gossip_state.gone.contains(&backend.id);
            planned.tasks.extend((backend.serves() && !drains(backend) && !is_lost).then_some(address));
            let name = TaskId::split_name(&backend.name).map_or(backend.name.as_str(), |(slot, _)| slot).to_owned();
            plan.replicas.insert(address, Replica { service, task: Some(backend.id), name });
        }
        plan
    }

    /// The sites that have an upstream. A service gets its VIP a moment after its first label.
    pub(super) fn site_names(&self) -> BTreeSet<String> {
        let served = self.services.values().filter(|service| service.vip.is_some() || !service.tasks.is_empty());
        served.flat_map(|service| &service.sites).map(Site::name).collect()
    }

    fn add_service(&mut self, assignments: &Assignments, service: &ServiceEndpoint) {
        let sites = https::sites(&service.labels);
        if sites.is_empty() {
            return;
        }
        let certificate_of = |host: &https::Host| assignments.certificates.get(&CertificateId::of(host));
        let certificates = sites.iter().filter_map(|site| certificate_of(&site.host));
        self.certificates.extend(certificates.map(|certificate| (certificate.id, certificate.clone())));
        let vip =
            service.endpoint.vips.iter().find(|vip| vip.network_id == PROXY_NETWORK_ID).map(|vip| vip.address.address);
        self.replicas.extend(vip.map(|vip| (vip, Replica { service: service.id, task: None, name: String::new() })));
        let planned = PlannedService {
            sites,
            snippet: service
                .labels
                .get(SNIPPET_LABEL)
                .map(|text| snippet::normalised(text))
                .filter(|text| !text.is_empty()),
            fingerprint: https::fingerprint(&service.labels, |host| Some(certificate_of(host)?.chain.as_str())),
            tasks: Vec::new(),
            vip,
        };
        self.services.insert(service.id, planned);
    }
}

/// A task's address in the proxies' network.
fn address(backend: &Backend) -> Option<IpAddr> {
    let attachment = backend.networks.iter().find(|attachment| attachment.network_id == PROXY_NETWORK_ID)?;
    Some(attachment.addresses.first()?.address)
}
