//! Task start times after create, scale and kill, through the Docker API of mesh or dockerd.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use harness::nodes::Node;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use super::client::{ask, list, until};
use super::row::{Peer, Row, seconds};
use crate::goal::Goal;

/// In each node's store.
pub(super) const IMAGE: &str = "shell:1";
/// The network of all services.
pub(super) const NETWORK: &str = "net";
/// Runs, and ends when it is asked to.
const SCRIPT: &str = "trap 'exit 0' TERM; sleep 100000 & wait";

/// The times of one swarm.
#[derive(Default)]
pub(super) struct Times {
    create: Vec<Duration>,
    scale: Vec<Duration>,
    replace: Vec<Duration>,
}

/// A service of one swarm.
pub(super) struct Service {
    socket: PathBuf,
    name: String,
    spec: Value,
}

/// The tasks that one node should run.
pub(super) fn on(manager: &Node, hostname: &str) -> Result<BTreeSet<String>> {
    let nodes = list(&manager.socket(), "/nodes")?;
    let node = nodes.iter().find(|node| node["Description"]["Hostname"] == hostname).context("an unknown node")?;
    let all = list(&manager.socket(), "/tasks")?;
    let here = all.iter().filter(|task| task["NodeID"] == node["ID"] && task["DesiredState"] == "running");
    Ok(here.filter_map(|task| task["ID"].as_str()).map(str::to_owned).collect())
}

impl Service {
    /// Asks for it; it runs later. A task that ends is replaced at once.
    pub(super) fn create(socket: &Path, name: &str, replicas: usize) -> Result<Self> {
        let spec = json!({
            "Name": name,
            "TaskTemplate": {
                "ContainerSpec": { "Image": IMAGE, "Command": ["sh", "-c", SCRIPT] },
                "Networks": [{ "Target": NETWORK }],
                "RestartPolicy": { "Condition": "any", "Delay": 0 },
            },
            "Mode": { "Replicated": { "Replicas": replicas } },
        });
        ask(socket, "POST", "/services/create", Some(&spec))?;
        Ok(Self { socket: socket.to_owned(), name: name.to_owned(), spec })
    }

    fn scale(&mut self, replicas: usize) -> Result<()> {
        let path = format!("/services/{}", self.name);
        let version = ask(&self.socket, "GET", &path, None)?["Version"]["Index"].clone();
        self.spec["Mode"]["Replicated"]["Replicas"] = replicas.into();
        ask(&self.socket, "POST", &format!("{path}/update?version={version}"), Some(&self.spec)).map(drop)
    }

    /// Its tasks that run and should.
    fn running(&self) -> Result<Vec<Value>> {
        // {"service":{"NAME":true},"desired-state":{"running":true}}
        let filters = format!(
            "%7B%22service%22%3A%7B%22{}%22%3Atrue%7D%2C%22desired-state%22%3A%7B%22running%22%3Atrue%7D%7D",
            self.name
        );
        let all = list(&self.socket, &format!("/tasks?filters={filters}"))?;
        Ok(all.into_iter().filter(|task| task["Status"]["State"] == "running").collect())
    }

    /// How long after `since` so many of its tasks run.
    pub(super) fn until_running(&self, since: Instant, tasks: usize) -> Result<Duration> {
        until(since, "tasks run", || Ok(self.running()?.len() == tasks))
    }

    /// The same, without any of these.
    pub(super) fn until_replaced(&self, since: Instant, tasks: usize, lost: &BTreeSet<String>) -> Result<Duration> {
        until(since, "tasks are replaced", || {
            let running = self.running()?;
            Ok(running.len() == tasks
                && running.iter().all(|task| !task["ID"].as_str().is_some_and(|id| lost.contains(id))))
        })
    }

    /// Removes it, and waits until nothing of it is left.
    pub(super) fn remove(self) -> Result<()> {
        ask(&self.socket, "DELETE", &format!("/services/{}", self.name), None)?;
        until(Instant::now(), "no tasks are left", || Ok(list(&self.socket, "/tasks")?.is_empty())).map(drop)
    }

    /// Kills the program of a task of this machine; how long until another runs in its place.
    fn kill_one(&self) -> Result<Duration> {
        let tasks = self.running()?;
        let Some(task) = tasks.first() else { bail!("no task runs") };
        let pid = task["Status"]["ContainerStatus"]["PID"].as_i64().context("a task without a process")?;
        ensure!(pid > 1, "no process of a task: {pid}");
        let lost = task["ID"].as_str().map(str::to_owned).into_iter().collect();
        let begun = Instant::now();
        kill(Pid::from_raw(i32::try_from(pid)?), Signal::SIGKILL)?;
        self.until_replaced(begun, tasks.len(), &lost)
    }
}

impl Times {
    /// One more of each, at this swarm. `kills`: all tasks are on its own machine.
    pub(super) fn take(&mut self, socket: &Path, round: usize, kills: bool) -> Result<()> {
        let begun = Instant::now();
        let mut service = Service::create(socket, &format!("s{round}"), 4)?;
        self.create.push(service.until_running(begun, 4)?);
        let begun = Instant::now();
        service.scale(20)?;
        self.scale.push(service.until_running(begun, 20)?);
        if kills {
            self.replace.push(service.kill_one()?);
        }
        service.remove()
    }

    /// As rows, beside the same of dockerd.
    pub(super) fn rows(self, place: &str, beside: Option<Self>) -> Vec<Row> {
        let beside = beside.unwrap_or_default();
        let row = |what: &str, seen: &[Duration], goal, theirs: &[Duration], then| Row {
            what: format!("{what}{place}, s"),
            seen: seconds(seen),
            goal: Goal::Below(goal),
            swarm: if theirs.is_empty() { Peer::Then(then) } else { Peer::Now(seconds(theirs)) },
        };
        let mut rows = vec![
            row("4 replicas created -> all run", &self.create, 1.0, &beside.create, "1.1"),
            row("scaled from 4 to 20 -> all run", &self.scale, 2.0, &beside.scale, "4.0"),
        ];
        if !self.replace.is_empty() {
            let what = "a task's process killed, no restart delay -> another runs";
            rows.push(row(what, &self.replace, 0.5, &beside.replace, "0.9"));
        }
        rows
    }
}
