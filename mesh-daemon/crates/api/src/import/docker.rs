//! Docker's swarm as the leader reaches it: through the daemon of each host, which talks to its own engine.

use std::time::Duration;

use axum::body::Body;
use axum::http::{Method, Request, StatusCode, header};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use mesh_model::import::{Host, Import};
use mesh_store::Tables;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::host::{self, OWN_PATH};
use crate::http::error::Error;
use crate::local::remote_containers;
use crate::{ApiContext, types};

/// The time for one request. It is then repeated.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// The hosts that are asked at a time.
pub(super) const MAX_IN_FLIGHT: usize = 32;

pub(super) struct Docker<'a> {
    api: &'a ApiContext,
    /// Without those that the user has removed from mesh.
    pub(super) hosts: Vec<Host>,
}

impl<'a> Docker<'a> {
    pub(super) fn new(api: &'a ApiContext, view: &Tables, import: &Import) -> Self {
        Self { api, hosts: import.hosts.iter().filter(|it| view.nodes().get(it.node).is_some()).cloned().collect() }
    }

    /// The error has the status of the host's answer.
    async fn call<T: DeserializeOwned>(
        &self,
        host: &Host,
        path: &str,
        sent: Option<&(impl Serialize + Sync)>,
    ) -> Result<T, Error> {
        let path = format!("{OWN_PATH}{path}");
        let answer = async {
            let bytes = sent.map(serde_json::to_vec).transpose().map_err(|error| Error::internal(error.to_string()))?;
            let request = Request::builder().method(if sent.is_some() { Method::POST } else { Method::GET }).uri(&path);
            let request = request
                .header(header::CONTENT_TYPE, "application/json")
                .body(bytes.map_or_else(Body::empty, Body::from));
            let request = request.map_err(|error| Error::internal(error.to_string()))?;
            let plain = path.split('?').next().unwrap_or_default();
            host::decode(remote_containers::forward(self.api, host.node, plain, request).await?).await
        };
        let answer = tokio::time::timeout(REQUEST_TIMEOUT, answer)
            .await
            .unwrap_or_else(|_| Err(Error::unavailable("no answer")));
        answer
            .map_err(|error| Error::Refused { status: error.status(), message: format!("node {}: {error}", host.name) })
    }

    /// Asks the first of Docker's managers that answers.
    async fn of_swarm<T: DeserializeOwned>(&self, path: &str, sent: Option<&serde_json::Value>) -> Result<T, Error> {
        let mut last = Error::unavailable("no manager of Docker's swarm is a node of mesh");
        for host in self.hosts.iter().filter(|it| it.is_manager) {
            match self.call(host, &format!("/docker{path}"), sent).await {
                Err(error) if error.status().is_server_error() => last = error,
                answer => return answer,
            }
        }
        Err(last)
    }

    pub(super) async fn services(&self) -> Result<Vec<types::Service>, Error> {
        self.of_swarm("/services", None).await
    }

    /// None if it was removed.
    pub(super) async fn service(&self, name: &str) -> Result<Option<types::Service>, Error> {
        match self.of_swarm::<types::Service>(&format!("/services/{name}"), None).await {
            Err(error) if error.status() == StatusCode::NOT_FOUND => Ok(None),
            found => found.map(|it| Some(it).filter(|it| it.spec.name == name)),
        }
    }

    /// The service keeps its registry credentials.
    pub(super) async fn update(&self, service: &types::Service, spec: &types::ServiceSpec) -> Result<(), Error> {
        let path = format!("/services/{}/update?version={}", service.id, service.version.index);
        self.post(&path, spec).await
    }

    async fn post(&self, path: &str, sent: &(impl Serialize + Sync)) -> Result<(), Error> {
        self.of_swarm::<serde_json::Value>(path, Some(&serde_json::json!(sent))).await.map(drop)
    }

    pub(super) async fn tasks(&self, services: &[String]) -> Result<Vec<types::Task>, Error> {
        if services.is_empty() {
            return Ok(Vec::new());
        }
        let ids = Vec::from_iter(services.iter().map(|id| format!("%22{id}%22"))).join(",");
        self.of_swarm(&format!("/tasks?filters=%7B%22service%22:%5B{ids}%5D%7D"), None).await
    }

    pub(super) async fn set_availability(&self, wanted: fn(&Host) -> &str) -> Result<(), Error> {
        for mut node in self.of_swarm::<Vec<types::Node>>("/nodes", None).await? {
            let wanted = self.hosts.iter().find(|it| it.docker_node == node.id).map(wanted);
            if let Some(wanted) = wanted.filter(|it| *it != node.spec.availability) {
                wanted.clone_into(&mut node.spec.availability);
                self.post(&format!("/nodes/{}/update?version={}", node.id, node.version.index), &node.spec).await?;
            }
        }
        Ok(())
    }

    /// The containers that have processes. It fails unless every engine answers.
    pub(super) async fn containers(&self) -> Result<Vec<types::ContainerSummary>, Error> {
        let asked =
            Vec::from_iter(self.hosts.iter().map(|it| self.call::<Vec<_>>(it, "/docker/containers/json", None::<&()>)));
        stream::iter(asked).buffer_unordered(MAX_IN_FLIGHT).try_concat().await
    }

    /// Awaits all hosts, also after a failure: the next step must not overtake this one.
    pub(super) async fn on_all(&self, step: &types::HostStep) -> Result<(), Error> {
        let asked = Vec::from_iter(self.hosts.iter().map(|it| self.call::<types::HostAnswer>(it, "/step", Some(step))));
        let answers: Vec<_> = stream::iter(asked).buffer_unordered(MAX_IN_FLIGHT).collect().await;
        answers.into_iter().try_for_each(|it| it.map(drop))
    }

    /// Makes all engines leave the swarm, its managers last. One that is in another swarm by now stays there.
    pub(super) async fn dissolve(&self) -> Result<(), Error> {
        let (managers, workers): (Vec<_>, Vec<_>) = self.hosts.iter().partition(|it| it.is_manager);
        for host in workers.into_iter().chain(managers) {
            let swarm = self.call::<types::SystemInfo>(host, "/docker/info", None::<&()>).await?.swarm;
            if swarm.node_id == host.docker_node || swarm.node_id.is_empty() && swarm.local_node_state != "inactive" {
                self.call::<serde_json::Value>(host, "/docker/swarm/leave?force=1", Some(&())).await?;
            }
        }
        Ok(())
    }
}
