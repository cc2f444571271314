//! Posts that the swarm has no leader, which no leader can.
//!
//! Gossip chooses who does: the first manager that is alive, or without any the first few workers.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::super::address::listen_addr::hostname;
use super::super::address::remotes::Remotes;
use super::super::context::NodeContext;
use super::super::error::NodeError;
use crate::cluster::gossip::{Liveness, Members, NodeKey};
use crate::model::id::NodeId;
use crate::model::notifications::{Cause, Receiver};
use crate::notifications::{Courier, Observation, POLL_INTERVAL, Trouble, troubles};

/// The workers that report the loss of all managers. One whose daemon has restarted since no longer knows the receiver.
const MAX_REPORTING_WORKERS: usize = 3;
/// A quorum answers a read within this time.
const READ_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct LeaderWatch {
    own: NodeId,
    context: Arc<NodeContext>,
    remotes: Arc<Remotes>,
    members: watch::Receiver<Arc<Members>>,
    /// What the leader has last told this node.
    receiver: watch::Receiver<Option<Receiver>>,
}

impl LeaderWatch {
    /// Returns where to put the receiver, and the watch, which never ends.
    pub(super) fn start(
        own: NodeId,
        context: &Arc<NodeContext>,
        remotes: &Arc<Remotes>,
        members: watch::Receiver<Arc<Members>>,
    ) -> (watch::Sender<Option<Receiver>>, impl Future<Output = NodeError> + use<>) {
        let (sender, receiver) = watch::channel(None);
        (sender, Self { own, context: Arc::clone(context), remotes: Arc::clone(remotes), members, receiver }.run())
    }

    async fn run(self) -> NodeError {
        let mut courier = Courier::new(&[]);
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let Some(receiver) = self.receiver() else { continue };
            let Some(news) = courier.observe(&self.observe().await) else { continue };
            if let Err(error) =
                courier.deliver(&receiver, news, |reported| troubles::leader_is_back(&reported.name)).await
            {
                tracing::warn!(%error, "failed to post a notification; retrying");
            }
        }
    }

    /// A manager also knows it after a restart without a leader.
    fn receiver(&self) -> Option<Receiver> {
        let Some(view) = self.context.stores.borrow().as_ref().map(crate::store::Store::view) else {
            return self.receiver.borrow().clone();
        };
        view.nodes().get(self.own).filter(|node| node.replaced_by.is_none())?;
        view.cluster()?.receiver()
    }

    async fn observe(&self) -> Observation {
        let (store, standing) = (self.context.stores.borrow().clone(), self.context.snapshot.standing());
        let has_leader = match &store {
            Some(store) => matches!(tokio::time::timeout(READ_TIMEOUT, store.fresh_view()).await, Ok(Ok(_))),
            None => standing.has_session,
        };
        if has_leader {
            return Observation::default();
        }
        let members = Arc::clone(&self.members.borrow());
        let is_other_alive = |id: &NodeId| {
            *id != self.own
                && members.get(&NodeKey(id.to_u128())).is_some_and(|member| member.liveness == Liveness::Alive)
        };
        let mut managers = self.remotes.manager_addrs().into_iter().map(|manager| manager.node).filter(is_other_alive);
        let (is_chosen, found) = if store.is_some() {
            (
                managers.all(|id| id > self.own),
                "reaches no leader: most managers do not answer, or do not reach each other",
            )
        } else {
            let others = self.context.snapshot.members().into_iter().map(|member| member.id).filter(is_other_alive);
            (
                managers.next().is_none() && others.filter(|id| *id < self.own).count() < MAX_REPORTING_WORKERS,
                "reaches no manager",
            )
        };
        if !is_chosen || standing.removal.is_some() {
            return Observation { undecided: [Cause::Leader].into(), ..Observation::default() };
        }
        let name = hostname();
        let text = format!("node {name} {found}. Tasks keep running, but nothing can be changed or moved.");
        let trouble = Trouble { name, occasion: String::new(), text, patience: troubles::NODE_PATIENCE };
        Observation { troubles: [(Cause::Leader, trouble)].into(), ..Observation::default() }
    }
}
