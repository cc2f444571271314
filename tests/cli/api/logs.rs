//! Task logs as the docker CLI reads them: it fails unless each line names its task.

use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mesh_daemon::api::{LogLine, Output};
use serde_json::{Value, json};

use super::Manager;

/// A service with two tasks, each of which has said one thing.
fn talking() -> (Manager, Vec<Value>) {
    let manager = Manager::new();
    let line = LogLine { at: jiff::Timestamp::now(), output: Output::Stdout, bytes: "hello\n".into() };
    manager.served.cluster.output.lock().unwrap().push(line);
    let spec = json!({"Name": "web", "Mode": {"Replicated": {"Replicas": 2}},
        "TaskTemplate": {"ContainerSpec": {"Image": "a"}}});
    assert_eq!(manager.post("/services/create", &spec).status, 201);
    let tasks = || manager.get("/tasks").json().as_array().unwrap().clone();
    until("two tasks run", || tasks().iter().filter(|task| task["Status"]["State"] == "running").count() == 2);
    let tasks = tasks();
    (manager, tasks)
}

#[test]
fn a_node_that_does_not_answer_hides_its_own_tasks_output_alone() {
    crate::docker::require_docker();
    let (manager, tasks) = talking();
    let lost = tasks[0]["ID"].as_str().unwrap();
    *manager.served.cluster.lost.lock().unwrap() = Some(lost.parse().unwrap());
    let host = format!("unix://{}", manager.served.socket.display());
    let logs = Command::new("docker").args(["--host", &host, "service", "logs", "--no-trunc", "web"]).output().unwrap();
    let (out, err) = (String::from_utf8_lossy(&logs.stdout), String::from_utf8_lossy(&logs.stderr));
    assert!(logs.status.success() && out.lines().count() == 1 && out.ends_with("| hello\n"), "{out}{err}");
    assert!(err.contains(lost) && err.ends_with("| its node does not answer\n"), "{err}");
}

/// Follows a service's output.
fn follow(manager: &Manager) -> UnixStream {
    let mut stream = UnixStream::connect(&manager.served.socket).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    let path = "/services/web/logs?stdout=1&stderr=1&follow=1&details=1&tail=0";
    write!(stream, "GET {path} HTTP/1.1\r\nHost: d\r\n\r\n").unwrap();
    stream
}

/// Reads until so many tasks have spoken.
#[track_caller]
fn receive(stream: &mut UnixStream, tasks: usize) {
    let mut heard = Vec::new();
    while String::from_utf8_lossy(&heard).matches("hello").count() < tasks {
        let mut piece = [0; 4096];
        let read = harness::uninterrupted(|| stream.read(&mut piece)).unwrap_or_default();
        assert!(read > 0, "{}", String::from_utf8_lossy(&heard));
        heard.extend_from_slice(&piece[..read]);
    }
}

#[track_caller]
fn until(what: &str, so: impl Fn() -> bool) {
    let begun = Instant::now();
    while !so() {
        assert!(begun.elapsed() < Duration::from_secs(10), "{what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn following_a_service_includes_tasks_that_start_later() {
    let (manager, _) = talking();
    let followed = || Arc::strong_count(&manager.served.cluster.followed) - 1;
    let mut stream = follow(&manager);
    until("both are followed", || followed() == 2);
    // Versions move until the orchestrator has seen it.
    until("it is scaled", || {
        let read = manager.get("/services/web").json();
        let mut spec = read["Spec"].clone();
        spec["Mode"]["Replicated"]["Replicas"] = json!(5);
        manager.post(&format!("/services/web/update?version={}", read["Version"]["Index"]), &spec).status == 200
    });
    receive(&mut stream, 3);
}

#[test]
fn who_follows_output_and_hangs_up_is_forgotten() {
    let (manager, _) = talking();
    let followed = || Arc::strong_count(&manager.served.cluster.followed) - 1;
    let stream = follow(&manager);
    // Who sends no more still listens.
    stream.shutdown(std::net::Shutdown::Write).unwrap();
    until("both are followed", || followed() == 2);
    drop(stream);
    until("they are followed for nobody", || followed() == 0);
}
