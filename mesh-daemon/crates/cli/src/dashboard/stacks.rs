//! The revisions of each stack, and why its last deployment has failed. That takes a request for each stack, so an answer is kept until
//! the stack changes.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::Result;
use mesh_deployment::planner::Live;
use mesh_model::service::STACK_LABEL;
use serde_json::{Value, json};

use super::daemon::get_if_served;
use super::query::Moment;
use crate::client::{Client, escape};
use crate::types::{Deployment, DeploymentState, LineKind, Revision};

/// The time that one picture spends on stacks. The next one reads the others, and until then the page counts them as unread.
const READ_TIMEOUT: Duration = Duration::from_millis(300);
/// meshctl may record a revision's outcome without a change of a service or deployment.
const READ_INTERVAL: Duration = Duration::from_secs(20);
/// The page shows the latest ones, and names the command that lists all.
const MAX_REVISIONS: usize = 5;

/// By name. None for a stack that is unread since its last change.
#[derive(Clone, Default)]
pub(super) struct Stacks(BTreeMap<String, Option<History>>);

#[derive(Clone)]
struct History {
    version: StackVersion,
    read_at: Moment,
    revisions: Vec<Revision>,
    /// The warnings and verdicts of a deployment that has failed.
    failure: Vec<String>,
}

/// What changes along with the revisions of a stack.
#[derive(Clone, Default, PartialEq)]
struct StackVersion {
    /// The store's version of each service.
    services: Vec<u64>,
    /// ID and state of the last deployment.
    deployment: Option<(String, DeploymentState)>,
}

impl Stacks {
    pub(super) fn refresh(&mut self, client: &Client, services: &[Live], deployments: &[Deployment]) -> Result<()> {
        let mut versions = BTreeMap::<_, StackVersion>::new();
        for Live { service, .. } in services {
            if let Some(stack) = service.spec.labels.get(STACK_LABEL) {
                versions.entry(stack).or_default().services.push(service.version.index);
            }
        }
        for deployment in deployments {
            if let Some(version) = versions.get_mut(&deployment.stack) {
                version.deployment = Some((deployment.id.clone(), deployment.state));
            }
        }
        let (mut known, mut due) = (std::mem::take(&mut self.0), Vec::new());
        for (name, version) in versions {
            let history = known.remove(name).flatten().filter(|it| it.version == version);
            let age = history.as_ref().map_or(Duration::MAX, |it| it.read_at.age());
            due.extend((age >= READ_INTERVAL).then_some((age, name, version)));
            self.0.insert(name.clone(), history);
        }
        due.sort_by_key(|(age, ..)| std::cmp::Reverse(*age));
        let begun = Instant::now();
        for (_, name, version) in due.into_iter().take_while(|_| begun.elapsed() < READ_TIMEOUT) {
            self.0.insert(name.clone(), Some(History::read(client, name, version)?));
        }
        Ok(())
    }

    pub(super) fn render(&self) -> Vec<Value> {
        let stack = |(name, history): (&String, &Option<History>)| match history {
            Some(History { revisions, failure, .. }) => {
                let earlier = revisions.len().saturating_sub(MAX_REVISIONS);
                json!({ "name": name, "revisions": revisions[earlier..], "earlier": earlier, "failure": failure })
            }
            None => json!({ "name": name, "revisions": [], "failure": [], "isUnread": true }),
        };
        self.0.iter().map(stack).collect()
    }
}

impl History {
    fn read(client: &Client, name: &str, version: StackVersion) -> Result<Self> {
        let read_at = Moment::now();
        let revisions = get_if_served(client, &format!("/mesh/stacks/{}/revisions", escape(name)))?;
        let log = match &version.deployment {
            Some((id, DeploymentState::Failed | DeploymentState::RolledBack)) => {
                get_if_served::<Deployment>(client, &format!("/mesh/deployments/{}", escape(id)))?.log
            }
            Some(_) | None => Vec::new(),
        };
        let failure = log.into_iter().filter(|line| matches!(line.kind, LineKind::Warning | LineKind::Verdict));
        Ok(Self { version, read_at, revisions, failure: failure.map(|line| line.text).collect() })
    }
}
