//! `docker exec`: an exec instance is created, then started with the client's connection as its stdio.
//!
//! Instances are kept with their exit code. At the limit, the oldest instance that is not running is evicted.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use axum::Json;
use axum::body::{Body, Bytes};
use axum::extract::{Extension, Path, Request, State as AxumState};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt as _};
use hyper_util::rt::TokioIo;
use mesh_base::report::chain;
use mesh_runtime::{ContainerId, Exec, ExecSession, Output, RuntimeError, Size, Status};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{mpsc, oneshot};
use tracing::debug;

use super::detach::Keys;
use super::hijacked::copy_streams;
use super::logs::output_of;
use super::{Api, find_running, hijack};
use crate::convert::event;
use crate::http::error::Error;
use crate::http::query::Params;
use crate::http::version::Version;
use crate::http::{body, stdcopy as framing};
use crate::{ApiContext, runtime_error, types};

/// Maximum number of exec instances kept.
const MAX_EXECS: usize = 1024;

/// Default terminal size.
const SIZE: Size = Size { rows: 24, columns: 80 };

/// Exec instances by id.
#[derive(Default)]
pub(crate) struct Execs(Mutex<BTreeMap<String, ExecInstance>>);

/// One exec.
struct ExecInstance {
    /// Creation order.
    number: u64,
    container: Status,
    wanted: Exec,
    /// Detach keys, if the exec has a TTY and stdin.
    keys: Option<Keys>,
    phase: Phase,
}

enum Phase {
    Created,
    Running(Option<mpsc::Sender<Size>>),
    Ended(i32),
}

impl Execs {
    fn all(&self) -> MutexGuard<'_, BTreeMap<String, ExecInstance>> {
        self.0.lock()
    }

    /// Ids of a container's exec instances.
    pub(super) fn of(&self, container: &ContainerId) -> Vec<String> {
        let all = self.all();
        all.iter().filter(|(_, instance)| instance.container.id == *container).map(|(id, _)| id.clone()).collect()
    }

    fn add(&self, id: String, container: Status, wanted: Exec, keys: Option<Keys>) -> Result<(), Error> {
        let mut all = self.all();
        if all.len() >= MAX_EXECS {
            let idle = all.iter().filter(|(_, instance)| !matches!(instance.phase, Phase::Running(_)));
            let oldest = idle.min_by_key(|(_, instance)| instance.number).map(|(id, _)| id.clone());
            let oldest = oldest
                .ok_or_else(|| Error::unavailable(format!("too many running execs: the limit is {MAX_EXECS}")))?;
            all.remove(&oldest);
        }
        let number = all.values().map(|instance| instance.number + 1).max().unwrap_or(0);
        all.insert(id, ExecInstance { number, container, wanted, keys, phase: Phase::Created });
        Ok(())
    }

    /// Marks an instance as running, so that it starts only once.
    fn begin(&self, id: &str) -> Result<(Status, Exec, Option<Keys>), Error> {
        let mut all = self.all();
        let instance = all.get_mut(id).ok_or_else(|| not_found(id))?;
        if !matches!(instance.phase, Phase::Created) {
            let message = format!("exec {id} has already been started");
            return Err(Error::Refused { status: StatusCode::CONFLICT, message });
        }
        instance.phase = Phase::Running(None);
        Ok((instance.container.clone(), instance.wanted.clone(), instance.keys.clone()))
    }

    fn set(&self, id: &str, phase: Phase) {
        if let Some(instance) = self.all().get_mut(id) {
            instance.phase = phase;
        }
    }

    /// Records the exit code and returns the instance's container.
    fn end(&self, id: &str, code: i32) -> Option<Status> {
        let mut all = self.all();
        let instance = all.get_mut(id)?;
        instance.phase = Phase::Ended(code);
        Some(instance.container.clone())
    }
}

fn not_found(id: &str) -> Error {
    Error::Refused { status: StatusCode::NOT_FOUND, message: format!("No such exec instance: {id}") }
}

