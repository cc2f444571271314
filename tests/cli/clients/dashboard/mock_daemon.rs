//! A daemon whose answers a test sets, and which can hang or break its connections.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::{Condvar, Mutex};
use serde_json::{Value, json};
use tempfile::TempDir;

/// What the daemon does with a request.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum Conduct {
    #[default]
    Answers,
    Hangs,
    /// It hangs only at the request for this path.
    HangsAt(&'static str),
    Disconnects,
    /// It disconnects only at the request for this path.
    DisconnectsAt(&'static str),
    Ends,
}

#[derive(Default)]
struct State {
    /// By path, with its query if that matters. A string is sent as it is.
    answers: BTreeMap<String, Value>,
    conduct: Conduct,
}

pub(super) struct MockDaemon {
    pub(super) folder: TempDir,
    shared: Arc<(Mutex<State>, Condvar)>,
}

impl MockDaemon {
    /// A swarm of two nodes without a fault, with these services.
    pub(super) fn new(services: impl IntoIterator<Item = Value>) -> Self {
        let daemon = Self { folder: tempfile::tempdir().unwrap(), shared: Arc::default() };
        let (listener, shared) = (UnixListener::bind(daemon.socket()).unwrap(), Arc::clone(&daemon.shared));
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten().take_while(|_| shared.0.lock().conduct != Conduct::Ends) {
                let shared = Arc::clone(&shared);
                std::thread::spawn(move || serve(&stream, &shared));
            }
        });
        daemon.set([
            ("/nodes", json!([node(1), node(2)])),
            ("/services", services.into_iter().collect()),
            ("/networks", json!([])),
            ("/tasks", json!([])),
            ("/doctor", json!([])),
        ]);
        daemon
    }

    pub(super) fn socket(&self) -> PathBuf {
        self.folder.path().join("docker.sock")
    }

    /// Changes these answers at once.
    pub(super) fn set(&self, answers: impl IntoIterator<Item = (impl Into<String>, Value)>) {
        self.shared.0.lock().answers.extend(answers.into_iter().map(|(path, answer)| (path.into(), answer)));
    }

    pub(super) fn behave(&self, conduct: Conduct) {
        self.shared.0.lock().conduct = conduct;
        self.shared.1.notify_all();
    }
}

impl Drop for MockDaemon {
    fn drop(&mut self) {
        self.behave(Conduct::Ends);
        let _woken = UnixStream::connect(self.socket());
    }
}

fn serve(mut stream: &UnixStream, (state, changed): &(Mutex<State>, Condvar)) -> Option<()> {
    let head = Vec::from_iter(BufReader::new(stream).lines().map_while(Result::ok).take_while(|it| !it.is_empty()));
    let versioned = head.first()?.split(' ').nth(1)?;
    let target = &versioned[versioned[1..].find('/')? + 1..];
    let mut state = state.lock();
    loop {
        match state.conduct {
            Conduct::Hangs => changed.wait(&mut state),
            Conduct::HangsAt(path) if path == target => changed.wait(&mut state),
            Conduct::DisconnectsAt(path) if path == target => return None,
            Conduct::Disconnects | Conduct::Ends => return None,
            Conduct::Answers | Conduct::HangsAt(_) | Conduct::DisconnectsAt(_) => break,
        }
    }
    let (status, body) = match state.answer(target) {
        Some(Value::String(text)) => (200, text),
        Some(json) => (200, json.to_string()),
        None => (404, json!({"message": "not found"}).to_string()),
    };
    drop(state);
    stream.write_all(format!("HTTP/1.1 {status} -\r\nContent-Length: {}\r\n\r\n{body}", body.len()).as_bytes()).ok()
}

impl State {
    fn answer(&self, target: &str) -> Option<Value> {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let mut tasks = self.answers["/tasks"].as_array()?.iter();
        let is_named = |field: &Value| field.as_str().is_some_and(|value| query.contains(&format!("%22{value}%22")));
        match path.strip_prefix("/tasks/") {
            Some(id) if !id.contains('/') => tasks.find(|task| task["ID"] == id).cloned(),
            None if path == "/tasks" => Some(
                tasks.filter(|task| is_named(&task["DesiredState"]) || is_named(&task["ServiceID"])).cloned().collect(),
            ),
            Some(_) | None => self.answers.get(target).or_else(|| self.answers.get(path)).cloned(),
        }
    }
}

/// The first node leads.
fn node(number: u8) -> Value {
    let resources = json!({"NanoCPUs": 2_000_000_000, "MemoryBytes": 1 << 30});
    json!({
        "ID": format!("n{number}"),
        "Spec": {"Role": "manager", "Availability": "active"},
        "Description": {"Hostname": format!("node{number}"), "Resources": resources},
        "Status": {"State": "ready", "Addr": format!("192.0.2.{number}")},
        "ManagerStatus": {"Leader": number == 1},
    })
}

/// A healthy service, whose ID is its name. It belongs to the stack that its name has before `_`.
pub(super) fn service(name: &str) -> Value {
    let labels = name.split_once('_').map_or(json!({}), |(stack, _)| json!({"com.docker.stack.namespace": stack}));
    json!({
        "ID": name,
        "Spec": {"Name": name, "Labels": labels, "TaskTemplate": {"ContainerSpec": {"Image": "shop:2"}}},
        "ServiceStatus": {"RunningTasks": 1, "DesiredTasks": 1, "Condition": {"State": "healthy"}},
    })
}

/// A task on the second node, which has had its state since this second of a minute. Its terminal leaves its log without frames.
pub(super) fn task(id: &str, service: &str, state: &str, second: u8) -> Value {
    let desired = if state == "failed" { "shutdown" } else { state };
    json!({
        "ID": id, "ServiceID": service, "Slot": 1, "NodeID": "n2", "DesiredState": desired,
        "Spec": {"ContainerSpec": {"Image": "shop:2", "TTY": true}},
        "Status": {"State": state, "Timestamp": format!("2026-01-02T03:04:{second:02}Z")},
    })
}

pub(super) fn flow(from: &str, to: &str, drops: &Value) -> Value {
    json!({"Source": from, "Destination": to, "Protocol": "tcp", "Port": 80, "Connections": 9, "Drops": drops})
}
