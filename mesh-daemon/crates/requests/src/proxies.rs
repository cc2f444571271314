//! Asks the nodes that run a proxy for sites.

use std::collections::BTreeSet;
use std::sync::Arc;

use mesh_model::https::status::{ProxyQuestion, ProxyReport};
use mesh_model::https::{PROXY_ID, SNIPPET_LABEL};
use mesh_model::node::{Node, NodeState};
use mesh_model::state::TaskState;
use mesh_store::{Key, Tables};

use crate::evidence::ask_each;
use crate::{Nodes, types};

/// The nodes that are asked about a snippet, one after the other, until one answers.
const MAX_ASKED: usize = 2;

impl Nodes {
    /// A node that does not answer is left out.
    pub async fn proxy_reports(&self, view: &Tables, question: &ProxyQuestion) -> Vec<(Arc<Node>, ProxyReport)> {
        let answers = ask_each(with_proxy(view), |node| self.proxy_report(node, question.clone())).await;
        let mut reports = Vec::from_iter(answers.into_iter().filter_map(|(node, report)| Some((node, report.ok()?))));
        reports.sort_by_key(|(node, _)| node.id);
        reports
    }

    /// Why Caddy refuses the snippet of a spec. None if it takes it, if the service has it already, or if no proxy runs yet.
    pub async fn snippet_refusal(&self, view: &Tables, spec: &types::ServiceSpec) -> Option<String> {
        let snippet = spec.labels.get(SNIPPET_LABEL)?;
        let stored = view.services().named(&spec.name).and_then(|it| it.spec.annotations.labels.get(SNIPPET_LABEL));
        // The rules of specs refuse one that Caddy must not see.
        if stored == Some(snippet) || mesh_model::https::snippet::check(snippet).is_err() {
            return None;
        }
        let mut nodes = with_proxy(view);
        nodes.sort_by_key(|node| Some(node.id) != self.own);
        for node in nodes.iter().take(MAX_ASKED) {
            if let Ok(error) = self.snippet_error(node.id, snippet.clone()).await {
                return error
                    .map(|why| format!("Caddy refuses the label {SNIPPET_LABEL} of service {}: {why}", spec.name));
            }
        }
        None
    }
}

fn with_proxy(view: &Tables) -> Vec<Arc<Node>> {
    let running = view.tasks().by_key(Key::Service(PROXY_ID)).filter(|task| task.status.state == TaskState::Running);
    let nodes = BTreeSet::from_iter(running.filter_map(|task| task.node_id));
    let nodes = nodes.into_iter().filter_map(|node| view.nodes().get(node));
    nodes.filter(|node| node.status.state == NodeState::Ready).cloned().collect()
}