pub(crate) async fn create(
    AxumState(api): Api,
    Path(name): Path<String>,
    request: Body,
) -> Result<(StatusCode, Json<types::ExecCreated>), Error> {
    let wanted: types::ExecCreateRequest = body::parse(&body::read(request).await?)?;
    if wanted.cmd.is_empty() {
        return Err(Error::bad("No exec command specified"));
    }
    if wanted.privileged {
        return Err(crate::http::unsupported::needs_engine("run an exec with --privileged"));
    }
    let container = find_running(&api, &name).await?;
    let keys = Keys::parse(Some(&wanted.detach_keys))?;
    let keys = (wanted.tty && wanted.attach_stdin).then_some(keys);
    let size = wanted.console_size.map(|[rows, columns]| Size { rows, columns }).filter(|size| size.rows > 0);
    let exec = Exec {
        command: wanted.cmd,
        env: wanted.env.unwrap_or_default(),
        user: wanted.user,
        dir: wanted.working_dir,
        tty: wanted.tty.then(|| size.unwrap_or(SIZE)),
        stdin: wanted.attach_stdin,
    };
    let id = format!("{:032x}{:032x}", api.node.random(), api.node.random());
    let event = format!("exec_create: {} ", exec.command.join(" "));
    api.execs.add(id.clone(), container.clone(), exec, keys)?;
    publish_event(&api, &container, &event, &[("execID", id.clone())]);
    Ok((StatusCode::CREATED, Json(types::ExecCreated { id, ..types::ExecCreated::default() })))
}

/// Starts an exec instance. An upgraded connection becomes its stdio; otherwise its output is the response body.
pub(crate) async fn start(
    AxumState(api): Api,
    Path(id): Path<String>,
    Extension(version): Extension<Version>,
    params: Params,
    mut request: Request,
) -> Result<Response, Error> {
    let upgrade = if request.headers().contains_key(header::UPGRADE) {
        let permit = api.attach()?;
        Some((hyper::upgrade::on(&mut request), permit))
    } else {
        None
    };
    let how: types::ExecStartRequest = body::parse(&body::read(request.into_body()).await?)?;
    let (container, mut wanted, keys) = api.execs.begin(&id)?;
    // The client decodes the output as its start request says, whether or not the process has a terminal.
    let tty = how.tty;
    if let (Some(size), Some([rows @ 1..=u16::MAX, columns])) = (&mut wanted.tty, how.console_size) {
        *size = Size { rows, columns };
    }
    publish_event(&api, &container, &format!("exec_start: {} ", wanted.command.join(" ")), &[("execID", id.clone())]);
    let session = match api.runtime().exec(&container.id, wanted).await {
        Ok(session) => session,
        // The docker CLI drops the body of a refused upgrade.
        Err(error) if upgrade.is_some() && !how.detach => not_started(&error),
        Err(error) => {
            api.execs.set(&id, Phase::Ended(NOT_STARTED));
            return Err(runtime_error(&error));
        }
    };
    let ExecSession { input, output, resize, exit } = session;
    api.execs.set(&id, Phase::Running(Some(resize)));
    let chunks = output_stream(Arc::clone(&api), id, output, exit);
    if upgrade.is_none() && !how.detach {
        return Ok(framing::answer(chunks, version, tty));
    }
    let mut output = framing::marked(framing::framed(chunks, tty), &params, tty);
    api.tasks.spawn(async move {
        if let Some((upgrade, _permit)) = upgrade.filter(|_| !how.detach) {
            match upgrade.await {
                Ok(client) => copy_streams(TokioIo::new(client), input, &mut output, keys).await,
                Err(error) => debug!(error = chain(&error), "exec: failed to upgrade the connection"),
            }
        }
        // The process keeps running after the client disconnects.
        while output.next().await.is_some() {}
    });
    Ok(if how.detach { StatusCode::OK.into_response() } else { hijack() })
}

/// An exec whose only output is the reason why it did not start, as in Docker.
fn not_started(error: &RuntimeError) -> ExecSession {
    let bytes = format!("{}\r\n", chain(error)).into();
    let output = stream::iter([Ok(Output { stream: mesh_runtime::Stream::Stdout, bytes })]).boxed();
    let (resize, _) = mpsc::channel(1);
    ExecSession { input: None, output, resize, exit: Box::pin(std::future::ready(Ok(NOT_STARTED))) }
}

/// Exit code of an exec that failed to start.
const NOT_STARTED: i32 = 126;

