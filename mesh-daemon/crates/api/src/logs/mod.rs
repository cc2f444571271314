//! The logs of a stack, a service or a task, collected from the nodes that have run the tasks.

mod merge;
mod sources;
mod task_log;

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use axum::extract::{Extension, Path, State};
use axum::response::Response;
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use jiff::{SignedDuration, Timestamp};
use mesh_control::find;
use mesh_model::id::TaskId;
use mesh_model::kept_log::{LogAuthor, LogScope};
use mesh_model::meta::Annotations;
use mesh_model::node::NodeState;
use mesh_model::service::{STACK_LABEL, Service};
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_requests::logs::Output;
use mesh_store::{AnyObject, Event, Key, Tables, View, Watch, WatchEvent};

use self::merge::{Merge, Source};
use self::sources::TaskLog;
use crate::http::error::Error;
use crate::http::query::Params;
use crate::http::stdcopy as framing;
use crate::http::time::instant;
use crate::http::version::Version;
use crate::{ApiContext, LogLine, LogOptions};

type Api = State<Arc<ApiContext>>;

/// Maximum number of tasks that one request reads at a time; each needs a stream.
const MAX_TASKS: usize = 1000;
/// The parameter by which meshctl also asks for the logs of removed tasks. The docker CLI would fail to look those up.
const KEPT: &str = "mesh-kept";
/// The end of a kept log is the time of its file, which is coarser than that of its last line.
const FILE_TIME_ERROR: SignedDuration = SignedDuration::from_secs(1);

pub(super) async fn of_service(
    State(api): Api,
    Path(name): Path<String>,
    Extension(version): Extension<Version>,
    params: Params,
) -> Result<Response, Error> {
    let request = LogRequest::of(&params, api.node.now())?;
    let view = api.view().await?;
    let (lines, tty) = match find::<Service>(&view, &name) {
        Ok(service) => (request.of_scope(api, LogScope::Service(service.id)).await?, service.spec.task.container.tty),
        Err(mesh_control::Error::NotFound { .. }) if request.has_kept => {
            (request.of_scope(api, LogScope::RemovedService(name.clone())).await?, false)
        }
        Err(error) => return Err(error.into()),
    };
    Ok(request.answer(lines.ok_or_else(|| Error::not_found("service", name))?, version, tty))
}

/// `/mesh/stacks/NAME/logs`. Its lines have frames, also those of a service with a terminal.
pub(super) async fn of_stack(
    State(api): Api,
    Path(name): Path<String>,
    Extension(version): Extension<Version>,
    params: Params,
) -> Result<Response, Error> {
    let request = LogRequest { has_kept: true, ..LogRequest::of(&params, api.node.now())? };
    api.view().await?;
    let lines = request.of_scope(api, LogScope::Stack(name.clone())).await?;
    Ok(request.answer(lines.ok_or_else(|| Error::not_found("stack", name))?, version, false))
}

pub(super) async fn of_task(
    State(api): Api,
    Path(name): Path<String>,
    Extension(version): Extension<Version>,
    params: Params,
) -> Result<Response, Error> {
    let request = LogRequest::of(&params, api.node.now())?;
    let view = api.view().await?;
    let task = find::<Task>(&view, &name)?;
    let lines = request.lines(&api, &TaskLog::of_task(&task)).filter_map(std::future::ready).boxed();
    Ok(request.answer(lines, version, task.spec.container.tty))
}

fn services<'a>(view: &'a Tables, scope: &'a LogScope) -> impl Iterator<Item = &'a Arc<Service>> {
    view.services().iter().filter(|service| {
        let Annotations { name, labels, .. } = &service.spec.annotations;
        scope.includes(service.id, name, labels.get(STACK_LABEL).map_or("", String::as_str))
    })
}

/// Names the nodes that cannot be asked for their kept logs.
fn absent_nodes(view: &Tables, at: Timestamp) -> Option<LogLine> {
    let mut absent = view.nodes().iter().filter(|node| node.status.state != NodeState::Ready);
    let name = absent.next()?.name_or_id();
    let who = match absent.count() {
        0 => format!("node {name} does"),
        more => format!("node {name} and {more} more do"),
    };
    let text = format!("lines of removed tasks may be missing: {who} not answer\n");
    Some(LogLine { at, output: Output::Notice, bytes: text.into() })
}

