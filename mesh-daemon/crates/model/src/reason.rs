//! Why a task waits or has ended. Programs decide by the [`Reason`], and users read the text that is rendered from it.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize};

use super::id::TaskId;

/// The error of a task that had to leave its node before its end, and has no successor.
pub const INTERRUPTED: &str = "its node was lost or drained, so it may not have done its work";

/// The text of [`Reason::Lost`].
pub const LOST: &str = "container lost: its shim was killed, or the node was restarted";

/// Why a task waits or has ended. Its text is Docker's where Docker has one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reason {
    /// It fits no node: the filters, with the number of nodes that each has rejected.
    NoNode(Vec<(Filter, usize)>),
    /// The node with its data cannot take it.
    WaitsForHome {
        /// That node's name.
        node: String,
        /// What is in the way.
        obstacle: Obstacle,
        /// What ends the wait; empty if it ends by itself.
        #[serde(default)]
        fix: String,
    },
    /// Only a backup says where its data is.
    WaitsAfterRestore(Advice),
    /// Its data is missing or in use.
    WaitsForData(Advice),
    /// This task has to end first.
    WaitsForTask(TaskId),
    /// It has started, and has yet to open a port that the other tasks have open.
    WaitsForPort {
        /// The port.
        port: u16,
        /// The longest wait.
        seconds: u64,
    },
    /// Its program has exited with this code, which is not 0.
    Exited(i32),
    /// The OOM killer has ended one of its processes, and its program has exited with this code.
    OutOfMemory(i32),
    /// It was stopped because of its health check.
    Unhealthy {
        /// The exit code.
        code: i32,
        /// The check's last output.
        output: String,
    },
    /// It has ended with its node or its shim.
    Lost,
    /// The image lacks its program, in the words of the runtime.
    NoProgram(String),
    /// An error or a remark from which nothing follows but what the task's state says.
    Other(String),
}

impl Reason {
    /// Its text from a runtime or a health check, which may quote the task's spec.
    pub fn quotation(&mut self) -> Option<&mut String> {
        match self {
            Self::Unhealthy { output: text, .. } | Self::NoProgram(text) | Self::Other(text) => Some(text),
            Self::NoNode(_)
            | Self::WaitsForHome { .. }
            | Self::WaitsAfterRestore(_)
            | Self::WaitsForData(_)
            | Self::WaitsForTask(_)
            | Self::WaitsForPort { .. }
            | Self::Exited(_)
            | Self::OutOfMemory(_)
            | Self::Lost => None,
        }
    }
}

/// What is wrong, and what the user can do.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Advice {
    /// What is wrong.
    pub found: String,
    /// What ends the wait.
    pub fix: String,
}

/// Why the node with a task's data cannot take it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Obstacle {
    /// Its daemon has no session.
    Away,
    /// Its Docker Engine does not answer.
    EngineAway,
    /// It is down.
    Down,
    /// It is down, and the task goes elsewhere unless it returns soon.
    Awaited,
    /// It is drained or paused.
    Drained,
    /// It was removed.
    Removed,
    /// It fails this filter until a task there has ended.
    Occupied(Filter),
    /// It fails this filter.
    Unfit(Filter),
}

/// A condition that the scheduler sets for a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Filter {
    /// The node is ready and active.
    Ready,
    /// Its Docker Engine answers, if it has one.
    Engine,
    /// Its data path works, or the task needs none.
    Datapath,
    /// It can encrypt, or the task is in no encrypted network.
    Encryption,
    /// The node has the resources that the task reserves.
    Resources,
    /// The node meets the constraints.
    Constraints,
    /// The image runs on the node's platform.
    Platform,
    /// The node allows what the task needs of `allow-privileged`.
    Privileged,
    /// The node allows the task's devices.
    Devices,
    /// The task's host-mode ports are free.
    HostPorts,
    /// The service is below its limit of replicas per node.
    MaxReplicas,
}

impl Filter {
    /// All, in the order in which they are checked.
    pub const ALL: [Self; 11] = [
        Self::Ready,
        Self::Engine,
        Self::Datapath,
        Self::Encryption,
        Self::Resources,
        Self::Constraints,
        Self::Platform,
        Self::Privileged,
        Self::Devices,
        Self::HostPorts,
        Self::MaxReplicas,
    ];

