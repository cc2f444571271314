//! Invariants during and after a fault, numbered as in `manager::leader::roles`.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::net::Link;
use super::{FAULT_DURATION, REPLICAS, Simulation};
use crate::model::node::{NodeState, Reachability, Role};
use crate::model::state::TaskState;
use crate::store::{Key, Tables, View};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time for a swarm without faults to converge.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Consecutive polls that must find it converged.
const STABLE_POLLS: usize = 6;

impl Simulation {
    pub(super) fn check_votes(&self) {
        let faults = self.net.faults.lock();
        for voter in self.consoles().flat_map(|(_, console)| console.raft.status().voters.into_values()) {
            let is_closed = faults.get(&voter.addr.ip()) == Some(&Link::Closed);
            assert!(!is_closed, "rule 1: {} has a vote, and has never answered", voter.addr);
        }
    }

    /// If the fault alone leaves a quorum, the command must not lose it.
    pub(super) async fn check_quorum(&mut self) {
        let begun = Instant::now();
        while begun.elapsed() < FAULT_DURATION {
            if let Some((_, leader)) = self.leader()
                && self.write(&leader, 1).await.is_some()
            {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
        panic!("rule 5: a command has cost the quorum\n{}", self.statuses());
    }

    /// Waits for convergence, then checks that no task or acknowledged write was lost.
    pub(super) async fn settle(&mut self) {
        let (begun, mut looks) = (Instant::now(), 0);
        let view = loop {
            sleep(POLL_INTERVAL).await;
            self.consoles().for_each(|(_, console)| Self::check_tasks(&console.store.view()));
            match self.converged() {
                Ok(view) if looks == STABLE_POLLS => break view,
                Ok(_) => looks += 1,
                Err(_) if begun.elapsed() < SETTLE_TIMEOUT => looks = 0,
                Err(why) => panic!("{why}\n{}", self.statuses()),
            }
        };
        for (at, console) in self.consoles() {
            let has = |id| console.store.view().configs().get(id).is_some();
            assert!(self.acknowledged.iter().copied().all(has), "machine {at} has lost an acknowledged write");
        }
        for machine in &mut self.machines {
            if machine.node.is_some_and(|node| view.nodes().get(node).is_none()) {
                machine.wipe().await;
            }
        }
    }

    fn check_tasks(view: &Tables) {
        let mut slots = BTreeSet::new();
        // Tasks of a removed node are rightly replaced.
        for task in view.tasks().iter().filter(|task| task.node_id.is_none_or(|node| view.nodes().get(node).is_some()))
        {
            let is_killed = task.desired_state > TaskState::Running;
            let ready_since = task.node_id.and_then(|node| view.nodes().get(node)?.status.since);
            let was_down = ready_since > Some(task.meta.created_at);
            assert!(!(is_killed && was_down), "rule 2: the node of {} was given up, and never lost", task.name());
            let is_alone = !is_killed && slots.insert((task.service_id, task.slot));
            assert!(is_alone, "rule 4: the slot of {} got two tasks", task.name());
        }
    }

    fn converged(&self) -> Result<View, String> {
        let (_, leader) = self.leader().ok_or("nobody leads")?;
        let (view, status) = (leader.store.view(), leader.raft.status());
        let mut managers = BTreeSet::new();
        for (at, machine) in self.machines.iter().enumerate() {
            let Some(node) = machine.node.and_then(|node| view.nodes().get(node)) else { continue };
            let applied = machine.console().map(|console| console.raft.status().applied);
            let reachability = node.manager.as_ref().map(|manager| manager.reachability);
            match (node.spec.role, applied, reachability) {
                _ if node.status.state != NodeState::Ready => return Err(format!("machine {at} is {:?}", node.status)),
                (role, ..) if node.certificate.role != role => return Err(format!("machine {at} has not renewed")),
                (Role::Manager, Some(applied), _) if applied < status.last => {
                    return Err(format!("rule 3: machine {at} does not catch up"));
                }
                (Role::Manager, Some(_), Some(Reachability::Reachable)) => managers.extend([node.id]),
                (Role::Worker, None, None) => {}
                (role, ..) => return Err(format!("machine {at} does not become a {role:?}: {:?}", node.manager)),
            }
        }
        let voters: BTreeSet<_> = status.voters.values().map(|member| member.node_id).collect();
        if voters != managers || status.is_changing || !status.learners.is_empty() {
            return Err("the voters are not the managers".to_owned());
        }
        for service in view.services().iter() {
            let tasks = view.tasks().by_key(Key::Service(service.id));
            let running = tasks.filter(|task| [task.desired_state, task.status.state] == [TaskState::Running; 2]);
            if running.count() as u64 != REPLICAS {
                return Err(format!("service {} lacks tasks", service.id));
            }
        }
        Ok(view)
    }

    fn statuses(&self) -> String {
        self.consoles().map(|(at, console)| format!("machine {at}: {:?}\n", console.raft.status())).collect()
    }
}
