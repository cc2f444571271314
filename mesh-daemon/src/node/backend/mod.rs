//! The backend of the Docker API: implements its operations on this node.

mod ingress;
mod names;
mod pushed_images;
pub(crate) mod registries;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use jiff::Timestamp;
use tokio::sync::{broadcast, mpsc, oneshot, watch};

use self::registries::Registries;
use super::context::NodeContext;
use super::doctor;
use super::membership::files::SwarmFiles;
use super::membership::intent::Intent;
use super::startup::runtime;
use super::streams::logs::OwnLogs;
use super::streams::relay::NodeStreams;
use super::streams::usage;
use crate::api::metrics::Counts;
use crate::api::{
    self, ApiFuture, Connection, Error, Init, Join, LocalNode, LocalNodeState, LocalState as _, LogLine, LogOptions,
    Peers as _, Restore, RuntimeFacts, types,
};
use crate::cluster::rpc::Code;
use crate::doctor::Finding;
use crate::images::{Credentials, Described};
use crate::manager::standalone;
use crate::model::assignment::PeerNode;
use crate::model::firewall::{Direction, RuleChange, Rules};
use crate::model::id::{NetworkId, NodeId, TaskId};
use crate::model::local_network::LocalNetworks;
use crate::model::standalone::{ContainerRequest, Restarts, RunCommand, RunReply};
use crate::model::task::{Task, TaskStatus};
use crate::model::volume::Protections;
use crate::report::chain;
use crate::requests::Nodes;
use crate::requests::logs::LogRequest;
use crate::runtime::{Runtime, RuntimeEvent, State};
use crate::store::Store;

/// A request from the API to the node's main loop.
pub(crate) enum Command {
    Init(Box<Init>, oneshot::Sender<Result<NodeId, Error>>),
    Join(Join, oneshot::Sender<Result<(), Error>>),
    Leave(oneshot::Sender<Result<(), Error>>),
    Restore(Box<Restore>, oneshot::Sender<Result<NodeId, Error>>),
    Unlock(String, oneshot::Sender<Result<(), Error>>),
}

/// The API's handle to the node.
pub(crate) struct ApiBackend {
    pub(crate) context: Arc<NodeContext>,
    pub(crate) commands: mpsc::Sender<Command>,
    pub(crate) own_logs: OwnLogs,
    pub(crate) local: watch::Receiver<LocalNode>,
    pub(crate) node_streams: watch::Receiver<Option<NodeStreams>>,
    pub(crate) registries: Registries,
}

/// Shown while a leave waits for a quorum.
const RESIGNING: &str = "this manager leaves the swarm as soon as the others have taken its vote back; `docker swarm leave --force` \
    does not wait for that";
/// The label on every container of a service.
const SERVICE_LABEL: &str = "com.docker.swarm.service.id";
/// Time for the managers to learn that the node is draining.
const DRAIN_PROPAGATION_DELAY: Duration = Duration::from_secs(1);
/// Poll interval while waiting for a drain.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Time for the client that has changed the unlock key to fetch it.
const KEY_FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum wait for the data path to apply firewall rules.
const FIREWALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of a command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

impl ApiBackend {
    fn node_streams(&self) -> Result<NodeStreams, Error> {
        self.node_streams.borrow().clone().ok_or_else(|| Error::internal("this node is not a manager"))
    }

    fn send_command<T: Send + 'static>(
        &self,
        command: impl FnOnce(oneshot::Sender<Result<T, Error>>) -> Command,
    ) -> ApiFuture<'_, T> {
        let (answer, answered) = oneshot::channel();
        let command = command(answer);
        Box::pin(async move {
            let stopping = || Error::internal("this node is shutting down");
            self.commands.send(command).await.map_err(|_| stopping())?;
            let answer = tokio::time::timeout(COMMAND_TIMEOUT, answered).await;
            answer
                .map_err(|_| Error::internal(format!("timed out after {COMMAND_TIMEOUT:?}")))?
                .map_err(|_| stopping())?
        })
    }
}

impl api::LocalState for ApiBackend {
    fn now(&self) -> Timestamp {
        self.context.clock.now()
    }

    fn random(&self) -> u128 {
        rand::random()
    }

    fn local(&self) -> LocalNode {
        self.local.borrow().clone()
    }

    fn stores(&self) -> watch::Receiver<Option<Store>> {
        self.context.stores.subscribe()
    }

    fn has_vote(&self, node: NodeId) -> bool {
        self.node_streams.borrow().as_ref().is_some_and(|node_streams| node_streams.vote(node).is_some())
    }
}

