//! Answers the questions of the leader and the API about this node's proxies.

use mesh_model::https::snippet;
use mesh_model::https::status::{Loaded, ProxyQuestion, ProxyReport};
use mesh_model::id::ServiceId;
use mesh_runtime::Runtime;
use tokio::time::Instant;

use super::caddy::{self, CaddyError};
use crate::snapshot::AgentSnapshot;

impl AgentSnapshot {
    /// What this node's proxies do, without the host's firewall.
    #[must_use]
    pub fn proxy_report(&self, question: &ProxyQuestion) -> ProxyReport {
        let is_wanted = |service: &ServiceId| question.services.as_ref().is_none_or(|all| all.contains(service));
        let proxies = self.proxies.read();
        let serving = || proxies.all.values().filter(|proxy| proxy.version.is_some());
        let is_in_all = |id: &ServiceId, loaded: &Loaded| serving().all(|proxy| proxy.loaded.get(id) == Some(loaded));
        let loaded =
            serving().take(1).flat_map(|proxy| &proxy.loaded).filter(|(id, it)| is_wanted(id) && is_in_all(id, it));
        ProxyReport {
            loaded: loaded.map(|(id, loaded)| (*id, loaded.clone())).collect(),
            failure: serving().find_map(|proxy| proxy.failure.clone()),
            replicas: proxies
                .counts
                .lock()
                .list(Instant::now())
                .filter(|replica| is_wanted(&replica.service))
                .collect(),
            ..ProxyReport::default()
        }
    }

    /// Why this node's proxy would refuse a snippet.
    ///
    /// # Errors
    ///
    /// If the node has no proxy, or the check has no verdict.
    pub async fn snippet_error(&self, runtime: &Runtime, text: &str) -> Result<Option<String>, CaddyError> {
        let container = self.proxies.read().all.values().next().map(|proxy| proxy.container.clone());
        Ok(caddy::adapt(runtime, &container.ok_or(CaddyError::Absent)?, &snippet::normalised(text)).await?.err())
    }
}
