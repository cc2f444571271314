//! Starts and restarts standalone containers. A new run is requested from the managers; all within a run is up to the agent.

use std::time::Duration;

use axum::extract::{Path, State as AxumState};
use axum::http::StatusCode;
use futures_util::future::join_all;
use mesh_base::report::chain;
use mesh_model::id::TaskId;
use mesh_model::standalone::{ContainerChange, ContainerRequest, Restart, Restarts, RunCommand, RunPhase, RunReply};
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_runtime::{ContainerAction, RuntimeEvent, State, Status};
use tokio::time::{Instant, sleep, timeout_at};

use super::shutdown::{grace, shutdown, stop_signal};
use super::standalone::wait_for_state;
use super::{Api, find, is_service, unsupported};
use crate::convert::event;
use crate::http::error::Error;
use crate::http::query::Params;
use crate::{ApiContext, LocalNodeState};

/// Maximum wait for the agent to adopt a container, or to receive a change from the managers.
const AGENT_TIMEOUT: Duration = Duration::from_secs(20);
/// Delay between attempts to start a container with the daemon, while no manager is reachable.
const START_BACKOFF: Duration = Duration::from_secs(1);

/// The task of a standalone container.
pub(super) fn task_of(container: &Status) -> Option<TaskId> {
    container.task.filter(|_| !is_service(container))
}

/// Finds a standalone container. `act` names what is refused for the container of a service.
pub(super) async fn find_standalone(api: &ApiContext, name: &str, act: &str) -> Result<(Status, TaskId), Error> {
    let container = find(api, name).await?;
    match task_of(&container) {
        Some(task) => Ok((container, task)),
        None => {
            Err(unsupported(&format!("{act} service containers directly: {} belongs to a service", container.name)))
        }
    }
}

/// What the container's restart policy has done.
pub(super) fn restarts(api: &ApiContext, container: &Status) -> Restarts {
    let restarts = task_of(container).map(|task| api.agent.restarts(task)).unwrap_or_default();
    Restarts { is_pending: restarts.is_pending && !matches!(container.state, State::Running { .. }), ..restarts }
}

/// Resolves at the next change in the agent or the runtime. Call it before looking at either, so that none is missed.
pub(super) fn next_change(api: &ApiContext) -> impl Future<Output = ()> + use<> {
    let (agent, mut events) = (api.agent.changed(), api.containers.runtime_events());
    async move {
        tokio::select! {
            () = agent => {}
            _ = events.recv() => {}
        }
    }
}

/// Sends the agent a command. None for the container of a service, and for one that no agent drives.
pub(super) async fn command(api: &ApiContext, container: &Status, command: RunCommand) -> Option<RunReply> {
    let (task, deadline) = (task_of(container)?, Instant::now() + AGENT_TIMEOUT);
    loop {
        let changed = next_change(api);
        let reply = api.agent.command(task, command).await;
        // An agent that has just started may not have adopted the container yet.
        let has_agent = matches!(api.node.local().node_state, LocalNodeState::Worker | LocalNodeState::Manager);
        let is_final = reply.is_some() || !has_agent || api.agent.restarts(task).is_orphaned;
        if is_final || api.runtime().inspect(&container.id).await.is_err() || Instant::now() >= deadline {
            return reply;
        }
        let _late = timeout_at(deadline, changed).await;
    }
}

/// Waits until the agent has applied a version of the task that satisfies the condition.
pub(super) async fn until_applied(
    api: &ApiContext,
    container: &Status,
    is_applied: impl Fn(&Task) -> bool,
) -> Result<RunReply, Error> {
    let deadline = Instant::now() + AGENT_TIMEOUT;
    loop {
        let changed = api.agent.changed();
        let Some(reply) = command(api, container, RunCommand::Query).await else { break };
        if is_applied(&reply.assigned.task) {
            return Ok(reply);
        }
        if Instant::now() >= deadline {
            break;
        }
        let _late = timeout_at(deadline, changed).await;
    }
    if restarts(api, container).is_orphaned {
        let advice = "save its files with `docker cp`, remove it and run it again";
        let message = format!("container {} is no longer known to the swarm: {advice}", container.name);
        return Err(Error::Refused { status: StatusCode::CONFLICT, message });
    }
    Err(Error::unavailable(format!(
        "container {} is being removed, or this node cannot reach its managers",
        container.name
    )))
}

/// The phase and the task of a container, once the agent has acted on an earlier exit.
pub(super) async fn current(api: &ApiContext, container: &Status) -> Result<RunReply, Error> {
    until_applied(api, container, |_| true).await
}

/// `POST /containers/ID/start`: responds once the process is running or has failed to start.
pub(crate) async fn start(AxumState(api): Api, Path(name): Path<String>) -> Result<StatusCode, Error> {
    let (container, _) = find_standalone(&api, &name, "start").await?;
    start_run(&api, &container).await
}

