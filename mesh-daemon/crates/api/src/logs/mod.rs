//! `/services/{id}/logs` and `/tasks/{id}/logs`: task logs, collected from the nodes that run the tasks.

mod merge;
mod task_log;

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use axum::extract::{Extension, Path, State};
use axum::response::Response;
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use jiff::Timestamp;
use mesh_control::find;
use mesh_model::id::{ServiceId, TaskId};
use mesh_model::service::Service;
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_store::{AnyObject, Event, Key, View, Watch, WatchEvent};

use self::merge::{Merge, Source};
use crate::http::error::Error;
use crate::http::query::Params;
use crate::http::stdcopy as framing;
use crate::http::time::instant;
use crate::http::version::Version;
use crate::{ApiContext, LogLine, LogOptions};

type Api = State<Arc<ApiContext>>;

/// Maximum number of tasks that one request reads at a time; each needs a stream.
const MAX_TASKS: usize = 1000;

pub(super) async fn of_service(
    State(api): Api,
    Path(name): Path<String>,
    Extension(version): Extension<Version>,
    params: Params,
) -> Result<Response, Error> {
    let request = LogRequest::of(&params, api.node.now())?;
    let view = api.view().await?;
    let service = find::<Service>(&view, &name)?;
    let (view, watch) = api.store()?.watch();
    let mut tasks: Vec<_> = view.tasks().by_key(Key::Service(service.id)).cloned().collect();
    tasks.retain(|task| may_have_logs(task));
    if tasks.len() > MAX_TASKS {
        tasks.sort_by_key(|task| std::cmp::Reverse(task.meta.created_at));
        tasks.truncate(MAX_TASKS);
    }
    let mut streams = Merge::default();
    tasks.iter().for_each(|task| streams.add(request.lines(&api, task)));
    let lines = if request.options.follow {
        let known = tasks.iter().map(|task| task.id).collect();
        // `tail` does not apply to tasks that start later.
        let request = LogRequest { options: LogOptions { tail: None, ..request.options.clone() }, ..request };
        let following =
            ServiceLogFollower { api, request, service: service.id, known, streams, watch, is_removed: false };
        stream::unfold(following, ServiceLogFollower::next).boxed()
    } else {
        stream::unfold(streams, async |mut streams| streams.next().await.map(|line| (line, streams))).boxed()
    };
    Ok(request.answer(lines, version, service.spec.task.container.tty))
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
    let lines = request.lines(&api, &task).filter_map(std::future::ready).boxed();
    Ok(request.answer(lines, version, task.spec.container.tty))
}

/// Whether the task has progressed far enough to have a container.
fn may_have_logs(task: &Task) -> bool {
    task.node_id.is_some() && task.status.state >= TaskState::Starting
}

/// Which logs to return, and how to prefix each line.
#[derive(Clone)]
struct LogRequest {
    options: LogOptions,
    details: bool,
    timestamps: bool,
}

impl LogRequest {
    fn of(params: &Params, now: Timestamp) -> Result<Self, Error> {
        let (details, timestamps) = (params.flag("details"), params.flag("timestamps"));
        Ok(Self { options: options(params, now)?, details, timestamps })
    }

    /// The output of a task, each line with its prefix.
    fn lines(&self, api: &Arc<ApiContext>, task: &Task) -> Source {
        let (context, timestamps) = (if self.details { context(task) } else { String::new() }, self.timestamps);
        let prefixed = move |item: Option<LogLine>| item.map(|line| with_prefix(line, &context, timestamps));
        task_log::read(api, task, &self.options).map(prefixed).boxed()
    }

    fn answer(&self, lines: Lines, version: Version, raw: bool) -> Response {
        let lines = lines.map(|line| Ok::<_, io::Error>((line.output, line.bytes)));
        if self.details && !raw { framing::answer_lines(lines, version) } else { framing::answer(lines, version, raw) }
    }
}

/// Follows the logs of a service's current and future tasks.
struct ServiceLogFollower {
    api: Arc<ApiContext>,
    request: LogRequest,
    service: ServiceId,
    known: BTreeSet<TaskId>,
    streams: Merge,
    watch: Watch,
    is_removed: bool,
}

impl ServiceLogFollower {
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
            AnyObject::Task(task) => task.service_id == Some(self.service),
            AnyObject::Service(service) => service.id == self.service,
            _ => false,
        }
    }

    fn refresh(&mut self, view: &View) {
        self.is_removed = view.services().get(self.service).is_none();
        for task in view.tasks().by_key(Key::Service(self.service)).filter(|task| may_have_logs(task)) {
            if self.streams.sources() < MAX_TASKS && self.known.insert(task.id) {
                self.streams.add(self.request.lines(&self.api, task));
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

/// The log details by which the CLI attributes a line to its task and node.
fn context(task: &Task) -> String {
    let id = |id: Option<String>| id.unwrap_or_default();
    format!(
        "com.docker.swarm.node.id={},com.docker.swarm.service.id={},com.docker.swarm.task.id={} ",
        id(task.node_id.map(|id| id.to_string())),
        id(task.service_id.map(|id| id.to_string())),
        task.id
    )
}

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