/// The output of an exec. It ends only after the exit code is recorded, because the client inspects the exec on EOF.
fn output_stream(
    api: Arc<ApiContext>,
    id: String,
    output: BoxStream<'static, io::Result<Output>>,
    exit: BoxFuture<'static, Result<i32, RuntimeError>>,
) -> impl Stream<Item = io::Result<(crate::Output, Bytes)>> + Send + 'static {
    let (ended, over) = oneshot::channel::<()>();
    let tasks = api.tasks.clone();
    // A separate task, so that a slow client does not delay the exit code.
    tasks.spawn(async move {
        end(&api, &id, exit.await);
        drop(ended);
    });
    let chunks = output.map(|chunk| chunk.map(|chunk| (output_of(chunk.stream), chunk.bytes)));
    chunks.chain(stream::once(over).filter_map(|_| async { None }))
}

fn end(api: &ApiContext, id: &str, exit: Result<i32, RuntimeError>) {
    let code = exit.unwrap_or_else(|error| {
        debug!(error = chain(&error), "exec: failed to start the process");
        NOT_STARTED
    });
    if let Some(container) = api.execs.end(id, code) {
        publish_event(api, &container, "exec_die", &[("execID", id.to_owned()), ("exitCode", code.to_string())]);
    }
}

/// For `docker events`.
fn publish_event(api: &ApiContext, container: &Status, action: &str, more: &[(&str, String)]) {
    api.events.add(event::container(container, action, more, api.node.now()));
}

/// Parses the terminal size from the query.
pub(super) fn size(params: &Params) -> Result<Size, Error> {
    let number = |name: &str| {
        let number = params.get(name).and_then(|text| text.parse::<u16>().ok());
        number.ok_or_else(|| Error::bad(format!("invalid terminal size: parameter {name} must be a number")))
    };
    Ok(Size { rows: number("h")?, columns: number("w")? })
}

pub(crate) async fn resize(AxumState(api): Api, Path(id): Path<String>, params: Params) -> Result<StatusCode, Error> {
    let size = size(&params)?;
    let sender = match api.execs.all().get(&id).ok_or_else(|| not_found(&id))?.phase {
        Phase::Running(Some(ref sender)) => sender.clone(),
        Phase::Created | Phase::Running(None) | Phase::Ended(_) => {
            return Err(Error::Refused { status: StatusCode::CONFLICT, message: format!("exec {id} is not running") });
        }
    };
    // If the queue is full, a newer size follows soon; if it is closed, there is no TTY.
    let _ = sender.try_send(size);
    Ok(StatusCode::OK)
}

pub(crate) async fn inspect(AxumState(api): Api, Path(id): Path<String>) -> Result<Json<types::ExecDetails>, Error> {
    let all = api.execs.all();
    let instance = all.get(&id).ok_or_else(|| not_found(&id))?;
    let mut words = instance.wanted.command.iter().cloned();
    Ok(Json(types::ExecDetails {
        id,
        running: matches!(instance.phase, Phase::Running(_)),
        exit_code: match instance.phase {
            Phase::Ended(code) => Some(code),
            Phase::Created | Phase::Running(_) => None,
        },
        process_config: types::ExecProcess {
            tty: instance.wanted.tty.is_some(),
            entrypoint: words.next().unwrap_or_default(),
            arguments: words.collect(),
            ..types::ExecProcess::default()
        },
        open_stdin: instance.wanted.stdin,
        open_stderr: true,
        open_stdout: true,
        container_id: instance.container.id.to_string(),
        ..types::ExecDetails::default()
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn those_that_ended_are_forgotten_first_and_those_that_run_never() {
        let execs = Execs::default();
        let one = Status {
            id: ContainerId("c".to_owned()),
            task: None,
            name: String::new(),
            labels: Default::default(),
            image: String::new(),
            image_id: String::new(),
            command: vec![],
            ports: vec![],
            tty: false,
            created: jiff::Timestamp::UNIX_EPOCH,
            state: mesh_runtime::State::Created,
            health: mesh_runtime::Health::None,
        };
        let add = |id: &str| execs.add(id.to_owned(), one.clone(), Exec::default(), None);
        for number in 0..MAX_EXECS {
            add(&format!("{number}")).unwrap();
            execs.begin(&format!("{number}")).unwrap();
        }
        assert_eq!(add("more").unwrap_err().status().as_u16(), 503);
        execs.set("7", Phase::Ended(0));
        add("more").unwrap();
        assert!(execs.begin("7").is_err(), "it is forgotten");
        assert_eq!(execs.begin("8").unwrap_err().status().as_u16(), 409, "it runs");
        assert!(execs.begin("more").is_ok());
        assert_eq!(execs.of(&ContainerId("c".to_owned())).len(), MAX_EXECS);
    }
}
