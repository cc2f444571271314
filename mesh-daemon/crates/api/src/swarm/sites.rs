//! `/mesh/sites`: the sites with their certificates and requests, for `meshctl site`.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use jiff::Timestamp;
use mesh_deployment::condition;
use mesh_model::https::certificate::{Certificate, Issuer};
use mesh_model::https::status::{ProxyQuestion, ProxyReport, Requests};
use mesh_model::https::{self, SITES_LABEL};
use mesh_model::id::{CertificateId, ServiceId, TaskId};
use mesh_model::state::TaskState;
use mesh_store::{Key, Tables};

use crate::ApiContext;
use crate::http::error::Error;
use crate::types::{self, ServiceReason, word};

/// The name and the requests of each replica.
type Replicas = BTreeMap<(ServiceId, Option<TaskId>), (String, Requests)>;

pub(crate) async fn list(State(api): State<Arc<ApiContext>>) -> Result<Json<Vec<types::Site>>, Error> {
    let (view, now) = (api.view().await?, api.node.now());
    let reports = api.nodes().proxy_reports(&view, &ProxyQuestion::default()).await;
    let counted = replicas(&view, reports.into_iter().map(|(_, report)| report));
    let mut all = Vec::new();
    for service in view.services().by_key(Key::Site) {
        let own = counted.range((service.id, None)..).take_while(|((id, _), _)| *id == service.id);
        let mut replicas = Vec::from_iter(own.map(|((_, task), (name, requests))| types::SiteReplica {
            task_id: task.map(|id| id.to_string()).unwrap_or_default(),
            name: name.clone(),
            requests: requests.count,
            server_errors: requests.server_errors,
            latency_us: requests.latency_us,
            ..types::SiteReplica::default()
        }));
        replicas.sort_by(|one, other| (one.name.len(), &one.name).cmp(&(other.name.len(), &other.name)));
        let condition = condition::of(&view, service, now);
        let is_of_sites = [ServiceReason::SiteDown, ServiceReason::SiteStarting, ServiceReason::ServerErrors];
        let fault = is_of_sites.contains(&condition.reason).then_some(condition.error);
        for site in https::sites(&service.spec.annotations.labels) {
            let stored = view.certificates().get(CertificateId::of(&site.host));
            let record = stored.cloned().unwrap_or_else(|| Arc::new(Certificate::new(site.host.clone())));
            all.push(types::Site {
                name: site.name(),
                service: service.spec.annotations.name.clone(),
                port: site.port,
                certificate: certificate(&record, now),
                replicas: replicas.clone(),
                error: fault.clone().or_else(|| record.trouble(now)).unwrap_or_default(),
                ..types::Site::default()
            });
        }
    }
    all.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(Json(all))
}

pub(crate) async fn root(State(api): State<Arc<ApiContext>>) -> Result<Json<types::SiteRoot>, Error> {
    let view = api.view().await?;
    let keys = view.cluster().and_then(|cluster| cluster.https_keys.as_ref());
    let keys = keys.ok_or_else(|| Error::bad(format!("the swarm makes its root for the first label {SITES_LABEL}")))?;
    Ok(Json(types::SiteRoot { certificate: keys.root.clone(), ..types::SiteRoot::default() }))
}

/// The replicas that run, and any other that has had a request in the last minute.
fn replicas(view: &Tables, reports: impl Iterator<Item = ProxyReport>) -> Replicas {
    let mut all = Replicas::new();
    for service in view.services().by_key(Key::Site) {
        for task in view.tasks().by_key(Key::Service(service.id)).filter(|task| task.status.state == TaskState::Running)
        {
            let name = task.name();
            let slot = TaskId::split_name(&name).map_or(name.as_str(), |(slot, _)| slot);
            all.insert((service.id, Some(task.id)), (slot.to_owned(), Requests::default()));
        }
    }
    for replica in reports.flat_map(|report| report.replicas).filter(|replica| replica.last_minute.count != 0) {
        all.entry((replica.service, replica.task)).or_insert((replica.name, Requests::default())).1 +=
            replica.last_minute;
    }
    all
}

fn certificate(record: &Certificate, now: Timestamp) -> types::SiteCertificate {
    let mut shown = types::SiteCertificate { state: word(record.state(now)), ..types::SiteCertificate::default() };
    if let Some(issued) = &record.issued {
        shown.not_after = issued.not_after.to_string();
        shown.issuer = match &issued.issuer {
            Issuer::Acme(directory) => directory.clone(),
            Issuer::Swarm => "swarm".to_owned(),
            Issuer::Secrets(_) => "secret".to_owned(),
        };
    }
    shown
}

/// Refuses a spec whose snippet a running proxy refuses.
pub(super) async fn check_snippet(api: &ApiContext, view: &Tables, spec: &types::ServiceSpec) -> Result<(), Error> {
    api.nodes().snippet_refusal(view, spec).await.map_or(Ok(()), |why| Err(Error::invalid(why)))
}