    /// SwarmKit's message for this filter rejecting `nodes` nodes.
    #[must_use]
    pub fn explain(self, nodes: usize) -> String {
        let on_nodes = |what: &str| match nodes {
            1 => format!("{what} on 1 node"),
            _ => format!("{what} on {nodes} nodes"),
        };
        match self {
            Self::Ready if nodes == 1 => "1 node not available for new tasks".to_owned(),
            Self::Ready => format!("{nodes} nodes not available for new tasks"),
            Self::Engine => on_nodes("Docker Engine not answering"),
            Self::Datapath => on_nodes("data path not working"),
            Self::Encryption => on_nodes("encrypted networks not supported"),
            Self::Resources => on_nodes("insufficient resources"),
            Self::Constraints => on_nodes("scheduling constraints not satisfied"),
            Self::Platform => on_nodes("unsupported platform"),
            Self::Privileged => on_nodes("allow-privileged not set in meshd.toml"),
            Self::Devices => on_nodes("device not in allow-devices of meshd.toml"),
            Self::HostPorts => on_nodes("host-mode port already in use"),
            Self::MaxReplicas => "max replicas per node limit exceed".to_owned(),
        }
    }
}

impl Reason {
    /// The reason for an error of the runtime, which quotes runc, crun or a Docker Engine.
    #[must_use]
    pub fn of_runtime(error: String) -> Self {
        if error == LOST {
            Self::Lost
        } else if error.contains("not found in $PATH") {
            Self::NoProgram(error)
        } else {
            Self::Other(error)
        }
    }

    /// Reads the error of a task that has no reason: one of Docker, one that was cut, or one that another version has written. No other
    /// function looks into a task's error.
    #[must_use]
    pub fn of_text(text: &str) -> Option<Self> {
        let text = text.split_once("not restarted: ").map_or(text, |(text, _)| text.trim_end_matches("; "));
        let advice = |rest: &str| {
            let (found, fix) = rest.split_once("; ").unwrap_or((rest, ""));
            Advice { found: found.to_owned(), fix: fix.to_owned() }
        };
        let filter = |part: &str| {
            let nodes = part.split(' ').find_map(|word| word.parse().ok()).unwrap_or(1);
            Some((Filter::ALL.into_iter().find(|filter| filter.explain(nodes) == part)?, nodes))
        };
        let exit = text.strip_prefix("task: non-zero exit (").and_then(|rest| rest.split_once(')'));
        let code = exit.and_then(|(code, _)| code.parse().ok()).unwrap_or(0);
        let task = text.strip_prefix("waits for task ").and_then(|rest| rest.split(' ').next()?.parse().ok());
        let home = text.strip_prefix("waits for node ").and_then(|rest| rest.split_once(", which has its data: "));
        let reason = match text {
            _ if let Some(rest) = text.strip_prefix("no suitable node") => {
                Self::NoNode(rest.split(['(', ';', ')']).map(str::trim).filter_map(filter).collect())
            }
            _ if let Some((node, why)) = home => {
                let plain =
                    [Obstacle::Awaited, Obstacle::Down, Obstacle::Away, Obstacle::EngineAway, Obstacle::Drained];
                let mut known = plain
                    .into_iter()
                    .chain(Filter::ALL.map(Obstacle::Occupied))
                    .chain(Filter::ALL.map(Obstacle::Unfit));
                let obstacle = known.find(|it| why.starts_with(&it.to_string())).unwrap_or(Obstacle::Removed);
                let fix = advice(why.strip_prefix(&obstacle.to_string()).unwrap_or(why)).fix;
                Self::WaitsForHome { node: node.to_owned(), obstacle, fix }
            }
            _ if let Some(rest) = text.strip_prefix("waits after a restore: ") => Self::WaitsAfterRestore(advice(rest)),
            _ if let Some(rest) = text.strip_prefix("waits for its data: ") => Self::WaitsForData(advice(rest)),
            _ if let Some(task) = task => Self::WaitsForTask(task),
            _ if let Some((_, rest)) = text.split_once("unhealthy container") => {
                Self::Unhealthy { code, output: rest.trim_start_matches(": ").to_owned() }
            }
            _ if text.contains(": out of memory") => Self::OutOfMemory(code),
            _ if exit.is_some() => Self::Exited(code),
            _ => Self::of_runtime(text.to_owned()),
        };
        (!text.is_empty()).then_some(reason)
    }

    /// Whether the scheduler has rejected a node by this filter.
    #[must_use]
    pub fn has_filter(&self, filter: Filter) -> bool {
        matches!(self, Self::NoNode(filters) if filters.iter().any(|(it, _)| *it == filter))
            || matches!(self, Self::WaitsForHome { obstacle: Obstacle::Occupied(it) | Obstacle::Unfit(it), .. } if *it == filter)
    }

