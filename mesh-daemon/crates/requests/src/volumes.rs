//! Asks the nodes which copies of volumes they have: for the leader's controller, for the refusals of a spec, and for `doctor`.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use mesh_control::services::sought_volumes;
use mesh_model::id::{NodeId, ServiceId};
use mesh_store::Tables;
use mesh_volume::{Question, Survey};
use tokio::time::{Instant, timeout_at};

use crate::{MAX_IN_FLIGHT, Nodes, types};

/// The time for all nodes.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(6);
/// Above this the nodes are asked for all volumes, to keep the request short.
const MAX_PREFIXES: usize = 64;

impl Nodes {
    /// Asks the homes first, and all other nodes unless that settles the question. A node that is late is missing from the answers.
    pub async fn survey(&self, view: &Tables, question: &Question) -> Survey {
        let prefixes = BTreeSet::from_iter(question.prefixes.iter().map(|name| before_template(name)));
        let prefixes = &if prefixes.len() > MAX_PREFIXES { Vec::new() } else { Vec::from_iter(prefixes) };
        let mut survey = Survey::begun(view);
        let is_home = |node: &NodeId| question.homes.iter().any(|(home, _)| home == node);
        let (homes, others): (Vec<_>, Vec<_>) = survey.ready.iter().copied().partition(is_home);
        for nodes in [homes, others] {
            let end = Instant::now() + SURVEY_TIMEOUT;
            let ask = |node| async move {
                Some((node, timeout_at(end, self.copies(node, prefixes.clone())).await.ok()?.ok()?))
            };
            let answers: Vec<_> = stream::iter(nodes).map(ask).buffer_unordered(MAX_IN_FLIGHT).collect().await;
            survey.copies.extend(answers.into_iter().flatten());
            if survey.settles(question) {
                break;
            }
        }
        survey
    }

    /// The survey that new specs are admitted by. It has no answers if they need none.
    pub async fn survey_for(&self, view: &Tables, specs: &[(ServiceId, &types::ServiceSpec)]) -> Survey {
        let prefixes = BTreeSet::from_iter(specs.iter().flat_map(|(id, spec)| sought_volumes(view, *id, spec)));
        if prefixes.is_empty() {
            Survey::default()
        } else {
            self.survey(view, &Question { prefixes, homes: Vec::new() }).await
        }
    }
}

/// Whether a volume is one of those that a manager has asked for. Without prefixes it has asked for all.
pub fn has_prefix(name: &str, prefixes: &[String]) -> bool {
    prefixes.is_empty() || prefixes.iter().any(|prefix| name.starts_with(prefix))
}

fn before_template(name: &str) -> String {
    name.chars().take_while(|letter| letter.is_ascii_alphanumeric() || "_.-".contains(*letter)).collect()
}