impl api::Membership for ApiBackend {
    fn init(&self, init: Init) -> ApiFuture<'_, NodeId> {
        self.send_command(|answer| Command::Init(Box::new(init), answer))
    }

    fn join(&self, join: Join) -> ApiFuture<'_, ()> {
        self.send_command(|answer| Command::Join(join, answer))
    }

    fn leave(&self) -> ApiFuture<'_, ()> {
        self.send_command(Command::Leave)
    }

    fn restore(&self, restore: Restore) -> ApiFuture<'_, NodeId> {
        self.send_command(|answer| Command::Restore(Box::new(restore), answer))
    }

    fn check_demotion(&self, node: NodeId) -> ApiFuture<'_, ()> {
        Box::pin(async move {
            let checked = self.node_streams()?.check_demotion(node).await;
            checked.map_err(|rpc_error| Error::precondition(rpc_error.to_string()))?;
            self.hand_over_images(node).await
        })
    }

    fn unlock(&self, key: String) -> ApiFuture<'_, ()> {
        self.send_command(|answer| Command::Unlock(key, answer))
    }

    fn unlock_key_changes(&self) {
        self.context.seal_after.send_replace(tokio::time::Instant::now() + KEY_FETCH_TIMEOUT);
    }

    fn unlock_key_shown(&self) {
        self.context.seal_after.send_replace(tokio::time::Instant::now());
    }

    fn drain(&self, request: Option<api::DrainRequest>) -> ApiFuture<'_, Vec<String>> {
        Box::pin(async move {
            let was_draining = self.context.draining.send_replace(request.is_some());
            let forced = request.as_ref().filter(|it| it.is_forced);
            self.context
                .snapshot
                .signal_by
                .send_replace(forced.map(|it| tokio::time::Instant::now() + it.timeout * 3 / 4));
            let Some(api::DrainRequest { timeout, is_forced }) = request else {
                self.context.leaving.send_replace(false);
                return self.check_active().map(|()| Vec::new());
            };
            tracing::info!("draining this node until the daemon restarts");
            let end = tokio::time::Instant::now() + timeout;
            let delay = if was_draining { Duration::ZERO } else { self.context.drain_delay };
            // Half of the time stays for the tasks.
            let _late = tokio::time::timeout(timeout / 2, self.until_clients_left(delay)).await;
            if let Some(address) = self.held_address().filter(|_| !is_forced && !*self.context.leaving.borrow()) {
                self.context.draining.send_replace(false);
                let advice = "see `meshctl address ls`, or use --force";
                return Err(Error::precondition(format!(
                    "no other node has taken over {address}, so the tasks stay: {advice}"
                )));
            }
            // The drain may have been undone meanwhile.
            self.context.leaving.send_replace(*self.context.draining.borrow());
            // The managers may assign more tasks until they know.
            tokio::time::sleep(DRAIN_PROPAGATION_DELAY.min(timeout)).await;
            loop {
                let here = self.context.runtime.list().await.map_err(|error| Error::internal(chain(&error)))?;
                // Standalone containers do not move.
                let of_services = here.into_iter().filter(|container| container.labels.contains_key(SERVICE_LABEL));
                let running = of_services.filter(|container| matches!(container.state, State::Running { .. }));
                let running: Vec<_> = running.map(|container| container.name).collect();
                if !*self.context.draining.borrow() {
                    return Err(Error::precondition("the drain was undone"));
                }
                if running.is_empty() || tokio::time::Instant::now() >= end {
                    return Ok(running);
                }
                tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
            }
        })
    }
}

impl api::Containers for ApiBackend {
    fn runtime(&self) -> RuntimeFacts {
        runtime::facts(self.context.runtime.as_ref(), &self.context.paths.root)
    }

    fn image(&self, reference: String, credentials: Credentials) -> ApiFuture<'_, types::Distribution> {
        Box::pin(async move {
            let asked = self.context.runtime.describe(&reference, &credentials);
            self.registries.describe(&reference, asked).await.map(distribution)
        })
    }

    fn containers(&self) -> Arc<Runtime> {
        Arc::clone(&self.context.runtime)
    }

    fn runtime_events(&self) -> broadcast::Receiver<RuntimeEvent> {
        self.context.runtime.subscribe()
    }

    fn engine(&self) -> Option<PathBuf> {
        self.context.engine.clone()
    }

    fn docker_socket(&self) -> PathBuf {
        self.context.docker_socket.clone()
    }
}

