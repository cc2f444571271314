//! `meshctl service logs`.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Write, stderr, stdout};

use anyhow::Result;
use serde_json::json;

use super::super::client::{Client, escape, is_not_found};
use super::super::formatter::short;
use super::super::stdcopy::Frames;
use super::super::table::Output;
use super::super::{batch, container};
use crate::api::types;

#[derive(Clone, clap::Args)]
pub(in crate::cli) struct Args {
    /// A service or a task, by id or name.
    service: String,
    /// Go on with what comes.
    #[arg(short, long)]
    follow: bool,
    /// Only what was written since: a time, or how long ago.
    #[arg(long, default_value = "")]
    since: String,
    /// At most so many lines of each task's past.
    #[arg(short = 'n', long, default_value = "all")]
    tail: String,
    /// When each line was written.
    #[arg(short, long)]
    timestamps: bool,
    /// Only what the tasks wrote.
    #[arg(long)]
    raw: bool,
    /// Ids of nodes instead of names.
    #[arg(long)]
    no_resolve: bool,
    /// Names of tasks without their ids.
    #[arg(long)]
    no_task_ids: bool,
    /// Whole ids.
    #[arg(long)]
    no_trunc: bool,
    /// How to print; as JSON each line is a document.
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
}

/// Of a service, a task, or a container of the node that is asked, whichever there is.
pub(in crate::cli) fn any(client: &Client, args: &Args) -> Result<()> {
    if client.get::<types::Service>(&format!("/services/{}", escape(&args.service))).is_ok() {
        return run(client, args);
    }
    if let Some(task) = container::task(client, &args.service)? {
        return run(client, &Args { service: task.id, ..args.clone() });
    }
    match container::find(client, &args.service) {
        Ok(found) => of_container(client, args, &found),
        Err(error) if is_not_found(&error) => run(client, args),
        Err(error) => Err(error),
    }
}

fn of_container(client: &Client, args: &Args, found: &types::ContainerDetails) -> Result<()> {
    let path = format!("/containers/{}/logs?{}", found.id, args.query(false));
    args.read(client, &path, found.config.tty, |output, bytes| match args.output {
        Output::Table => write(output, bytes),
        Output::Json => {
            let text = String::from_utf8_lossy(bytes);
            let (time, said) = cut(&text);
            document(output, time, found.name.trim_start_matches('/'), None, said)
        }
    })
}

/// A word, and what follows it.
fn cut(text: &str) -> (&str, &str) {
    text.split_once(' ').unwrap_or((text, ""))
}

/// Prints a line as JSON: when who wrote what, and on which node.
fn document(output: u8, time: &str, name: &str, node: Option<&str>, said: &str) -> Result<()> {
    let stream = if output == 2 { "stderr" } else { "stdout" };
    let text = said.trim_end_matches(['\r', '\n']);
    let line = json!({ "time": time, "name": name, "node": node, "stream": stream, "text": text });
    write(1, format!("{line}\n").as_bytes())
}

impl Args {
    /// Reads output frame by frame. A terminal's has none: it comes as it is, or for JSON line by line.
    fn read(
        &self,
        client: &Client,
        path: &str,
        tty: bool,
        mut each: impl FnMut(u8, &[u8]) -> Result<()>,
    ) -> Result<()> {
        let (mut frames, mut line) = (Frames::default(), Vec::new());
        client.stream(path, |chunk| match self.output {
            // A frame without bytes only asks whether we are there.
            _ if !tty => {
                frames.feed(chunk, |output, bytes| if bytes.is_empty() { Ok(()) } else { each(output, bytes) })
            }
            Output::Table => each(1, chunk),
            Output::Json => {
                line.extend_from_slice(chunk);
                while let Some(end) = line.iter().position(|byte| *byte == b'\n') {
                    each(1, &line.drain(..=end).collect::<Vec<_>>())?;
                }
                Ok(())
            }
        })?;
        if line.is_empty() { Ok(()) } else { each(1, &line) }
    }

