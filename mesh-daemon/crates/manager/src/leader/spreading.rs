//! Finds a replica that can leave a node which has all replicas of its service. The orchestrator then moves it.
//!
//! A move would cut a WebSocket or a database session. The kernel does not know the age of a connection, so the leader asks the node
//! for the connections, and again after [`LONG_LIVED`]. One that is in both answers keeps its task in place.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use mesh_control::Error;
use mesh_model::history::Movable;
use mesh_model::id::{NodeId, TaskId};
use mesh_model::service::Service;
use mesh_model::task::Task;
use tokio::time::Instant;

use super::term::{Duty, Next, Term, Wake};
use crate::orchestrator::rebalance::{crowded, has_better_node};

/// A connection of this age is long-lived. A node that has just returned also proves itself meanwhile.
const LONG_LIVED: Duration = Duration::from_secs(45);
/// The orchestrator acts on a finding within this time, or not at all.
const FINDING_LIFETIME: jiff::SignedDuration = jiff::SignedDuration::from_secs(10);
/// The moves that begin in one pass. The other services have their turn later.
const MAX_MOVES: usize = 8;
/// The nodes that are asked at a time.
const MAX_IN_FLIGHT: usize = 16;

/// The connections that each candidate had at the last look, and when that was.
#[derive(Default)]
pub(super) struct Spreading(BTreeMap<TaskId, (BTreeSet<u64>, Instant)>);

impl Duty for Spreading {
    const NAME: &str = "spread replicas";
    const WAKE: Wake = Wake { at_change: |_| false, after: Duration::from_secs(5) };

    async fn pass(&mut self, term: &Term) -> Result<Next, Error> {
        let view = &term.store.view();
        let candidates = view.services().iter().filter_map(|service| crowded(view, service));
        let candidates = BTreeMap::from_iter(
            candidates.flat_map(|(node, tasks)| tasks.into_iter().map(move |task| (task.id, node))),
        );
        self.0.retain(|task, _| candidates.contains_key(task));
        let mut due = BTreeMap::<NodeId, Vec<TaskId>>::new();
        for (task, node) in candidates {
            if self.0.get(&task).is_none_or(|(_, at)| at.elapsed() >= LONG_LIVED) {
                due.entry(node).or_default().push(task);
            }
        }
        let asked = stream::iter(due).map(|(node, tasks)| term.nodes.connections(node, tasks));
        let answers: Vec<_> = asked.buffer_unordered(MAX_IN_FLIGHT).collect().await;
        let mut chosen = BTreeMap::<_, &Task>::new();
        for (id, now) in answers.into_iter().flatten().flatten() {
            let Some((task, service)) = view.tasks().get(id).and_then(|task| Some((task, task.service_id?))) else {
                continue;
            };
            let is_free = self.0.get(&id).is_some_and(|(before, _)| before.is_disjoint(&now));
            if is_free && chosen.len() == MAX_MOVES && !chosen.contains_key(&service) {
                continue;
            }
            self.0.insert(id, (now, Instant::now()));
            chosen.extend(is_free.then_some((service, &**task)));
        }
        for (id, task) in chosen {
            if view.services().get(id).is_some_and(|service| has_better_node(view, service, task)) {
                tracing::info!(task = task.name(), "moving a replica, because its node has all of its service");
                let movable = Movable {
                    task: task.id,
                    until: term.clock.now().checked_add(FINDING_LIFETIME).unwrap_or_default(),
                };
                term.write(|tx| Ok(tx.modify::<Service>(id, |service| service.movable = Some(movable))?)).await?;
            }
        }
        Ok(Next::Wait)
    }
}
