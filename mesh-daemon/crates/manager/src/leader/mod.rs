//! The runner of the leader's duties: it starts them all when this manager begins a Raft term as the leader, and drops them at its end.
//!
//! Each duty gets the [`Term`], which fences its writes, wakes it and repeats what has failed. A duty that panics is restarted alone.

pub mod deployments;
mod former_hostnames;
mod handover;
mod https;
mod import;
mod leases;
mod link;
mod maintenance;
mod moves;
mod notifications;
mod presence;
mod roles;
mod rotation;
mod spreading;
mod standby;
mod term;
mod unregistered;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, select_all};
use mesh_base::report::chain;
use mesh_base::supervisor::Supervisor;
use mesh_cluster::gossip;
use mesh_cluster::raft::Raft;
use mesh_control::Error;
use mesh_model::clock::Clock;
use mesh_model::id::TaskId;
use mesh_requests::Nodes;
use mesh_store::{Store, View, conversion};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

pub use self::maintenance::renewed_keys;
pub use self::term::Term;
use crate::autoscaler;
use crate::dispatcher::{Dispatcher, Presence};

/// Delay before the duties begin again in the same term.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// What the duties need of their manager.
pub struct Leader {
    /// The Raft instance, which says when this manager leads.
    pub raft: Raft,
    /// The manager's store.
    pub store: Store,
    /// The sessions of the nodes.
    pub dispatcher: Dispatcher,
    /// The way to ask the nodes.
    pub nodes: Nodes,
    /// The nodes as gossip sees them.
    pub members: watch::Receiver<Arc<gossip::Members>>,
    /// The wall clock.
    pub clock: Clock,
    /// The term in which the dispatcher accepts sessions.
    pub leads: watch::Sender<Option<u64>>,
    /// Hands the node a view that a quorum has confirmed, for a backup.
    pub confirms: mpsc::Sender<View>,
    /// Restarts a duty that panics, and reports it to `doctor`.
    pub supervisor: Supervisor,
}

impl Leader {
    /// Starts and stops the duties as leadership changes. Runs until Raft stops.
    pub async fn run(self) {
        let mut status = self.raft.watch();
        let mut term = None;
        let mut running = JoinSet::new();
        let leader = Arc::new(self);
        while let Some(now) = status.next().await {
            if now.leads() == term {
                continue;
            }
            // The previous term's duties stop first.
            running.shutdown().await;
            term = now.leads();
            match term {
                Some(number) => drop(running.spawn(Arc::clone(&leader).serve_term(number))),
                None => drop(leader.leads.send_replace(None)),
            }
        }
    }

    async fn serve_term(self: Arc<Self>, number: u64) {
        tracing::info!(term = number, "this manager is now the leader");
        let raft = self.raft.clone();
        let term = Term {
            number,
            store: self.store.clone(),
            clock: self.clock.clone(),
            nodes: self.nodes.clone(),
            is_current: Box::new(move || raft.status().leads() == Some(number)),
        };
        loop {
            self.supervised("the leader of the swarm", || self.lead(&term)).await;
            tokio::time::sleep(RESTART_DELAY).await;
        }
    }

    /// Runs all duties, until one of them learns that the term has ended.
    async fn lead(&self, term: &Term) -> Result<(), Error> {
        // All entries of earlier terms are applied first. Otherwise decisions would use stale state, and a new manager could be
        // told that it is a worker.
        self.convert(self.store.fresh_view().await?, term).await?;
        let adoption = self.dispatcher.adopt_tasks(term.number);
        self.leads.send_replace(Some(term.number));
        let presence = &watch::Sender::new(Presence::default());
        let duties = [
            self.supervised("the leader's deployments", || deployments::lead(term)),
            self.supervised("the leader's import", || import::lead(term)),
            self.supervised("the leader's moves of volumes", || moves::lead(term)),
            self.supervised("the leader's standby copies", || standby::lead(term)),
            self.supervised("the leader's changes of roles", || term.run(roles::Roles::new(&self.raft))),
            self.supervised("the leader's rotation of the root CA", || term.run(rotation::RootRotation)),
            self.supervised("the leader's rotation of keys", || term.run(maintenance::KeyRotation)),
            self.supervised("the leader's removal of expired objects", || term.run(maintenance::Expiry)),
            self.supervised("the leader's provision for sites", || term.run(https::Provision)),
            self.supervised("the leader's orders of certificates", || term.run(https::Ordering::default())),
            self.supervised("the leader's supervision of sites", || term.run(https::Supervision::default())),
            self.supervised("the leader's leases of one-off containers", || term.run(leases::Leases::default())),
            self.supervised("the leader's notifications", || term.run(notifications::Notifier::default())),
            self.supervised("the leader's spreading of replicas", || term.run(spreading::Spreading::default())),
            self.supervised("the leader's autoscaler", move || async move {
                Ok(autoscaler::lead(&self.store, term.number, &self.clock, self.dispatcher.loads()).await?)
            }),
        ];
        let controllers = async {
            adoption.await?;
            let ids = Box::new(|| TaskId::random(&mut rand::rng()));
            let ask = |question| {
                let nodes = self.nodes.clone();
                let view = self.store.view();
                async move { nodes.survey(&view, &question).await }
            };
            crate::lead(&self.store, term.number, &self.clock, ids, ask).await
        };
        // These share the sessions of the term, so they begin again together.
        tokio::select! {
            ended = controllers => Ok(ended?),
            ended = self.dispatcher.supervise(term.number, presence.subscribe()) => Ok(ended?),
            () = handover::lead(&self.raft, &self.dispatcher, &self.leads, term.number) => Ok(()),
            () = presence::watch(self.members.clone(), &self.store, presence) => Ok(()),
            _ = select_all(duties) => Ok(()),
        }
    }

    /// Runs a duty until it ends, and again after a panic.
    fn supervised<'a, F>(&'a self, name: &'static str, begin: impl Fn() -> F + Send + Sync + 'a) -> BoxFuture<'a, ()>
    where
        F: Future<Output = Result<(), Error>> + Send + 'a,
    {
        let log_end = move |ended: Result<(), Error>| {
            if let Err(error) = ended {
                tracing::info!(part = name, error = chain(&error), "leader: a duty has stopped");
            }
            Ok::<_, Infallible>(())
        };
        async move { self.supervisor.supervise(name, &CancellationToken::new(), || begin().boxed().map(log_end)).await }
            .boxed()
    }

    /// Converts what an earlier version has stored. The node gets the view first, so that the version can read the backup of this upgrade.
    async fn convert(&self, view: View, term: &Term) -> Result<(), Error> {
        if !conversion::is_due(&view) {
            return Ok(());
        }
        tracing::info!("converting the state of an earlier version");
        // This fails only while the manager stops.
        let _stopping = self.confirms.send(view).await;
        let converted = conversion::convert(&self.store, Some(term.number)).await;
        Ok(converted.inspect_err(|error| {
            tracing::warn!(error = chain(error), "leader failed to convert the state of an earlier version");
        })?)
    }
}