    fn query(&self, details: bool) -> String {
        format!(
            "stdout=1&stderr=1&follow={}&since={}&tail={}&timestamps={}&details={}",
            u8::from(self.follow),
            escape(&self.since),
            escape(&self.tail),
            u8::from(self.timestamps || self.output == Output::Json),
            u8::from(details)
        )
    }
}

pub(super) fn run(client: &Client, args: &Args) -> Result<()> {
    let name = escape(&args.service);
    let (kind, tty) = match client.get::<types::Service>(&format!("/services/{name}")) {
        Ok(service) => ("services", service.spec.task_template.container_spec.is_some_and(|spec| spec.tty)),
        Err(error) if is_not_found(&error) => match client.get::<types::Task>(&format!("/tasks/{name}")) {
            Ok(task) => ("tasks", task.spec.container_spec.is_some_and(|spec| spec.tty)),
            Err(error) if is_not_found(&error) => {
                return Err(batch::bare(format!("no such task or service: {}", args.service)));
            }
            Err(error) => return Err(error),
        },
        Err(error) => return Err(error),
    };
    let raw = (args.raw || tty) && args.output == Output::Table;
    let mut printer = Printer { client, args, raw, writers: BTreeMap::new() };
    let path = format!("/{kind}/{name}/logs?{}", args.query(!raw));
    args.read(client, &path, tty, |output, bytes| printer.line(output, bytes))
}

struct Printer<'a> {
    client: &'a Client,
    args: &'a Args,
    raw: bool,
    writers: BTreeMap<String, Writer>,
}

/// A task and its node, as people call them.
#[derive(Clone)]
struct Writer {
    task: String,
    node: String,
}

impl Printer<'_> {
    /// A line: its time, then the context in which it was written, then itself.
    fn line(&mut self, output: u8, bytes: &[u8]) -> Result<()> {
        if self.raw {
            return write(output, bytes);
        }
        let text = String::from_utf8_lossy(bytes);
        let has_time = self.args.timestamps || self.args.output == Output::Json;
        let (time, rest) = if has_time { cut(&text) } else { ("", &*text) };
        let (context, said) = cut(rest);
        let Writer { task, node } = self.writer(context);
        if self.args.output == Output::Json {
            return document(output, time, &task, Some(&node), said);
        }
        let time = if time.is_empty() { String::new() } else { format!("{time} ") };
        write(output, format!("{time}{task}@{node}    | {said}").as_bytes())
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
        let found: Option<types::Task> = self.client.get(&format!("/tasks/{task}")).ok();
        let service: Option<types::Service> =
            self.client.get(&format!("/services/{}", field("com.docker.swarm.service.id"))).ok();
        let mode = service.as_ref().map(|service| service.spec.mode.clone()).unwrap_or_default();
        let name = service.map_or_else(|| "task".to_owned(), |service| service.spec.name);
        let place = match found {
            Some(task) if mode.global.is_none() && mode.global_job.is_none() => format!("{name}.{}", task.slot),
            _ => format!("{name}.{node}"),
        };
        let id = if self.args.no_trunc { task } else { short(&task) };
        let task = if self.args.no_task_ids { place } else { format!("{place}.{id}") };
        let node = match self.client.get::<types::Node>(&format!("/nodes/{node}")) {
            Ok(found) if !self.args.no_resolve => found.description.hostname,
            _ => node,
        };
        let writer = Writer { task, node };
        self.writers.insert(context.to_owned(), writer.clone());
        writer
    }
}

/// Writes output. Who read it and has gone ends us: there may be no other end.
fn write(output: u8, bytes: &[u8]) -> Result<()> {
    let put = |mut out: Box<dyn Write>| out.write_all(bytes).and_then(|()| out.flush());
    match put(if output == 2 { Box::new(stderr()) } else { Box::new(stdout()) }) {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Err(batch::ProgramExit(0).into()),
        written => Ok(written?),
    }
}