impl api::LocalTasks for ApiBackend {
    fn local_task(&self, task: TaskId) -> Option<Task> {
        self.context.snapshot.local_task(task)
    }

    fn network_name(&self, network: NetworkId) -> Option<String> {
        self.context.snapshot.network_name(network)
    }

    fn local_networks(&self) -> LocalNetworks {
        self.context.snapshot.local_networks()
    }

    fn names(&self) -> types::Names {
        names::of(&self.context.snapshot.assignments(), self.local().node_id)
    }

    fn network_peers(&self, network: NetworkId) -> Vec<PeerNode> {
        self.context.snapshot.network_peers(network)
    }

    fn standalone(&self, container_request: ContainerRequest) -> ApiFuture<'_, TaskStatus> {
        Box::pin(async move {
            let (store, remotes) = (self.context.stores.borrow().clone(), self.context.remotes.borrow().clone());
            let done = match (store, self.local().node_id, remotes) {
                (Some(store), Some(node), _) => standalone::execute(&store, node, container_request, self.now()).await,
                (None, _, Some(remotes)) => remotes.standalone(&container_request).await,
                _ => {
                    let local = self.local();
                    let is_broken = local.node_state == LocalNodeState::Error;
                    return Err(if is_broken { local.rpc_error() } else { Error::NotInSwarm });
                }
            };
            done.map_err(|rpc_error| {
                let (status, message) = match rpc_error.code {
                    Code::NotFound => (StatusCode::NOT_FOUND, rpc_error.text),
                    Code::PermissionDenied => (StatusCode::FORBIDDEN, rpc_error.to_string()),
                    Code::Unavailable => (StatusCode::SERVICE_UNAVAILABLE, rpc_error.to_string()),
                    Code::AlreadyExists => (StatusCode::INTERNAL_SERVER_ERROR, rpc_error.text),
                    _ => return Error::internal(rpc_error.to_string()),
                };
                Error::Refused { status, message }
            })
        })
    }

    fn protections<'a>(&'a self, volumes: &'a [String]) -> ApiFuture<'a, Protections> {
        Box::pin(async move {
            let remotes = self
                .context
                .remotes
                .borrow()
                .clone()
                .ok_or_else(|| Error::unavailable("this node knows no manager"))?;
            remotes.protections(volumes).await.map_err(|rpc_error| Error::unavailable(rpc_error.to_string()))
        })
    }

    fn command(&self, task: TaskId, command: RunCommand) -> BoxFuture<'_, Option<RunReply>> {
        Box::pin(async move {
            let has_agent = matches!(self.local().node_state, LocalNodeState::Worker | LocalNodeState::Manager);
            // An agent that starts meanwhile either loads the record or gets the command.
            if command == RunCommand::CancelRestarts && !has_agent {
                crate::agent::record_stop(&self.context.paths.restarts(), task).await;
            }
            self.context.snapshot.command(task, command).await
        })
    }

    fn changed(&self) -> BoxFuture<'static, ()> {
        let (agent, mut local) = (self.context.snapshot.changed(), self.local.clone());
        local.mark_unchanged();
        Box::pin(async move {
            tokio::select! {
                () = agent => {}
                // Whether an agent runs at all.
                Ok(()) = local.changed() => {}
            }
        })
    }

    fn restarts(&self, task: TaskId) -> Restarts {
        self.context.snapshot.restarts(task)
    }
}

impl api::Peers for ApiBackend {
    fn logs(&self, node: NodeId, task: TaskId, options: LogOptions) -> ApiFuture<'_, BoxStream<'static, LogLine>> {
        Box::pin(async move {
            let (nodes, request) = (self.nodes(), LogRequest { task, options });
            let lines = if nodes.own == Some(node) {
                self.own_logs.read(&self.context.runtime, request).await
            } else {
                nodes.logs(node, request).await
            };
            lines.map_err(|rpc_error| Error::unavailable(rpc_error.text))
        })
    }

    fn reach(&self, node: NodeId) -> ApiFuture<'_, Box<dyn Connection>> {
        Box::pin(
            async move { self.nodes().connect(node).await.map_err(|rpc_error| Error::unavailable(rpc_error.text)) },
        )
    }

    fn nodes(&self) -> Nodes {
        let relay = self.node_streams.borrow().clone().map(|streams| Arc::new(streams) as _);
        Nodes { relay, own: self.local.borrow().node_id, answers: Arc::clone(&self.context) as _ }
    }
}

