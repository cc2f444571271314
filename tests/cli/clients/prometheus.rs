//! Debian's Prometheus discovers targets by `dockerswarm_sd`: nodes, services and tasks become targets. And it reads
//! the metrics of meshd.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use harness::swarm::Served;
use mesh_daemon::api::{metrics, types};
use mesh_daemon::model::node::Role;
use serde_json::{Value, json};

use crate::api::ask;

/// Time for targets to appear: Prometheus starts in a second, and looks at once.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// A Prometheus, until it is dropped.
struct Prometheus {
    child: Child,
    port: u16,
    folder: tempfile::TempDir,
}

impl Prometheus {
    fn start(jobs: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("prometheus.yml"), format!("scrape_configs:\n{jobs}")).unwrap();
        // Free a moment ago: nobody else on this machine draws it within a moment.
        let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        let child = Command::new("prometheus")
            .arg(format!("--config.file={}", folder.path().join("prometheus.yml").display()))
            .arg(format!("--storage.tsdb.path={}", folder.path().join("data").display()))
            .arg(format!("--web.listen-address=127.0.0.1:{port}"))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(std::fs::File::create(folder.path().join("log")).unwrap())
            .spawn()
            .unwrap_or_else(|error| panic!("prometheus does not start, cargo xtask setup installs it: {error}"));
        Self { child, port, folder }
    }

    /// A list that it answers with.
    fn ask(&self, path: &str, list: &str) -> Option<Vec<Value>> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port)).ok()?;
        write!(stream, "GET /api/v1/{path} HTTP/1.0\r\nHost: p\r\n\r\n").ok()?;
        let mut text = String::new();
        stream.read_to_string(&mut text).ok()?;
        let answer: Value = serde_json::from_str(text.split_once("\r\n\r\n")?.1).ok()?;
        answer["data"][list].as_array().cloned()
    }

    /// What it would ask.
    #[track_caller]
    fn until(&self, what: &str, so: impl Fn(&[Value]) -> bool) -> Vec<Value> {
        self.until_list(what, ("targets", "activeTargets"), so)
    }

    #[track_caller]
    fn until_list(&self, what: &str, (path, list): (&str, &str), so: impl Fn(&[Value]) -> bool) -> Vec<Value> {
        let begun = Instant::now();
        loop {
            let values = self.ask(path, list).unwrap_or_default();
            if so(&values) {
                return values;
            }
            let log = std::fs::read_to_string(self.folder.path().join("log")).unwrap_or_default();
            assert!(begun.elapsed() < DISCOVERY_TIMEOUT, "not in time: {what}: {values:#?}\n{log}");
            std::thread::sleep(Duration::from_millis(100));
        }
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        // It may have ended by itself.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The values of a label of the targets of a job.
fn labels(targets: &[Value], job: &str, label: &str) -> BTreeSet<String> {
    let of_job = targets.iter().filter(|target| target["scrapePool"] == job);
    let label = format!("__meta_dockerswarm_{label}");
    of_job.map(|target| target["discoveredLabels"][&label].as_str().unwrap_or_default().to_owned()).collect()
}

fn set(values: &[&str]) -> BTreeSet<String> {
    values.iter().map(|value| (*value).to_owned()).collect()
}

#[test]
fn prometheus_discovers_nodes_services_and_tasks() {
    let folder = tempfile::tempdir().unwrap();
    let served = Served::new(folder.path()).unwrap();
    let post = |path: &str, body: Value| {
        let answer = ask(&served.socket, "POST", path, &body.to_string());
        assert!(answer.status < 300, "{path}: {}", answer.body);
    };
    post("/swarm/init", json!({"AdvertiseAddr": "10.77.0.11", "ListenAddr": "0.0.0.0:2377"}));
    served.block_on(served.cluster.add_node("node2", "10.77.0.12", Role::Worker)).unwrap().unwrap();
    post("/networks/create", json!({"Name": "back", "Driver": "overlay"}));
    post(
        "/services/create",
        json!({"Name": "web", "Labels": {"tier": "front"}, "TaskTemplate": {"ContainerSpec": {"Image": "web:1"},
            "Networks": [{"Target": "back"}]}, "Mode": {"Replicated": {"Replicas": 3}},
            "EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": 8080}]}}),
    );
    let job = |role: &str| {
        format!(
            "- job_name: {role}\n  dockerswarm_sd_configs:\n  - host: unix://{}\n    role: {role}\n    port: 9100\n    refresh_interval: 1s\n",
            served.socket.display()
        )
    };
    let prometheus = Prometheus::start(&["nodes", "services", "tasks"].map(job).concat());
    let targets = prometheus.until("three tasks, one service and two nodes are targets", |targets| {
        labels(targets, "tasks", "task_slot") == set(&["1", "2", "3"])
            && labels(targets, "services", "service_name") == set(&["web"])
            && labels(targets, "nodes", "node_hostname") == set(&["node1", "node2"])
    });
    assert_eq!(labels(&targets, "nodes", "node_address"), set(&["10.77.0.11", "10.77.0.12"]));
    assert_eq!(labels(&targets, "nodes", "node_role"), set(&["manager", "worker"]));
    assert_eq!(labels(&targets, "services", "service_label_tier"), set(&["front"]));
    assert_eq!(labels(&targets, "services", "service_endpoint_port_publish_mode"), set(&["ingress"]));
    assert_eq!(labels(&targets, "services", "network_name"), set(&["back", "ingress"]));
    assert_eq!(labels(&targets, "tasks", "task_state"), set(&["running"]));
    assert!(labels(&targets, "tasks", "network_name").contains("back"), "{targets:#?}");
    // What goes is a target no longer.
    let removed = ask(&served.socket, "DELETE", "/services/web", "");
    assert_eq!(removed.status, 200);
    prometheus
        .until("the service is a target no longer", |targets| labels(targets, "services", "service_name").is_empty());
}