/// `POST /containers/ID/restart`.
pub(crate) async fn restart(
    AxumState(api): Api,
    Path(name): Path<String>,
    params: Params,
) -> Result<StatusCode, Error> {
    let (container, _) = find_standalone(&api, &name, "restart").await?;
    let grace = params.get("t").map(grace).transpose()?;
    let signal = stop_signal(&params)?;
    let RunReply { phase, assigned } = current(&api, &container).await?;
    if phase != RunPhase::Active {
        start_run(&api, &container).await?;
    } else if signal.is_some() {
        if assigned.task.auto_remove {
            return Err(Error::bad("cannot restart a container that has --rm with --signal: use its own stop signal"));
        }
        command(&api, &container, RunCommand::CancelRestarts).await;
        shutdown(&api, &container, signal, grace).await?;
        start_run(&api, &container).await?;
    } else if command(&api, &container, RunCommand::Restart(grace)).await.is_none_or(|it| it.phase != RunPhase::Active)
    {
        let ended = until_applied(&api, &container, |task| task.status.state.is_terminal()).await?;
        let why = Some(ended.assigned.task.status.err.as_str()).filter(|why| !why.is_empty());
        return Err(Error::internal(format!("cannot restart container {name}: {}", why.unwrap_or("it was stopped"))));
    }
    api.events.add(event::container(&container, "restart", &[], api.node.now()));
    Ok(StatusCode::NO_CONTENT)
}

async fn start_run(api: &ApiContext, container: &Status) -> Result<StatusCode, Error> {
    let mut events = api.containers.runtime_events();
    let RunReply { phase, assigned } = current(api, container).await?;
    let task = &assigned.task;
    match phase {
        RunPhase::Active => return Ok(StatusCode::NOT_MODIFIED),
        RunPhase::Waiting if task.status.err.is_empty() => {}
        RunPhase::Waiting | RunPhase::Ended => renew(api, container, task).await?,
    }
    api.agent.standalone(ContainerRequest::Start(task.id)).await?;
    // A failure before the process exists shows only in the task status.
    let over = wait_for_state(api, task.id, TaskState::Complete);
    tokio::pin!(over);
    loop {
        tokio::select! {
            // Prefer the start event: a short-lived container may have exited already.
            biased;
            event = events.recv() => match event {
                Ok(RuntimeEvent::Container(of, ContainerAction::Started)) if of.id == container.id => break,
                Ok(_) => {}
                // The start may be among the missed events.
                Err(_) => match api.runtime().inspect(&container.id).await {
                    Ok(now) if now.state == container.state || now.state == State::Created => {}
                    _ => break,
                },
            },
            status = &mut over => return Err(Error::bad(status?.err)),
        }
    }
    if task.endpoint.as_ref().is_some_and(|endpoint| !endpoint.ports.is_empty()) {
        // Clients ask for the ports next, which come with the status. The start has succeeded in any case.
        let _removed = until_applied(api, container, |task| task.status.state >= TaskState::Running).await;
    }
    Ok(StatusCode::NO_CONTENT)
}

/// Begins the next run, and waits until it has its addresses.
async fn renew(api: &ApiContext, container: &Status, task: &Task) -> Result<(), Error> {
    if task.auto_remove {
        let message = format!("container {} is being removed and cannot be started", container.name);
        return Err(Error::Refused { status: StatusCode::CONFLICT, message });
    }
    let ended = task.status.run;
    api.agent.standalone(ContainerRequest::Change(task.id, ContainerChange::Renew(ended))).await?;
    let is_allocated = |Task { status, .. }: &Task| {
        status.run != ended && (status.state >= TaskState::Assigned || !status.err.is_empty())
    };
    let renewed = until_applied(api, container, is_allocated).await?;
    let status = &renewed.assigned.task.status;
    if status.state < TaskState::Assigned { Err(Error::internal(status.err.clone())) } else { Ok(()) }
}

/// Starts the stopped containers whose policy is `always`, as dockerd does when it starts.
pub(crate) async fn start_with_daemon(api: &ApiContext) {
    let all = api.runtime().list().await.unwrap_or_default();
    let stopped =
        all.iter().filter(|container| task_of(container).is_some() && matches!(container.state, State::Exited(_)));
    join_all(stopped.map(|container| start_if_always(api, container))).await;
}

async fn start_if_always(api: &ApiContext, one: &Status) {
    // Ends when somebody else starts or removes the container.
    while api.runtime().inspect(&one.id).await.is_ok_and(|now| now.state == one.state) {
        let started = match current(api, one).await {
            Ok(reply) if reply.assigned.task.options.restart != Restart::Always => return,
            Ok(_) => start_run(api, one).await,
            Err(error) => Err(error),
        };
        match started {
            Ok(_) => return,
            Err(error) if error.status() == StatusCode::SERVICE_UNAVAILABLE => sleep(START_BACKOFF).await,
            Err(error) => {
                return tracing::warn!(container = one.name, error = chain(&error), "failed to start a container");
            }
        }
    }
}
