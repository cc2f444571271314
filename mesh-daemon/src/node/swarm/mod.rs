//! The owner of a node's membership. It turns commands into intents, and applies the plan at its start and after each event.

pub(crate) mod commands;
pub(crate) mod recovery;
mod repair;

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::clean;
use super::context::NodeContext;
use super::error::NodeError;
use super::manager::Manager;
use super::member::storage_fault::StorageFault;
use super::member::{Event, RunningMember};
use super::membership::files::SwarmFiles;
use super::membership::intent::Intent;
use super::membership::plan::{Daemon, MemberFacts, NodeStep, RoleStep, Session, Step};
use super::membership::{self, Owner};
use super::streams::relay::NodeStreams;
use crate::agent::Removal;
use crate::api::{LocalNode, LocalNodeState};
use crate::cluster::ca::NodeFiles;
use crate::cluster::trust::{KeyStore, LockedNode, Opened};
use crate::report::chain;
use crate::supervisor::Component;

/// The error shown on a removed node.
const REMOVED: &str = "this node was removed from the swarm: run `docker swarm leave`, then join again";
/// The error shown while a daemon completes the leave of an earlier one.
const LEAVING: &str = "this node is leaving its swarm, and waits for its containers to stop";
/// Delay before a member repeats a step that has failed.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// What the daemon runs.
enum State {
    /// Nothing. The keys are those of a member that is about to resume, which thus stays unlocked.
    Stopped(Option<Arc<KeyStore>>),
    Locked(Box<LockedNode>),
    Member(Box<RunningMember>),
    /// Its files keep it from resuming, or from completing a change.
    Broken(StorageFault),
}

/// The step that failed last.
struct Failure {
    why: String,
    retry_at: Instant,
    /// Shows it among the problems of a member.
    _component: Option<Component>,
}

/// A node and its swarm state.
pub(crate) struct Node {
    context: Arc<NodeContext>,
    files: SwarmFiles,
    state: State,
    failure: Option<Failure>,
    /// What the API sees.
    pub(crate) local: watch::Sender<LocalNode>,
    /// The manager's handle for the API. It keeps the Raft log open.
    pub(crate) node_streams: watch::Sender<Option<NodeStreams>>,
}

impl Owner for Node {
    fn files(&self) -> &SwarmFiles {
        &self.files
    }

    fn daemon(&self) -> Daemon {
        let member = match &self.state {
            State::Stopped(_) => return Daemon::Stopped,
            State::Locked(_) | State::Broken(_) => return Daemon::Waiting,
            State::Member(member) => member,
        };
        let standing = self.context.snapshot.standing();
        let session = match standing.removal {
            Some(Removal::ByUser) => Session::RemovedByUser,
            None if standing.has_session => Session::Open,
            None | Some(Removal::Other) => Session::None,
        };
        Daemon::Member(MemberFacts { session, is_dismissed: standing.is_dismissed, ..member.role.facts() })
    }

    async fn apply(&mut self, step: Step) -> Result<(), NodeError> {
        match (step, &mut self.state) {
            (Step::File(step), _) => self.files.apply(step)?,
            (Step::Role(step), State::Member(member)) => member.role.apply(step).await?,
            (Step::Node(NodeStep::Dismiss), State::Member(member)) => {
                tracing::warn!("this node was removed with `docker node rm`; stopping its tasks");
                // A swarm that takes it back has its own record.
                member.role.record = None;
                self.context.snapshot.dismiss();
            }
            (Step::Role(_) | Step::Node(NodeStep::Dismiss), _) => return Err(NodeError::Stopping),
            (Step::Node(NodeStep::Resume), _) => self.resume().await?,
            (Step::Node(NodeStep::Stop), _) => drop(self.stop().await),
            (Step::Node(NodeStep::Depart), _) => {
                if let Some(member) = self.take_member() {
                    member.leave().await;
                }
            }
            (Step::Node(NodeStep::RemoveWorkloads), _) => {
                let context = &self.context;
                // A pass that outlasts the agent would attach programs and create devices again.
                context.snapshot.until_datapath_is_idle().await;
                clean::machine(&context.paths, &context.runtime, &context.datapath.pins).await;
                context.firewall.follow(Default::default()).await;
            }
        }
        Ok(())
    }
}

