//! The read-only API and the audit log, against the API of a manager in memory.

use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use harness::swarm::Served;
use mesh_daemon::api::{Access, AuditLog};
use mesh_daemon::model::container::ContainerSpec;
use mesh_daemon::model::id::{NodeId, TaskId};
use mesh_daemon::runtime::Container;
use serde_json::{Value, json};

use super::containers::task_elsewhere;
use super::{Manager, ask, engine};

const SECRET: &str = "hunter2";
/// `SECRET` in base64.
const PAYLOAD: &str = "aHVudGVyMg==";

/// A manager with an audit log, and its read-only socket.
pub(super) fn audited() -> (Manager, PathBuf) {
    let folder = tempfile::tempdir().unwrap();
    let audit = AuditLog::start(&folder.path().join("audit"), 1 << 20).unwrap();
    let manager = Manager::of(Served::with_audit_log(folder.path(), Some(audit)).unwrap(), folder);
    let socket = manager.served.listen_at("read-only", Access::Read).unwrap();
    (manager, socket)
}

pub(super) fn entries(manager: &Manager, query: &str) -> Vec<Value> {
    manager.get(&format!("/mesh/audit{query}")).json().as_array().unwrap().clone()
}

/// Creates a service, a config and a secret that all contain `SECRET`.
fn fill(manager: &Manager) {
    let options = json!({"device": ":/share", "o": SECRET});
    let mount = json!({"Type": "volume", "Target": "/a", "VolumeOptions": {"DriverConfig": {"Options": options}}});
    let container = json!({"Image": "web:1", "env": [format!("KEY={SECRET}")], "Args": [SECRET], "Mounts": [mount]});
    let service =
        json!({"Name": "web", "Labels": {"traefik.enable": "true"}, "TaskTemplate": {"ContainerSpec": container}});
    let payload = json!({"Name": "site", "Data": PAYLOAD});
    for (kind, body) in [("services", &service), ("configs", &payload), ("secrets", &payload)] {
        let made = manager.post(&format!("/v1.44/{kind}/create"), body);
        assert_eq!(made.status, 201, "{}", made.body);
    }
}

#[track_caller]
fn check_refused(socket: &Path, line: &str) {
    let (method, path) = line.split_once(' ').unwrap();
    let answer = ask(socket, method, &format!("/v1.44{path}"), "{}");
    assert_eq!(answer.status, 403, "{line}: {}", answer.body);
    assert!(answer.message().starts_with(&format!("this API is read-only: {line} is not allowed")), "{}", answer.body);
    assert!(answer.head.contains("api-version: "), "{}", answer.head);
}

#[test]
fn a_reader_sees_objects_and_labels_but_no_secret_text() {
    let (manager, socket) = audited();
    fill(&manager);
    let (env, args) = (vec![format!("KEY={SECRET}")], vec![SECRET.to_owned()]);
    let spec = ContainerSpec { image: "web:1".to_owned(), env, args, ..ContainerSpec::default() };
    let container = Container::new(TaskId::from_u128(7), "box".to_owned(), spec);
    manager.served.block_on(manager.served.cluster.runtime.prepare(&container)).unwrap().unwrap();
    let has_secret = |body: &str| body.contains(SECRET) || body.contains(PAYLOAD);
    let begun = Instant::now();
    while !has_secret(&manager.get("/tasks").body) {
        assert!(begun.elapsed() < Duration::from_secs(30), "the service has no task");
        std::thread::sleep(Duration::from_millis(20));
    }
    for path in ["/services", "/services/web", "/tasks", "/configs", "/configs/site", "/containers/json?all=1"] {
        let read = ask(&socket, "GET", &format!("/v1.24{path}"), "");
        assert!(has_secret(&manager.get(path).body), "{path} shows nothing to redact");
        assert!(read.status == 200 && !has_secret(&read.body), "{path}: {}", read.body);
    }
    for path in
        "/_ping /version /info /doctor /nodes /networks /secrets /images/json /metrics /containers/box/json".split(' ')
    {
        let read = ask(&socket, "GET", path, "");
        assert!(
            read.status == 200 && !has_secret(&read.body) && !read.body.contains("SWMTKN"),
            "{path}: {}",
            read.body
        );
    }
    assert_eq!(ask(&socket, "HEAD", "/_ping", "").status, 200);
    let spec = &ask(&socket, "GET", "/services/web", "").json()["Spec"];
    assert_eq!(spec["Labels"]["traefik.enable"], "true");
    assert_eq!(spec["TaskTemplate"]["ContainerSpec"]["Env"], json!(["KEY=<redacted>"]));
    let events = ask(&socket, "GET", "/events?since=1&until=2", "");
    assert_eq!(events.status, 200, "{}", events.body);
    assert_eq!(entries(&manager, "?refused=1"), [] as [Value; 0]);
}