/// The tasks that have come far enough to have a container.
fn stored_logs(view: &Tables, scope: &LogScope) -> Vec<TaskLog> {
    let tasks = services(view, scope).flat_map(|service| view.tasks().by_key(Key::Service(service.id)));
    let started = tasks.filter(|task| task.node_id.is_some() && task.status.state >= TaskState::Starting);
    started.map(|task| TaskLog::of_task(task)).collect()
}

/// Which logs to return, and how to prefix each line.
#[derive(Clone)]
struct LogRequest {
    options: LogOptions,
    details: bool,
    timestamps: bool,
    /// Whether the client takes the logs of tasks that the store has forgotten, and notices.
    has_kept: bool,
}

impl LogRequest {
    fn of(params: &Params, now: Timestamp) -> Result<Self, Error> {
        let (details, timestamps) = (params.flag("details"), params.flag("timestamps"));
        Ok(Self { options: options(params, now)?, details, timestamps, has_kept: params.flag(KEPT) })
    }

    /// The lines of all tasks in order of time. None if the scope has neither a service nor a kept log.
    async fn of_scope(&self, api: Arc<ApiContext>, scope: LogScope) -> Result<Option<Lines>, Error> {
        let (view, watch) = api.store()?.watch();
        let (mut logs, exists) = (stored_logs(&view, &scope), services(&view, &scope).next().is_some());
        let mut known = BTreeSet::from_iter(logs.iter().map(|log| log.task));
        // The user knows that those of a removed node are gone.
        logs.retain(|log| !self.has_kept || log.node.is_some_and(|node| view.nodes().get(node).is_some()));
        let mut streams = Merge::default();
        // `tail` counts for each task, and would bring the ends of hundreds.
        if self.has_kept && (self.options.tail.is_none() || !exists) {
            let kept = api.nodes().all_kept_logs(&view, &scope).await;
            if kept.is_empty() && !exists {
                return Ok(None);
            }
            streams.add(stream::iter(absent_nodes(&view, api.node.now()).map(Some)).boxed());
            let LogOptions { since, until, .. } = self.options;
            let kept = kept.into_iter().filter(|(_, log)| {
                since.is_none_or(|since| since.duration_since(log.ended_at) < FILE_TIME_ERROR)
                    && until.is_none_or(|until| log.begun_at <= until)
            });
            logs.extend(
                kept.filter(|(_, log)| known.insert(log.author.task)).map(|(node, log)| TaskLog::of_kept(node, log)),
            );
        }
        // The last lanes have the newest tasks.
        for lane in sources::lanes(logs).into_iter().rev().take(MAX_TASKS) {
            let (request, api) = (self.clone(), Arc::clone(&api));
            streams.add(stream::iter(lane).flat_map(move |log| request.lines(&api, &log)).boxed());
        }
        if !self.options.follow {
            return Ok(Some(stream::unfold(streams, async |mut all| all.next().await.map(|line| (line, all))).boxed()));
        }
        // `tail` does not apply to tasks that start later.
        let request = Self { options: LogOptions { tail: None, ..self.options.clone() }, ..self.clone() };
        let follower = Follower { api, request, scope, known, streams, watch, is_removed: !exists };
        Ok(Some(stream::unfold(follower, Follower::next).boxed()))
    }

    /// The output of a task, each line with its prefix.
    fn lines(&self, api: &Arc<ApiContext>, log: &TaskLog) -> Source {
        let (context, timestamps) = (if self.details { self.context(log) } else { String::new() }, self.timestamps);
        let (takes_notices, slot) = (self.has_kept, log.slot.clone());
        let prefixed = move |line: LogLine| match line.output {
            Output::Notice if takes_notices => with_prefix(line, &format!("lines of {slot} are missing: "), false),
            // The docker CLI would end at a notice.
            Output::Notice => with_prefix(LogLine { output: Output::Stderr, ..line }, &context, timestamps),
            Output::Stdout | Output::Stderr => with_prefix(line, &context, timestamps),
        };
        task_log::read(api, log, &self.options).map(move |item| item.map(&prefixed)).boxed()
    }

    /// The log details by which the CLI attributes a line to its task and node.
    fn context(&self, log: &TaskLog) -> String {
        let id = |id: Option<String>| id.unwrap_or_default();
        let slot = if self.has_kept { format!(",mesh.slot={}", log.slot) } else { String::new() };
        format!(
            "com.docker.swarm.node.id={},com.docker.swarm.service.id={},com.docker.swarm.task.id={}{slot} ",
            id(log.node.map(|id| id.to_string())),
            id(log.service.map(|id| id.to_string())),
            log.task
        )
    }

