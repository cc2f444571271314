//! `meshctl logs`, `service logs` and `stack logs`.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{ErrorKind, Write, stderr, stdout};

use anyhow::{Result, ensure};
use regex::bytes::Regex;
use serde_json::json;

use super::super::client::{Client, escape, is_not_found};
use super::super::columns::warn;
use super::super::formatter::short;
use super::super::stdcopy::Frames;
use super::super::table::Output;
use super::super::{batch, container};
use crate::types;

/// The stream of the daemon's own words about missing lines.
const NOTICE: u8 = 3;

#[derive(Clone, clap::Args)]
pub(crate) struct Args {
    /// Name or ID of a service or task.
    service: String,
    #[command(flatten)]
    options: Options,
}

/// Which lines to show, and how.
#[derive(Clone, clap::Args)]
pub(crate) struct Options {
    /// Follow log output.
    #[arg(short, long)]
    follow: bool,
    /// Show logs since timestamp (e.g. "2013-01-02T13:23:37Z") or relative (e.g. "42m" for 42 minutes).
    #[arg(long, default_value = "", hide_default_value = true)]
    since: String,
    /// Show logs before a timestamp (e.g. "2013-01-02T13:23:37Z") or relative (e.g. "42m" for 42 minutes).
    #[arg(long, default_value = "", hide_default_value = true, conflicts_with = "follow")]
    until: String,
    /// Show only the lines that match a regular expression ("(?i)" at its start ignores case).
    #[arg(long, value_name = "PATTERN", allow_hyphen_values = true)]
    grep: Option<Regex>,
    /// Number of lines to show from the end of the logs of each task.
    #[arg(short = 'n', long, default_value = "all")]
    tail: String,
    /// Show timestamps.
    #[arg(short, long)]
    timestamps: bool,
    /// Do not neatly format logs.
    #[arg(long)]
    raw: bool,
    /// Do not map IDs to Names in output.
    #[arg(long)]
    no_resolve: bool,
    /// Do not include task IDs in output.
    #[arg(long)]
    no_task_ids: bool,
    /// Do not truncate output.
    #[arg(long)]
    no_trunc: bool,
    /// Output format (json prints one object per line).
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
}

/// Prints the logs of the service, task or container that the name matches, tried in this order.
pub(crate) fn any(client: &Client, args: &Args) -> Result<()> {
    if client.get::<types::Service>(&format!("/services/{}", escape(&args.service))).is_ok() {
        return run(client, args);
    }
    if let Some(task) = container::task(client, &args.service)? {
        return run(client, &Args { service: task.id, ..args.clone() });
    }
    match container::find(client, &args.service) {
        Ok(found) => of_container(client, &args.options, &found),
        Err(error) if is_not_found(&error) => run(client, args),
        Err(error) => Err(error),
    }
}

fn of_container(client: &Client, args: &Options, found: &types::ContainerDetails) -> Result<()> {
    let path = format!("/containers/{}/logs?{}", found.id, args.query(false));
    args.read(client, &path, found.config.tty, |output, bytes| match args.output {
        _ if !args.matches(bytes, false) => Ok(()),
        Output::Table => write(output, bytes),
        Output::Json => {
            let text = String::from_utf8_lossy(bytes);
            let (time, message) = cut(&text);
            document(output, time, found.name.trim_start_matches('/'), None, message)
        }
    })
}

/// Splits at the first space.
fn cut(text: &str) -> (&str, &str) {
    text.split_once(' ').unwrap_or((text, ""))
}

/// Prints a log line as a JSON object.
fn document(output: u8, time: &str, name: &str, node: Option<&str>, message: &str) -> Result<()> {
    let stream = if output == 2 { "stderr" } else { "stdout" };
    let text = message.trim_end_matches(['\r', '\n']);
    let line = json!({ "time": time, "name": name, "node": node, "stream": stream, "text": text });
    write(1, format!("{line}\n").as_bytes())
}

impl Options {
    fn has_times(&self) -> bool {
        self.timestamps || self.output == Output::Json
    }

    /// Whether `--grep` lets a line pass. It sees neither the time nor the details before the message.
    fn matches(&self, line: &[u8], has_details: bool) -> bool {
        let prefixes = usize::from(self.has_times()) + usize::from(has_details);
        let message = line.splitn(prefixes + 1, |byte| *byte == b' ').last().unwrap_or_default();
        let message = message.strip_suffix(b"\n").map_or(message, |rest| rest.strip_suffix(b"\r").unwrap_or(rest));
        self.grep.as_ref().is_none_or(|pattern| pattern.is_match(message))
    }

    /// Demultiplexes a log stream. TTY output has no frames: it is passed through, or split into lines for JSON and `--grep`.
    fn read(
        &self,
        client: &Client,
        path: &str,
        tty: bool,
        mut each: impl FnMut(u8, &[u8]) -> Result<()>,
    ) -> Result<()> {
        let (mut frames, mut line, mut notices) = (Frames::default(), Vec::new(), BTreeSet::new());
        let mut each = |output, bytes: &[u8]| {
            if output != NOTICE {
                return each(output, bytes);
            }
            if notices.insert(bytes.to_vec()) {
                warn(&format!("WARNING: {}", String::from_utf8_lossy(bytes).trim_end()));
            }
            Ok(())
        };
        client.stream(path, |chunk| match self.output {
            // An empty frame is a keepalive.
            _ if !tty => {
                frames.feed(chunk, |output, bytes| if bytes.is_empty() { Ok(()) } else { each(output, bytes) })
            }
            Output::Table if self.grep.is_none() => each(1, chunk),
            Output::Table | Output::Json => {
                line.extend_from_slice(chunk);
                while let Some(end) = line.iter().position(|byte| *byte == b'\n') {
                    each(1, &line.drain(..=end).collect::<Vec<_>>())?;
                }
                Ok(())
            }
        })?;
        if !line.is_empty() {
            each(1, &line)?;
        }
        ensure!(notices.is_empty(), "the log is incomplete");
        Ok(())
    }