#[test]
fn a_reader_is_refused_whatever_gives_control_or_secrets() {
    let (manager, socket) = audited();
    fill(&manager);
    let lines = "GET /swarm,GET /swarm/unlockkey,GET /swarm/backup,GET /mesh/audit,GET /images/get,\
        POST /mesh/services/web/run,POST /containers/a/forward,GET /mesh/stacks/a/logs,GET /mesh/stacks/a/revisions/1,\
        GET /mesh/nodes/self/volumes/a/archive,PUT /mesh/nodes/self/volumes/a/archive,POST /mesh/notifications,\
        GET /images/a/b/get,GET /images/a/history,GET /containers/a/archive,GET /containers/a/export,\
        GET /containers/a/attach/ws,GET /containers/a/top,GET /containers/a/logs,GET /services/web/logs,\
        GET /distribution/a/json,GET /nosuch,POST /containers/a/exec,POST /containers/a/attach,POST /exec/a/start,\
        PUT /containers/a/archive,POST /swarm/leave,POST /services/create,DELETE /services/web";
    lines.split(',').for_each(|line| check_refused(&socket, line));
    assert_eq!(ask(&socket, "HEAD", "/containers/a/archive?path=/", "").status, 403);
    assert_eq!(manager.get("/services/web").status, 200);
    let refusals = entries(&manager, "?refused=1");
    assert_eq!(refusals.len(), lines.split(',').count() + 1);
    let removal = refusals.iter().find(|entry| entry["Action"] == "service.remove").unwrap();
    let said = ["Listener", "Object", "Result"].map(|field| removal[field].as_str().unwrap());
    assert_eq!(said, ["read-only-socket", "web", "refused"]);

    let with_logs = manager.served.listen_at("logs", Access::ReadWithLogs).unwrap();
    assert_eq!(ask(&with_logs, "GET", "/services/web/logs?stdout=1", "").status, 200);
    check_refused(&with_logs, "GET /swarm");
}

/// The upstream knows nothing of readers, like a node with an older version. It answers with the request line.
#[test]
fn the_rules_hold_for_what_another_node_or_the_engine_answers() {
    let (manager, socket) = audited();
    let upstream = manager.served.socket.with_file_name("upstream.sock");
    let listener = UnixListener::bind(&upstream).unwrap();
    std::thread::spawn(move || engine::play(listener));
    let (node, id) = (NodeId::from_u128(5), "0123456789abcdef".repeat(4));
    manager.served.cluster.peers.lock().unwrap().insert(node, upstream.clone());
    *manager.served.cluster.engine.lock().unwrap() = Some(upstream);
    task_elsewhere(&manager, node, &id);
    for container in [id.as_str(), "local"] {
        let path = format!("/containers/{container}/json");
        assert_eq!(manager.get(&path).json()[0]["Env"], json!(["KEY=value"]));
        let read = ask(&socket, "GET", &path, "").json();
        assert!(read[0]["asked"].as_str().unwrap().contains(&path), "{read}");
        assert_eq!(read[0]["Env"], json!(["KEY=<redacted>"]));
        for (method, action) in [("GET", "export"), ("GET", "%65xport"), ("GET", "logs"), ("POST", "exec")] {
            check_refused(&socket, &format!("{method} /containers/{container}/{action}"));
        }
    }
}

#[test]
fn the_log_says_who_changed_what_and_holds_no_secret() {
    let (manager, _) = audited();
    fill(&manager);
    let id = manager.get("/services/web").json()["ID"].clone();
    let token = manager.get("/swarm").json()["JoinTokens"]["Worker"].as_str().unwrap().to_owned();
    manager.post("/swarm/join", &json!({"JoinToken": token, "RemoteAddrs": ["192.0.2.1"]}));
    manager.post("/containers/nosuch/exec", &json!({"Cmd": ["login", SECRET], "User": "app"}));
    manager.get("/containers/nosuch/archive?path=/etc/%1B");
    ask(&manager.served.socket, "DELETE", "/services/web", "");
    let all = entries(&manager, "");
    let line = |entry: &Value| ["Action", "Object", "Result"].map(|field| entry[field].as_str().unwrap()).join(" ");
    let expected = [
        "swarm.init  ok",
        "service.create web ok",
        "config.create site ok",
        "secret.create site ok",
        "swarm.tokens  ok",
        "swarm.join  failed",
        "container.exec nosuch failed",
        "container.copy-from nosuch failed",
        "service.remove web ok",
    ];
    assert_eq!(all.iter().map(line).collect::<Vec<_>>(), expected);
    assert_eq!(all[1]["Details"], json!({"id": id, "image": "web:1"}));
    assert_eq!((&all[6]["Details"], &all[7]["Details"]), (&json!({"user": "app"}), &json!({"path": "/etc/?"})));
    let user = nix::unistd::User::from_uid(nix::unistd::geteuid()).unwrap().unwrap();
    let who = json!({"UID": user.uid.as_raw(), "PID": std::process::id(), "User": user.name});
    let node = manager.get("/info").json()["Swarm"]["NodeID"].clone();
    for entry in &all {
        assert_eq!((&entry["Who"], &entry["Node"], &entry["Listener"]), (&who, &node, &json!("socket")));
        entry["Time"].as_str().unwrap().parse::<jiff::Timestamp>().unwrap();
    }
    let file = std::fs::read_to_string(manager.served.socket.with_file_name("audit/changes.log")).unwrap();
    assert_eq!(file.lines().count(), all.len());
    assert!([SECRET, PAYLOAD, &token].iter().all(|secret| !file.contains(secret)), "{file}");
    assert_eq!(entries(&manager, "?tail=1"), all[8..]);
    assert!(manager.get("/metrics").body.contains("mesh_audit_entries_lost_total{log=\"changes\"} 0"));
}