    /// Decodes the reason of a newer version as none, so that its text stands in.
    pub(crate) fn if_known<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Self>, D::Error> {
        Ok(serde_json::from_value(serde_json::Value::deserialize(from)?).ok())
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoNode(filters) if filters.is_empty() => f.write_str("no suitable node"),
            Self::NoNode(filters) => {
                let texts = Vec::from_iter(filters.iter().map(|(filter, nodes)| filter.explain(*nodes)));
                write!(f, "no suitable node ({})", texts.join("; "))
            }
            Self::WaitsForHome { node, obstacle, fix } => {
                write!(f, "waits for node {node}, which has its data: {obstacle}")?;
                if fix.is_empty() { Ok(()) } else { write!(f, "; {fix}") }
            }
            Self::WaitsAfterRestore(Advice { found, fix }) => write!(f, "waits after a restore: {found}; {fix}"),
            Self::WaitsForData(Advice { found, fix }) => write!(f, "waits for its data: {found}; {fix}"),
            Self::WaitsForTask(task) => write!(f, "waits for task {task} to end"),
            Self::WaitsForPort { port, seconds } => {
                write!(f, "waits for its port {port}, which the other tasks have open, for up to {seconds}s")
            }
            Self::Exited(code) => write!(f, "task: non-zero exit ({code})"),
            Self::OutOfMemory(0) => f.write_str("task: a process was killed: out of memory"),
            Self::OutOfMemory(code) => write!(f, "{}: out of memory", Self::Exited(*code)),
            Self::Unhealthy { code, output } => {
                if *code != 0 {
                    write!(f, "{}: ", Self::Exited(*code))?;
                }
                write!(f, "dockerexec: unhealthy container{}{output}", if output.is_empty() { "" } else { ": " })
            }
            Self::Lost => f.write_str(LOST),
            Self::NoProgram(text) | Self::Other(text) => f.write_str(text),
        }
    }
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Away => f.write_str("its daemon is away"),
            Self::EngineAway => f.write_str("its Docker Engine is away"),
            Self::Down => f.write_str("the node is down"),
            Self::Awaited => f.write_str("the node is down, but may return; drain or remove it to start elsewhere now"),
            Self::Drained => f.write_str("the node is drained or paused"),
            Self::Removed => f.write_str("the node was removed"),
            Self::Occupied(filter) => write!(f, "{}; a task there has to end first", filter.explain(1)),
            Self::Unfit(filter) => f.write_str(&filter.explain(1)),
        }
    }
}

#[test]
fn a_text_is_read_as_the_reason_that_it_was_rendered_from() {
    let home = |obstacle, fix: &str| Reason::WaitsForHome { node: "n".to_owned(), obstacle, fix: fix.to_owned() };
    for (text, reason) in [
        ("no suitable node", Reason::NoNode(Vec::new())),
        (
            "no suitable node (2 nodes not available for new tasks; insufficient resources on 1 node)",
            Reason::NoNode(vec![(Filter::Ready, 2), (Filter::Resources, 1)]),
        ),
        ("waits for node n, which has its data: the node is down", home(Obstacle::Down, "")),
        ("waits for node n, which has its data: the node was removed; a; b", home(Obstacle::Removed, "a; b")),
        (
            "waits for node n, which has its data: unsupported platform on 1 node",
            home(Obstacle::Unfit(Filter::Platform), ""),
        ),
        ("waits for its data: a; b", Reason::WaitsForData(Advice { found: "a".into(), fix: "b".into() })),
        ("task: non-zero exit (3)", Reason::Exited(3)),
        ("task: non-zero exit (137): out of memory", Reason::OutOfMemory(137)),
        (
            "task: non-zero exit (1): dockerexec: unhealthy container: x: out of memory",
            Reason::Unhealthy { code: 1, output: "x: out of memory".into() },
        ),
        (LOST, Reason::Lost),
    ] {
        assert_eq!(reason.to_string(), text);
        let read = Reason::of_text(&format!("{text}; not restarted: the limit of 3 attempts is reached"));
        assert_eq!(read, Some(reason));
    }
}

#[test]
fn the_reason_of_a_newer_version_decodes() {
    let status: super::task::TaskStatus = serde_json::from_str(r#"{"err": "x", "reason": {"later": [1]}}"#).unwrap();
    assert_eq!(status.reason(), Some(Reason::Other("x".to_owned())));
}