impl Node {
    pub(crate) fn new(context: Arc<NodeContext>) -> Self {
        let (files, state) = (SwarmFiles::new(context.paths.swarm()), State::Stopped(None));
        Self { context, files, state, failure: None, local: Default::default(), node_streams: Default::default() }
    }

    /// Resumes from the stored state.
    pub(crate) async fn start(&mut self) -> Result<(), NodeError> {
        let intent = self.files.intent();
        if let Err(error) = self.files.store(intent) {
            tracing::warn!(error = chain(&error), "this node cannot change its role or leave until that works");
        }
        if intent != Intent::Leaving {
            return self.reconcile().await;
        }
        // Containers may take longer to stop than the service manager waits for the API.
        self.state = State::Broken(StorageFault::transient(LEAVING.to_owned(), Duration::ZERO));
        self.publish();
        Ok(())
    }

    /// Applies the plan. A step that fails is reported and, if that may help, repeated later.
    ///
    /// # Errors
    ///
    /// If the member cannot start for another reason than its files.
    async fn reconcile(&mut self) -> Result<(), NodeError> {
        let done = match membership::reconcile(self).await {
            Ok(()) => {
                self.failure = None;
                Ok(())
            }
            Err((step, error)) => self.fail(step, error),
        };
        self.publish();
        done
    }

    fn fail(&mut self, step: Step, error: NodeError) -> Result<(), NodeError> {
        let (why, retry_at) = (chain(&error), Instant::now() + RETRY_DELAY);
        let is_member = matches!(self.state, State::Member(_));
        let is_fatal = step == Step::Node(NodeStep::Resume) && !error.is_permanent();
        self.failure = match self.failure.take().filter(|before| before.why == why) {
            Some(before) => Some(Failure { retry_at, ..before }),
            None if is_member => {
                let is_sealing = self.files.intent() == Intent::Settled
                    && matches!(step, Step::Role(step) if !matches!(step, RoleStep::StartManager(_)));
                let name =
                    if is_sealing { "the unlock key rotation (keep the previous key)" } else { "the role change" };
                let mut component = self.context.supervisor.component(name);
                component.record_failure(why.clone());
                Some(Failure { why: why.clone(), retry_at, _component: Some(component) })
            }
            None => {
                tracing::error!(why, "failed to rejoin the swarm, or to leave it");
                Some(Failure { why: why.clone(), retry_at, _component: None })
            }
        };
        if !is_member {
            let is_damage = step == Step::Node(NodeStep::Resume) && !is_fatal;
            self.state = State::Broken(if is_damage {
                StorageFault::of(&error)
            } else {
                StorageFault::transient(why, RETRY_DELAY)
            });
        }
        if is_fatal { Err(error) } else { Ok(()) }
    }

    async fn resume(&mut self) -> Result<(), NodeError> {
        let key_store = match std::mem::replace(&mut self.state, State::Stopped(None)) {
            State::Stopped(Some(key_store)) => key_store,
            _ => match KeyStore::open(NodeFiles::new(self.context.paths.swarm()), self.context.clock.clone())? {
                Opened::Nothing => return Ok(()),
                Opened::Locked(locked) => {
                    self.state = State::Locked(Box::new(locked));
                    return Ok(());
                }
                Opened::Ready(key_store) => Arc::new(key_store),
            },
        };
        let settings = self.settings(&key_store).await?;
        self.state =
            State::Member(Box::new(RunningMember::start(Arc::clone(&self.context), key_store, settings).await?));
        Ok(())
    }

