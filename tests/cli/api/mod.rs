//! The Docker API at the HTTP level: details that the docker CLI does not exercise, and robustness.

#[cfg(test)]
mod access;
mod containers;
mod engine;
mod fuzz;
#[cfg(test)]
mod logs;
#[cfg(test)]
mod remote;
mod safety;
mod wire;

use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use harness::swarm::Served;
use mesh_daemon::api::LocalNodeState;
use serde_json::{Value, json};
use tempfile::TempDir;

/// An answer, read whole.
pub(crate) struct Answer {
    pub(crate) status: u16,
    pub(crate) head: String,
    pub(crate) body: String,
}

impl Answer {
    #[track_caller]
    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error}: {}", self.body))
    }

    pub(crate) fn message(&self) -> String {
        self.json()["message"].as_str().unwrap().to_owned()
    }
}

/// One request on a connection of its own.
#[track_caller]
pub(crate) fn ask(socket: &Path, method: &str, path: &str, body: &str) -> Answer {
    let mut stream = UnixStream::connect(socket).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    let length = body.len();
    let head = format!("{method} {path} HTTP/1.1\r\nHost: d\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n");
    stream.write_all((head + body).as_bytes()).unwrap();
    let mut text = Vec::new();
    stream.read_to_end(&mut text).unwrap();
    let text = String::from_utf8_lossy(&text).into_owned();
    let (head, body) = text.split_once("\r\n\r\n").unwrap();
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    Answer { status, head: head.to_lowercase(), body: body.to_owned() }
}

/// A manager alone in a swarm.
pub(crate) struct Manager {
    pub(crate) served: Served,
    _folder: TempDir,
}

impl Manager {
    pub(crate) fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        Self::of(Served::new(folder.path()).unwrap(), folder)
    }

    fn of(served: Served, folder: TempDir) -> Self {
        let manager = Self { served, _folder: folder };
        let made = manager.post("/swarm/init", &json!({"AdvertiseAddr": "10.77.0.11", "ListenAddr": "0.0.0.0:2377"}));
        assert_eq!(made.status, 200, "{}", made.body);
        manager
    }

    #[track_caller]
    pub(crate) fn get(&self, path: &str) -> Answer {
        ask(&self.served.socket, "GET", path, "")
    }

    #[track_caller]
    pub(crate) fn post(&self, path: &str, body: &Value) -> Answer {
        ask(&self.served.socket, "POST", path, &body.to_string())
    }

    /// Makes a service of this name; its id.
    #[track_caller]
    fn service(&self, name: &str) -> String {
        let made =
            self.post("/services/create", &json!({"Name": name, "TaskTemplate": {"ContainerSpec": {"Image": "a"}}}));
        assert_eq!(made.status, 201, "{}", made.body);
        made.json()["ID"].as_str().unwrap().to_owned()
    }
}

#[test]
fn a_node_says_what_it_is_in_every_answer() {
    let folder = tempfile::tempdir().unwrap();
    let served = Served::new(folder.path()).unwrap();
    for (standing, word) in [
        (LocalNodeState::Outside, "inactive"),
        (LocalNodeState::Locked, "locked"),
        (LocalNodeState::Worker, "active/worker"),
    ] {
        served.cluster.stand(standing);
        let answer = ask(&served.socket, "HEAD", "/_ping", "");
        assert!(answer.head.contains(&format!("swarm: {word}\r\n")), "{}", answer.head);
        assert!(answer.head.contains("api-version: 1.54"), "{}", answer.head);
    }
}

#[test]
fn json_in_a_query_needs_no_escapes() {
    let manager = Manager::new();
    let web = manager.service("web");
    manager.service("db");
    let listed = manager.get(r#"/v1.43/services?filters={"name":["web"]}"#).json();
    assert_eq!((listed.as_array().unwrap().len(), &listed[0]["ID"]), (1, &json!(web)));
}