/// The rules are of metrics that there are, and Prometheus takes them.
#[test]
fn the_alerts_are_rules_of_metrics_that_there_are() {
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/alerts.yml");
    let checked = Command::new("promtool").args(["check", "rules", file]).output().unwrap();
    assert!(checked.status.success(), "{}", String::from_utf8_lossy(&checked.stderr));
    let (page, rules) = (metrics::page(), std::fs::read_to_string(file).unwrap());
    let named: BTreeSet<_> = rules
        .split(|letter: char| !letter.is_ascii_lowercase() && letter != '_')
        .filter(|word| word.starts_with("mesh_"))
        .collect();
    assert!(named.len() > 5, "{named:?}");
    let missing: Vec<_> = named.iter().filter(|name| !page.contains(&format!("| `{name}` |"))).collect();
    assert!(missing.is_empty(), "{missing:?}");
}

#[test]
fn prometheus_reads_the_metrics_and_nothing_else_is_served_there() {
    crate::check_reference("metrics", &metrics::page());
    let folder = tempfile::tempdir().unwrap();
    let served = Served::new(folder.path()).unwrap();
    let post = |path: &str, body: Value| assert!(ask(&served.socket, "POST", path, &body.to_string()).status < 300);
    post("/swarm/init", json!({"AdvertiseAddr": "10.77.0.11", "ListenAddr": "0.0.0.0:2377"}));
    post("/services/create", json!({"Name": "web", "TaskTemplate": {"ContainerSpec": {"Image": "web:1"}}}));
    let counts = metrics::Counts {
        drops: vec![("NoBackend", 7)],
        counters: vec![("Forwarded", 8)],
        services: [("web".to_owned(), types::ServiceCounts { packets: 9, ..Default::default() })].into(),
        map_usage: vec![("FLOWS", 10, 1000)],
        dns_queries: vec![("refused", 11)],
        flows: vec![(["web", "db", "tcp", "5432", "connected"].map(String::from), 12)],
        requests: Vec::new(),
    };
    *served.cluster.counts.lock().unwrap() = counts;
    let address = served.listen_metrics().unwrap();
    let job = format!("- job_name: mesh\n  scrape_interval: 1s\n  static_configs: [{{targets: ['{address}']}}]\n");
    let prometheus = Prometheus::start(&job);
    for (query, value) in [
        (r#"mesh_dropped_packets_total{reason="NoBackend"}"#, "7"),
        (r#"mesh_packet_path_total{event="Forwarded"}"#, "8"),
        (r#"mesh_service_packets_total{service="web"}"#, "9"),
        (r#"mesh_map_entries{map="FLOWS"}/mesh_map_limit"#, "0.01"),
        (r#"mesh_dns_queries_total{outcome="refused"}"#, "11"),
        (r#"mesh_flows_total{source="web",destination="db",port="5432",outcome="connected"}"#, "12"),
        (r#"mesh_build_info{version!=""}"#, "1"),
        ("mesh_manager_is_leader", "1"),
        ("mesh_has_leader", "1"),
        (r#"mesh_managers{reachability="reachable"}"#, "1"),
        ("mesh_warnings", "0"),
        (r#"mesh_nodes{state="ready"}"#, "1"),
        (r#"mesh_service_tasks_running{service="web"}"#, "1"),
        (r#"mesh_service_tasks_desired{service="web"}"#, "1"),
    ] {
        let escaped: String = query.bytes().map(|byte| format!("%{byte:02x}")).collect();
        let path = format!("query?query={escaped}");
        prometheus.until_list(query, (&path, "result"), |series| matches!(series, [one] if one["value"][1] == value));
    }
    // Whoever reaches the port is nobody who may look further.
    let mut stream = TcpStream::connect(address).unwrap();
    stream.write_all(b"GET /info HTTP/1.0\r\nHost: m\r\n\r\n").unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    assert!(text.starts_with("HTTP/1.0 404"), "{text}");
}
