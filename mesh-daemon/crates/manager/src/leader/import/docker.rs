//! Docker's swarm as the leader reaches it: through the daemon of each host, which talks to its own engine.

use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use mesh_api_types as types;
use mesh_cluster::rpc::RpcError;
use mesh_model::import::{Host, Import};
use mesh_requests::{EngineCall, Refusal};
use mesh_store::Tables;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::leader::term::Term;

/// The time for one request. It is then repeated.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// The hosts that are asked at a time.
pub(super) const MAX_IN_FLIGHT: usize = 32;

pub(super) struct Docker<'a> {
    pub(super) term: &'a Term,
    /// The hosts of the import, without those that the user has removed from mesh.
    pub(super) hosts: Vec<Host>,
}

impl<'a> Docker<'a> {
    pub(super) fn new(term: &'a Term, view: &Tables, import: &Import) -> Self {
        Self {
            term,
            hosts: import.hosts.iter().filter(|host| view.nodes().get(host.node).is_some()).cloned().collect(),
        }
    }

    /// Calls the engine of a host.
    async fn call<T: DeserializeOwned>(
        &self,
        host: &Host,
        path: &str,
        posted: Option<&serde_json::Value>,
    ) -> Result<T, Refusal> {
        let call = EngineCall { path: path.to_owned(), posted: posted.map(ToString::to_string) };
        let answer = answer_of(host, self.term.nodes.call_engine(host.node, call)).await?;
        serde_json::from_value(answer)
            .map_err(|error| Refusal::unavailable(format!("node {}: invalid JSON: {error}", host.name)))
    }

    /// Asks the first of Docker's managers that answers.
    async fn of_swarm<T: DeserializeOwned>(&self, path: &str, sent: Option<&serde_json::Value>) -> Result<T, Refusal> {
        let mut last = Refusal::unavailable("no manager of Docker's swarm is a node of mesh");
        for host in self.hosts.iter().filter(|host| host.is_manager) {
            match self.call(host, path, sent).await {
                Err(error) if error.is_of_host() => last = error,
                answer => return answer,
            }
        }
        Err(last)
    }

    pub(super) async fn services(&self) -> Result<Vec<types::Service>, Refusal> {
        self.of_swarm("/services", None).await
    }

    /// Docker's service of that name; None if it was removed.
    pub(super) async fn service(&self, name: &str) -> Result<Option<types::Service>, Refusal> {
        match self.of_swarm::<types::Service>(&format!("/services/{name}"), None).await {
            Err(error) if error.is_not_found() => Ok(None),
            found => found.map(|found| Some(found).filter(|service| service.spec.name == name)),
        }
    }

    /// The service keeps its registry credentials.
    pub(super) async fn update(&self, service: &types::Service, spec: &types::ServiceSpec) -> Result<(), Refusal> {
        let path = format!("/services/{}/update?version={}", service.id, service.version.index);
        self.post(&path, spec).await
    }

    async fn post(&self, path: &str, sent: &(impl Serialize + Sync)) -> Result<(), Refusal> {
        self.of_swarm::<serde_json::Value>(path, Some(&serde_json::json!(sent))).await.map(drop)
    }

    pub(super) async fn tasks(&self, services: &[String]) -> Result<Vec<types::Task>, Refusal> {
        if services.is_empty() {
            return Ok(Vec::new());
        }
        let ids = Vec::from_iter(services.iter().map(|id| format!("%22{id}%22"))).join(",");
        self.of_swarm(&format!("/tasks?filters=%7B%22service%22:%5B{ids}%5D%7D"), None).await
    }

    pub(super) async fn set_availability(&self, wanted: fn(&Host) -> &str) -> Result<(), Refusal> {
        for mut node in self.of_swarm::<Vec<types::Node>>("/nodes", None).await? {
            let wanted = self.hosts.iter().find(|host| host.docker_node == node.id).map(wanted);
            if let Some(wanted) = wanted.filter(|availability| *availability != node.spec.availability) {
                wanted.clone_into(&mut node.spec.availability);
                self.post(&format!("/nodes/{}/update?version={}", node.id, node.version.index), &node.spec).await?;
            }
        }
        Ok(())
    }

    /// The containers that have processes. It fails unless every engine answers.
    pub(super) async fn containers(&self) -> Result<Vec<types::ContainerSummary>, Refusal> {
        let asked = Vec::from_iter(self.hosts.iter().map(|host| self.call::<Vec<_>>(host, "/containers/json", None)));
        stream::iter(asked).buffer_unordered(MAX_IN_FLIGHT).try_concat().await
    }

    /// Awaits all hosts, also after a failure: the next step must not overtake this one.
    pub(super) async fn on_all(&self, step: &types::HostStep) -> Result<(), Refusal> {
        let asked = Vec::from_iter(
            self.hosts.iter().map(|host| answer_of(host, self.term.nodes.import_step(host.node, step.clone()))),
        );
        let answers: Vec<_> = stream::iter(asked).buffer_unordered(MAX_IN_FLIGHT).collect().await;
        answers.into_iter().try_for_each(|answer| answer.map(drop))
    }

    /// Makes all engines leave the swarm, its managers last. One that is in another swarm by now stays there.
    pub(super) async fn dissolve(&self) -> Result<(), Refusal> {
        let (managers, workers): (Vec<_>, Vec<_>) = self.hosts.iter().partition(|host| host.is_manager);
        for host in workers.into_iter().chain(managers) {
            let swarm = self.call::<types::SystemInfo>(host, "/info", None).await?.swarm;
            if swarm.node_id == host.docker_node || swarm.node_id.is_empty() && swarm.local_node_state != "inactive" {
                self.call::<serde_json::Value>(host, "/swarm/leave?force=1", Some(&serde_json::Value::Null)).await?;
            }
        }
        Ok(())
    }
}

/// Limits the time for an answer, and names the host in a refusal.
async fn answer_of<T>(
    host: &Host,
    asked: impl Future<Output = Result<Result<T, Refusal>, RpcError>>,
) -> Result<T, Refusal> {
    let answer = match tokio::time::timeout(REQUEST_TIMEOUT, asked).await {
        Ok(Ok(answer)) => answer,
        Ok(Err(error)) => Err(Refusal::unavailable(error.text)),
        Err(_) => Err(Refusal::unavailable("no answer")),
    };
    answer.map_err(|refusal| Refusal { message: format!("node {}: {}", host.name, refusal.message), ..refusal })
}
