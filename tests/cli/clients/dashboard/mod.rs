//! The page of `meshctl dashboard` in Chromium.

mod age;
mod mock_daemon;
mod page;
mod parts;

use std::process::Command;

use jiff::Timestamp;
use mesh_daemon::api::types::Flow;
use mesh_daemon::api::{LogLine, Output};
use mesh_daemon::model::node::Role;
use serde_json::json;

use super::browser::{Browser, Server};
use crate::api::Manager;

const MARKUP: &str = "<img src=x onerror=alert(1)><script>alert(2)</script>";
const TAB: &str = "\u{e004}";
const ENTER: &str = "\u{e007}";
const ESCAPE: &str = "\u{e00c}";

fn dashboard(manager: &Manager, port: &str) -> Command {
    let mut command = Command::new(harness::program("meshctl").unwrap());
    command.args(["--host", &format!("unix://{}", manager.served.socket.display()), "dashboard", "--port", port]);
    command
}

/// 100 nodes, and 2,000 tasks of 20 services that call each other. The second node is silent.
fn large_swarm() -> Manager {
    let manager = Manager::new();
    let cluster = &manager.served.cluster;
    let flow = |at: usize| Flow {
        source: format!("s{}", at / 3),
        destination: format!("s{at}"),
        protocol: "tcp".to_owned(),
        port: 80,
        connections: 5,
        drops: (at == 19).then(|| ("NotAllowed".to_owned(), 7)).into_iter().collect(),
        ..Flow::default()
    };
    let first = cluster.store().unwrap().view().nodes().iter().next().unwrap().id;
    cluster.flows.lock().unwrap().insert(first, (1..20).map(flow).collect());
    for at in 2..=100 {
        let (name, address) = (format!("node{at}"), format!("10.78.0.{at}"));
        let id = manager.served.block_on(cluster.add_node(&name, &address, Role::Worker)).unwrap().unwrap();
        cluster.flows.lock().unwrap().extend((at != 2).then_some((id, Vec::new())));
    }
    for at in 0..20 {
        let task = json!({"ContainerSpec": {"Image": "a", "Env": ["PASSWORD=hunter2"]}});
        let spec = json!({"Name": format!("s{at}"), "Labels": {MARKUP: MARKUP}, "TaskTemplate": task, "Mode": {"Replicated": {"Replicas": 100}}});
        assert_eq!(manager.post("/services/create", &spec).status, 201);
        manager.served.settle().unwrap();
    }
    let line = LogLine { at: Timestamp::now(), output: Output::Stdout, bytes: format!("{MARKUP}\n").into() };
    *cluster.output.lock().unwrap() = vec![line];
    manager
}

#[test]
fn only_the_dashboard_is_told_how_many_tasks_should_run_now() {
    let manager = Manager::new();
    let job = json!({"ReplicatedJob": {"MaxConcurrent": 5, "TotalCompletions": 0}});
    let spec = json!({"Name": "job", "TaskTemplate": {"ContainerSpec": {"Image": "a"}}, "Mode": job});
    assert_eq!(manager.post("/services/create", &spec).status, 201);
    let status = |query: &str| manager.get(&format!("/services?status=true{query}")).json()[0]["ServiceStatus"].clone();
    assert_eq!(status(""), json!({"RunningTasks": 0, "DesiredTasks": 5, "CompletedTasks": 0}));
    assert_eq!(status("&expected=true")["ExpectedTasks"], 0);
}

#[test]
fn a_large_swarm_is_shown_by_keyboard_and_on_a_phone_and_markup_stays_text() {
    let manager = large_swarm();
    let (_server, address) = Server::start(&mut dashboard(&manager, "0"), "http://");
    let (host, token) = address.split_once("/#").unwrap();
    let busy = dashboard(&manager, host.split_once(':').unwrap().1).output().unwrap();
    assert!(String::from_utf8_lossy(&busy.stderr).contains("choose another with --port"), "{busy:?}");

    let browser = Browser::start();
    browser.send("url", &json!({"url": format!("http://{address}")}));
    browser.until_text("#summary", "100 nodes · 20 services · 2000 tasks");
    browser.until_text("#map .label.bad", "7 dropped");
    browser.until_text("#trouble", "node2");
    browser.until_text("#trouble", "denies s");
    assert_eq!(browser.eval("document.querySelectorAll('#nodes .task').length"), 2000);
    assert!(!browser.eval("location.href").as_str().unwrap().contains(token));

    browser.press(&format!("/s19{TAB}{TAB}{TAB}{ENTER}"));
    browser.until_text("#details h2", "s19");
    browser.until_text("#details", MARKUP);
    browser.until_text("#logs", MARKUP);
    assert_eq!(browser.eval("document.querySelectorAll('#panes img, body script').length"), 0);
    let picture = format!("fetch('picture', {{headers: {{Authorization: 'Bearer {token}'}}}}).then(it => it.text())");
    assert!(!browser.eval(&picture).as_str().unwrap().contains("hunter2"));
    browser.press(ESCAPE);
    assert_eq!(browser.eval("document.activeElement.querySelector('.name').textContent"), "s19");

    // With more services than a map can show, a stack is one box, which opens it.
    for at in 0..24 {
        let labels = json!({"com.docker.stack.namespace": format!("t{}", at % 2)});
        let task = json!({"ContainerSpec": {"Image": "a"}});
        let spec = json!({"Name": format!("t{}_{at}", at % 2), "Labels": labels, "TaskTemplate": task});
        assert_eq!(manager.post("/services/create", &spec).status, 201);
    }
    let call = Flow { source: "t0_0".to_owned(), destination: "t1_1".to_owned(), connections: 1, ..Flow::default() };
    manager.served.cluster.flows.lock().unwrap().values_mut().for_each(|flows| flows.push(call.clone()));
    browser.eval("document.getElementById('filter').value = ''");
    browser.until_text("#map [data-filter='stack:t1']", "12 services");
    browser.eval("document.querySelector(`#map [data-filter='stack:t1']`).focus()");
    browser.press(ENTER);
    browser.until_text("#map", "t1_1");

    let phone = json!({"width": 380, "height": 740, "deviceScaleFactor": 2, "mobile": true});
    browser.send("goog/cdp/execute", &json!({"cmd": "Emulation.setDeviceMetricsOverride", "params": phone}));
    assert_eq!(browser.eval("document.documentElement.scrollWidth"), 380);
    assert_eq!(browser.send("se/log", &json!({"type": "browser"})), json!([]));

    browser.send("url", &json!({"url": format!("http://{host}/#wrong")}));
    browser.until_text("#error", "Open the whole address");
}