impl api::Firewall for ApiBackend {
    fn firewall(&self, direction: Direction) -> [Rules; 2] {
        self.context.firewall.rules(direction)
    }

    fn change_firewall(&self, change: RuleChange) -> ApiFuture<'_, ()> {
        Box::pin(async move {
            self.context.firewall.change(&change).await.map_err(|error| Error::bad(chain(&error)))?;
            let enforced = tokio::time::timeout(
                FIREWALL_TIMEOUT,
                self.context.snapshot.until_enforced(&self.context.firewall.merged),
            );
            enforced
                .await
                .map_err(|_| Error::unavailable("the rules are stored, but not applied yet: see `meshctl doctor`"))
        })
    }
}

impl api::Diagnostics for ApiBackend {
    fn doctor(&self) -> ApiFuture<'_, Vec<Finding>> {
        Box::pin(async move {
            let doctor = self.context.doctor.borrow().clone();
            let (store, node_streams) = (self.context.stores.borrow().clone(), self.node_streams.borrow().clone());
            let mut findings = match (doctor, store, node_streams) {
                (None, _, _) => {
                    let mut findings = doctor::check_local(
                        self.context.datapath.pins.clone(),
                        self.context.oci_runtime.clone(),
                        self.context.paths.swarm(),
                    )
                    .await;
                    findings.extend(doctor::parts(&self.context.supervisor, &self.context.snapshot));
                    findings
                }
                (Some(doctor), Some(store), Some(node_streams)) => match store.fresh_view().await {
                    Ok(view) => doctor.all(&view, &node_streams, &self.nodes()).await,
                    Err(error) => doctor.without_quorum(&error).await,
                },
                (Some(doctor), _, _) => doctor.check_local().await,
            };
            let local = self.local();
            if local.node_state == LocalNodeState::Error {
                let fix = if local.is_transient {
                    "the node recovers automatically once the cause is gone"
                } else {
                    "run `docker swarm leave`, which says what --force would lose, then join again; if no other manager is left, run `meshctl swarm restore`"
                };
                findings.push(Finding { node: host_name(&findings), ..Finding::broken("swarm", local.error, fix) });
            }
            if local.node_state == LocalNodeState::Locked {
                let found = "this manager is locked: its keys are encrypted by autolock";
                findings.push(Finding::broken("swarm", found, "run `docker swarm unlock` and enter the unlock key"));
            }
            Ok(findings)
        })
    }

    fn warnings(&self) -> Vec<String> {
        let problems = self.context.problems().into_iter().map(|problem| problem.message);
        let is_resigning = SwarmFiles::new(self.context.paths.swarm()).intent() == Intent::Resigning;
        let problems = problems.chain(is_resigning.then(|| RESIGNING.to_owned()));
        problems.chain(self.context.snapshot.disconnected_warning()).chain(self.context.snapshot.omitted()).collect()
    }

    fn replicas(&self) -> ApiFuture<'_, Vec<api::Replica>> {
        let (pins, snapshot) = (self.context.datapath.pins.clone(), self.context.snapshot.clone());
        Box::pin(async move {
            let read = tokio::task::spawn_blocking(move || usage::replicas(&pins, &snapshot)).await;
            read.map_err(|error| Error::internal(format!("read the answers of tasks: {error}")))
        })
    }

    fn counts(&self) -> ApiFuture<'_, Counts> {
        let (pins, snapshot, now) = (self.context.datapath.pins.clone(), self.context.snapshot.clone(), self.now());
        Box::pin(async move {
            let counted = tokio::task::spawn_blocking(move || usage::all(&pins, &snapshot, now)).await;
            let failed = |error: &dyn std::error::Error| Error::internal(format!("read data path counters: {error}"));
            counted.map_err(|error| failed(&error))?.map_err(|error| failed(&error))
        })
    }
}

/// The host name recorded in local findings.
fn host_name(findings: &[Finding]) -> String {
    findings.first().map(|finding| finding.node.clone()).unwrap_or_default()
}

fn distribution(described: Described) -> types::Distribution {
    let platform = |(os, architecture): (String, String)| types::ImagePlatform {
        architecture,
        os,
        ..types::ImagePlatform::default()
    };
    types::Distribution {
        descriptor: types::ImageDescriptor {
            media_type: described.media_type,
            digest: described.digest.to_string(),
            size: i64::try_from(described.size).unwrap_or(i64::MAX),
            ..types::ImageDescriptor::default()
        },
        platforms: described.platforms.into_iter().map(platform).collect(),
        ..types::Distribution::default()
    }
}
