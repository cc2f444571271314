//! Node problems, as reported by `docker info`, `meshctl doctor` and `/metrics`.

use std::time::Duration;

use jiff::Timestamp;

pub use super::node::Problem;
use super::node::{Node, NodeState, Reachability, Role};

/// The node is down or disconnected.
pub const UNRESPONSIVE: &str = "silent";
/// A manager that does not answer the leader.
pub const UNREACHABLE: &str = "unreachable";
/// A manager that lags behind the Raft log.
pub const LAGGING: &str = "behind";
/// A promoted node that is not a voter.
pub const NO_VOTE: &str = "no_vote";
/// Its certificate should have been renewed by now.
pub const CERTIFICATE: &str = "certificate";
/// Its disk is full.
pub const DISK_FULL: &str = "disk_full";
/// Its data path fails to reconcile.
pub const DATAPATH: &str = "datapath";
/// Its tunnel to another node carries nothing.
pub const TUNNEL: &str = "tunnel";
/// Most of its tunnels carry nothing.
pub const ISOLATED: &str = "isolated";
/// The node does not encrypt traffic that needs it.
pub const NO_ENCRYPTION: &str = "no_encryption";
/// Its Docker Engine does not answer.
pub const ENGINE: &str = "engine";
/// A component of its daemon has failed.
pub const DAEMON: &str = "daemon";
/// Its swarm was recovered elsewhere.
pub const REPLACED: &str = "replaced";
/// A second host has its identity.
pub const DUPLICATE: &str = "duplicate";

impl Problem {
    /// A problem of this kind.
    #[must_use]
    pub fn new(kind: &str, message: impl Into<String>) -> Self {
        Self { kind: kind.to_owned(), message: message.into() }
    }
}

impl Node {
    /// The node's self-reported problems, while it is ready.
    pub fn reported_problems(&self) -> impl Iterator<Item = &Problem> {
        let current = self.description.iter().filter(|_| self.status.state == NodeState::Ready);
        current.flat_map(|description| &description.problems)
    }

    /// The services that it reports as [cut off](super::node::NodeDescription::cut_off), while it is ready.
    pub fn cut_off_services(&self) -> impl Iterator<Item = &String> {
        let current = self.description.iter().filter(|_| self.status.state == NodeState::Ready);
        current.flat_map(|description| &description.cut_off)
    }

    /// Why a node with the manager role is not a healthy voter.
    pub fn manager_problem(&self, has_vote: impl Fn(&Self) -> bool) -> Option<Problem> {
        if self.spec.role != Role::Manager {
            return None;
        }
        let why = self.manager.as_ref().map(|manager| manager.message.as_str()).filter(|why| !why.is_empty());
        match (self.manager.as_ref().map(|manager| manager.reachability), why) {
            (Some(Reachability::Reachable), _) => None,
            _ if !has_vote(self) => {
                Some(Problem::new(NO_VOTE, format!("not a Raft voter: {}", why.unwrap_or("promotion in progress"))))
            }
            (Some(Reachability::Unreachable), _) => {
                Some(Problem::new(UNREACHABLE, why.unwrap_or("manager does not answer the leader")))
            }
            (Some(Reachability::Unknown) | None, why) => why.map(|why| Problem::new(LAGGING, why)),
        }
    }

    /// Problems that the managers observe. `life` is the validity period of certificates.
    pub fn observed_problems(&self, now: Timestamp, life: Duration) -> impl Iterator<Item = Problem> {
        let is_silent = matches!(self.status.state, NodeState::Down | NodeState::Disconnected);
        let silent = is_silent.then(|| Problem::new(UNRESPONSIVE, format!("does not answer: {}", self.status.message)));
        // Renewal is due at four fifths. Cap at a week, because the period may have been raised since this certificate
        // was issued.
        let soon = (life / 6).min(Duration::from_hours(7 * 24));
        let end = self.certificate.not_after.filter(|end| end.duration_since(now).as_secs_f64() < soon.as_secs_f64());
        let end = end.map(|end| Problem::new(CERTIFICATE, format!("its certificate expires {end:.0}")));
        let duplicate = self.status.has_duplicate.then(|| Problem::new(DUPLICATE, &self.status.message));
        let replaced = self.replaced_by.map(|manager| {
            let fix = "run `docker swarm leave --force` on it, and join there";
            Problem::new(REPLACED, format!("drained, because its swarm was recovered at {manager}: {fix}"))
        });
        // One that does not answer has followed the recovery, and must not leave.
        silent.or(replaced.filter(|_| self.status.state == NodeState::Ready)).into_iter().chain(end).chain(duplicate)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::NodeId;
    use crate::node::ManagerStatus;

    #[test]
    fn a_manager_that_could_not_take_over_is_recognised_by_its_reason() {
        for (reachability, message, has_vote, kind) in [
            (Reachability::Reachable, "", true, None),
            (Reachability::Unknown, "", true, None),
            (Reachability::Unknown, "catching up", true, Some(LAGGING)),
            (Reachability::Unknown, "catching up", false, Some(NO_VOTE)),
            (Reachability::Unreachable, "port closed", false, Some(NO_VOTE)),
            (Reachability::Unreachable, "", true, Some(UNREACHABLE)),
        ] {
            let mut node = Node::new(NodeId::from_u128(1), Role::Manager);
            let (addr, text) = (([192, 0, 2, 1], 2377).into(), message.to_owned());
            node.manager = Some(ManagerStatus { raft_id: 1, addr, leader: false, reachability, message: text });
            let problem = node.manager_problem(|_| has_vote);
            assert_eq!(problem.as_ref().map(|problem| problem.kind.as_str()), kind, "{reachability:?} {has_vote}");
            assert!(problem.is_none_or(|problem| problem.message.contains(message)));
        }
    }

    #[test]
    fn a_certificate_is_a_problem_once_its_renewal_is_overdue() {
        for (life_h, left_h, problems) in [(2160, 400, 0), (2160, 100, 1), (2160, -1, 1), (24, 5, 0), (24, 3, 1)] {
            let mut node = Node::new(NodeId::from_u128(1), Role::Worker);
            node.certificate.not_after = Timestamp::from_second(left_h * 3600).ok();
            let found = node.observed_problems(Timestamp::UNIX_EPOCH, Duration::from_hours(life_h));
            assert_eq!(found.count(), problems, "{left_h} of {life_h} h");
        }
    }
}