    fn answer(&self, lines: Lines, version: Version, raw: bool) -> Response {
        let lines = lines.map(|line| Ok::<_, io::Error>((line.output, line.bytes)));
        if self.details && !raw { framing::answer_lines(lines, version) } else { framing::answer(lines, version, raw) }
    }
}

/// Follows the logs of the current and future tasks of a scope, until its services are removed.
struct Follower {
    api: Arc<ApiContext>,
    request: LogRequest,
    scope: LogScope,
    known: BTreeSet<TaskId>,
    streams: Merge,
    watch: Watch,
    is_removed: bool,
}

impl Follower {
    async fn next(mut self) -> Option<(LogLine, Self)> {
        while !(self.is_removed && self.streams.sources() == 0) {
            let watch_event = tokio::select! {
                line = self.streams.next(), if self.streams.sources() > 0 => match line {
                    Some(line) => return Some((line, self)),
                    None => continue,
                },
                watch_event = self.watch.next() => watch_event?,
            };
            match watch_event {
                WatchEvent::Transaction(done) if done.events.iter().any(|event| self.concerns(event)) => {
                    self.refresh(&done.view)
                }
                WatchEvent::Transaction(_) => {}
                WatchEvent::Resync => self.refresh(&self.api.store().ok()?.view()),
            }
        }
        None
    }

    fn concerns(&self, event: &Event) -> bool {
        match event.object() {
            AnyObject::Task(task) => LogAuthor::of(task).is_some_and(|author| author.is_in(&self.scope)),
            AnyObject::Service(_) => true,
            _ => false,
        }
    }

    fn refresh(&mut self, view: &View) {
        self.is_removed = services(view, &self.scope).next().is_none();
        for log in stored_logs(view, &self.scope) {
            if self.streams.sources() < MAX_TASKS && self.known.insert(log.task) {
                self.streams.add(self.request.lines(&self.api, &log));
            }
        }
    }
}

/// Parses the log options from the query.
pub(super) fn options(params: &Params, now: Timestamp) -> Result<LogOptions, Error> {
    let (stdout, stderr) = (params.flag("stdout"), params.flag("stderr"));
    if !stdout && !stderr {
        return Err(Error::bad("Bad parameters: you must choose at least one stream"));
    }
    let tail = match params.get("tail") {
        None | Some("all") => None,
        // Like dockerd, treat an invalid number as "all".
        Some(count) => count.parse().ok(),
    };
    let time = |name: &str| params.get(name).map(|text| instant(text, now)).transpose();
    Ok(LogOptions {
        stdout,
        stderr,
        follow: params.flag("follow"),
        since: time("since")?.filter(|since| *since != Timestamp::UNIX_EPOCH),
        until: time("until")?.filter(|until| *until != Timestamp::UNIX_EPOCH),
        tail,
    })
}

type Lines = BoxStream<'static, LogLine>;

/// Prefixes a line with its timestamp and details.
fn with_prefix(line: LogLine, context: &str, timestamps: bool) -> LogLine {
    if context.is_empty() && !timestamps {
        return line;
    }
    let time = if timestamps { format!("{} ", nine_digits(line.at)) } else { String::new() };
    LogLine { bytes: [time.as_bytes(), context.as_bytes(), &line.bytes].concat().into(), ..line }
}

/// Times of log lines always have nine digits after the point.
pub(super) fn nine_digits(at: Timestamp) -> String {
    format!("{at:.9}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_of_lines_have_nine_digits() {
        assert_eq!(nine_digits("2026-11-24T04:07:05.1Z".parse().unwrap()), "2026-11-24T04:07:05.100000000Z");
    }

    /// An empty keepalive frame would make `docker service logs -f` fail.
    #[tokio::test(start_paused = true)]
    async fn logs_with_details_have_no_keepalives() {
        for (details, is_silent) in [("1", true), ("0", false)] {
            let words = [("stdout", "1"), ("details", details)].map(|(name, is)| (name.to_owned(), is.to_owned()));
            let request = LogRequest::of(&Params(words.into()), Timestamp::UNIX_EPOCH).unwrap();
            let answer = request.answer(stream::pending().boxed(), crate::http::version::MAX, false);
            let mut sent = answer.into_body().into_data_stream();
            let next = tokio::time::timeout(std::time::Duration::from_secs(60), sent.next()).await;
            assert_eq!(next.is_err(), is_silent, "details={details}");
        }
    }
}