    fn take_member(&mut self) -> Option<Box<RunningMember>> {
        self.node_streams.send_replace(None);
        match std::mem::replace(&mut self.state, State::Stopped(None)) {
            State::Member(member) => Some(member),
            State::Stopped(_) | State::Locked(_) | State::Broken(_) => None,
        }
    }

    /// Stops the member, and returns its keys. Files, containers and the data path stay.
    pub(crate) async fn stop(&mut self) -> Option<Arc<KeyStore>> {
        let member = self.take_member()?;
        let key_store = Arc::clone(&member.key_store);
        member.stop().await;
        Some(key_store)
    }

    /// Restarts the member after a panic or an address change. Unlike a daemon restart, this keeps a manager unlocked.
    pub(crate) async fn restart(&mut self, pause: Duration, stop: &CancellationToken) -> Result<(), NodeError> {
        self.state = State::Stopped(self.stop().await);
        match stop.run_until_cancelled(tokio::time::sleep(pause)).await {
            Some(()) => self.reconcile().await,
            None => Ok(()),
        }
    }

    /// Waits for the next event. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Result<Event, NodeError> {
        match &mut self.state {
            State::Member(member) => member.next().await,
            State::Broken(fault) => {
                fault.until_due().await;
                Ok(Event::Tick)
            }
            State::Stopped(_) | State::Locked(_) => std::future::pending().await,
        }
    }

    pub(crate) async fn handle_event(&mut self, event: Event) -> Result<(), NodeError> {
        if let State::Member(member) = &mut self.state {
            member.handle_event(event).await;
            if self.failure.as_ref().is_some_and(|failure| Instant::now() < failure.retry_at) {
                self.publish();
                return Ok(());
            }
        } else {
            self.state = State::Stopped(None);
        }
        self.reconcile().await
    }

    pub(crate) fn member(&self) -> Option<&RunningMember> {
        if let State::Member(member) = &self.state { Some(member) } else { None }
    }

    fn manager(&self) -> Option<&Manager> {
        self.member()?.role.manager.as_ref()
    }

    /// What keeps the node out of its swarm, or its manager from starting.
    fn fault(&self) -> Option<&StorageFault> {
        if let State::Broken(fault) = &self.state { Some(fault) } else { self.member()?.role.fault.as_ref() }
    }

    fn publish(&self) {
        let now = self.describe();
        self.local.send_if_modified(|local| std::mem::replace(local, now) != *local);
        self.node_streams.send_replace(self.manager().map(|manager| manager.node_streams.clone()));
    }

    fn describe(&self) -> LocalNode {
        let error = self.fault().map(|fault| fault.why.clone()).unwrap_or_default();
        let is_transient = self.fault().is_some_and(StorageFault::is_transient);
        let member = match &self.state {
            State::Stopped(_) => return LocalNode::default(),
            State::Locked(locked) => {
                let node_id = locked.identity().map(|own| own.node);
                return LocalNode { node_state: LocalNodeState::Locked, node_id, ..LocalNode::default() };
            }
            State::Broken(_) => {
                return LocalNode { node_state: LocalNodeState::Error, error, is_transient, ..LocalNode::default() };
            }
            State::Member(member) => member,
        };
        let (settings, own) = (member.remotes.settings(), member.key_store.credentials().identity());
        let standing = self.context.snapshot.standing();
        let is_removed = standing.removal.is_some() || standing.is_dismissed;
        LocalNode {
            node_state: match (&member.role.manager, &member.role.fault) {
                _ if is_removed => LocalNodeState::Error,
                (Some(_), _) => LocalNodeState::Manager,
                (None, Some(_)) => LocalNodeState::Error,
                (None, None) => LocalNodeState::Worker,
            },
            error: if is_removed { REMOVED.to_owned() } else { error },
            is_transient,
            is_removed,
            node_id: Some(own.node),
            certificate_end: Timestamp::try_from(own.not_after).ok(),
            addr: settings.advertise.ip().to_string(),
            managers: member.remotes.manager_addrs().into_iter().map(|reach| (reach.node, reach.address)).collect(),
        }
    }
}