    fn query(&self, details: bool) -> String {
        format!(
            "stdout=1&stderr=1&follow={}&since={}&until={}&tail={}&timestamps={}&details={}&mesh-kept=1",
            u8::from(self.follow),
            escape(&self.since),
            escape(&self.until),
            escape(&self.tail),
            u8::from(self.has_times()),
            u8::from(details)
        )
    }
}

pub(super) fn run(client: &Client, Args { service, options }: &Args) -> Result<()> {
    let name = escape(service);
    let (kind, tty) = match client.get::<types::Service>(&format!("/services/{name}")) {
        Ok(service) => ("services", service.spec.task_template.container_spec.is_some_and(|spec| spec.tty)),
        Err(error) if is_not_found(&error) => match client.get::<types::Task>(&format!("/tasks/{name}")) {
            Ok(task) => ("tasks", task.spec.container_spec.is_some_and(|spec| spec.tty)),
            // The nodes may still have the logs of a service that was removed.
            Err(error) if is_not_found(&error) => ("services", false),
            Err(error) => return Err(error),
        },
        Err(error) => return Err(error),
    };
    let printed = print(client, options, &format!("/{kind}/{name}"), tty);
    printed.map_err(|error| {
        if is_not_found(&error) { batch::bare(format!("no such task or service: {service}")) } else { error }
    })
}

/// Prints the logs of all services of a stack, in order of time.
pub(crate) fn of_stack(client: &Client, stack: &str, options: &Options) -> Result<()> {
    print(client, options, &format!("/mesh/stacks/{}", escape(stack)), false)
}

fn print(client: &Client, args: &Options, object: &str, tty: bool) -> Result<()> {
    let raw = (args.raw || tty) && args.output == Output::Table;
    let mut printer = Printer { client, args, raw, writers: BTreeMap::new(), nodes: BTreeMap::new() };
    args.read(client, &format!("{object}/logs?{}", args.query(!raw)), tty, |output, bytes| printer.line(output, bytes))
}

struct Printer<'a> {
    client: &'a Client,
    args: &'a Options,
    raw: bool,
    writers: BTreeMap<String, Writer>,
    /// The names of nodes by their IDs.
    nodes: BTreeMap<String, String>,
}

/// Display names of a task and its node.
#[derive(Clone)]
struct Writer {
    task: String,
    node: String,
}

impl Printer<'_> {
    /// Prints a log line, received as timestamp, details and message.
    fn line(&mut self, output: u8, bytes: &[u8]) -> Result<()> {
        if !self.args.matches(bytes, !self.raw) {
            return Ok(());
        }
        if self.raw {
            return write(output, bytes);
        }
        let text = String::from_utf8_lossy(bytes);
        let (time, rest) = if self.args.has_times() { cut(&text) } else { ("", &*text) };
        let (context, message) = cut(rest);
        let Writer { task, node } = self.writer(context);
        if self.args.output == Output::Json {
            return document(output, time, &task, Some(&node), message);
        }
        let time = if time.is_empty() { String::new() } else { format!("{time} ") };
        write(output, format!("{time}{task}@{node}    | {message}").as_bytes())
    }

    fn writer(&mut self, context: &str) -> Writer {
        if let Some(writer) = self.writers.get(context) {
            return writer.clone();
        }
        let field = |name: &str| {
            let of = |pair: &str| pair.strip_prefix(name).and_then(|rest| rest.strip_prefix('=')).map(str::to_owned);
            context.split(',').find_map(of).unwrap_or_default()
        };
        let (task, node) = (field("com.docker.swarm.task.id"), field("com.docker.swarm.node.id"));
        let slot_name = Some(field("mesh.slot")).filter(|slot| !slot.is_empty()).unwrap_or_else(|| "task".to_owned());
        let id = if self.args.no_trunc { task } else { short(&task) };
        let task = if self.args.no_task_ids { slot_name } else { format!("{slot_name}.{id}") };
        let name_of = |id: &String| match self.client.get::<types::Node>(&format!("/nodes/{id}")) {
            Ok(found) if !self.args.no_resolve => found.description.hostname,
            _ => id.clone(),
        };
        let node = self.nodes.entry(node).or_insert_with_key(name_of).clone();
        let writer = Writer { task, node };
        self.writers.insert(context.to_owned(), writer.clone());
        writer
    }
}

/// Writes to stdout or stderr. Exits on a broken pipe, since a followed stream may never end.
fn write(output: u8, bytes: &[u8]) -> Result<()> {
    let put = |mut out: Box<dyn Write>| out.write_all(bytes).and_then(|()| out.flush());
    match put(if output == 2 { Box::new(stderr()) } else { Box::new(stdout()) }) {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Err(batch::ProgramExit(0).into()),
        written => Ok(written?),
    }
}
