//! A real Prometheus scrapes real daemons and evaluates docs/alerts.yml.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, ensure};
use harness::nodes::{NodeOptions, Nodes};
use harness::{Proc, Testbed};
use serde_json::Value;

use super::{IMAGE, image, plan, turn, until_ready};

const RULES: &str = include_str!("../../../docs/alerts.yml");
pub(super) const METRICS_PORT: u16 = 9323;
/// The tests of sites make this one fire.
pub(super) const SITE_ALERT: &str = "MeshSiteCertificate";
/// In the client's namespace.
const PROMETHEUS: &str = "127.0.0.1:9090";

/// Starts Prometheus at the client, with the rules but without their delays.
pub(super) fn prometheus(nodes: &Nodes) -> Result<Proc> {
    let folder = nodes.bed.folder("prometheus")?;
    let rules: Vec<_> = RULES.lines().filter(|line| !line.trim_start().starts_with("for:")).collect();
    std::fs::write(folder.join("alerts.yml"), rules.join("\n"))?;
    let targets: Vec<_> = nodes.nodes.iter().map(|node| format!("{}:{METRICS_PORT}", node.host.ip4)).collect();
    let configuration = format!(
        "global: {{scrape_interval: 3s, evaluation_interval: 500ms}}\nrule_files: [alerts.yml]\n\
         scrape_configs: [{{job_name: mesh, static_configs: [{{targets: {targets:?}}}]}}]\n"
    );
    std::fs::write(folder.join("prometheus.yml"), configuration)?;
    let argv = ["prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=data", "--web.listen-address"];
    nodes.bed.clients[0].ns.command([&argv[..], &[PROMETHEUS]].concat()).dir(folder).spawn()
}

fn ask(nodes: &Nodes, path: &str) -> Result<Value> {
    let answer = nodes.bed.clients[0].ns.run(["curl", "-fsS", &format!("http://{PROMETHEUS}/api/v1/{path}")])?;
    Ok(serde_json::from_str::<Value>(&answer.stdout)?["data"].take())
}

/// The rules by name, once each has been evaluated without an error.
fn rules(nodes: &Nodes) -> Result<BTreeMap<String, Value>> {
    let groups = ask(nodes, "rules")?["groups"].take();
    let all = groups.as_array().context("no groups")?.iter().filter_map(|group| group["rules"].as_array()).flatten();
    let rules: BTreeMap<_, _> = all.map(|rule| (rule["name"].as_str().unwrap().to_owned(), rule.clone())).collect();
    ensure!(!rules.is_empty() && rules.values().all(|rule| rule["health"] == "ok"), "{rules:#?}");
    Ok(rules)
}

/// Waits until these alerts fire, each with a summary that has this text; returns their names.
#[track_caller]
pub(super) fn until_firing(nodes: &Nodes, expected: &[(&str, &str)]) -> Vec<String> {
    let fire = |nodes: &Nodes| {
        let rules = rules(nodes)?;
        for (name, text) in expected {
            let rule = rules.get(*name).context("no such rule")?;
            let mut alerts = rule["alerts"].as_array().into_iter().flatten();
            let says = |alert: &Value| alert["annotations"]["summary"].as_str().is_some_and(|it| it.contains(text));
            ensure!(rule["state"] == "firing" && alerts.any(says), "{rule:#}");
        }
        Ok(true)
    };
    nodes.until("the alerts fire", fire).unwrap();
    expected.iter().map(|(name, _)| (*name).to_owned()).collect()
}

/// Three managers with short-lived certificates, services that run and services that have completed.
fn healthy_swarm() -> Result<Nodes> {
    let arguments = vec!["--metrics-addr".to_owned(), format!("0.0.0.0:{METRICS_PORT}")];
    let runs = |_| NodeOptions { arguments: arguments.clone(), own_clock: true, ..NodeOptions::default() };
    let nodes = Nodes::start_on(Testbed::new(&plan(3))?, &image()?, runs)?;
    let address = |at: usize| nodes.nodes[at].host.ip4.to_string();
    nodes.docker(0, &["swarm", "init", "--advertise-addr", &address(0), "--cert-expiry", "24h"])?;
    let token = nodes.docker(0, &["swarm", "join-token", "-q", "manager"])?;
    for at in [1, 2] {
        nodes.docker(at, &["swarm", "join", "--token", &token, "--advertise-addr", &address(at), &address(0)])?;
    }
    until_ready(&nodes, 3);
    let create = |name: &str, options: &[&str], script: &str| {
        let fixed = ["service", "create", "-d", "--no-resolve-image", "--entrypoint", "sh", "--name", name];
        nodes.docker(0, &[&fixed[..], options, &[IMAGE, "-c", script]].concat())
    };
    create("pinned", &["--constraint", "node.hostname==node3", "-p", "8080:7000"], "exec /whoami")?;
    create("job", &["--mode", "replicated-job"], "true")?;
    create("global-job", &["--mode", "global-job"], "true")?;
    create("once", &["--restart-condition", "none"], "true")?;
    // It is due when the clocks have been moved on, and not before.
    let hour = jiff::Timestamp::now().as_second() / 3600 + 12;
    let schedule = format!("mesh.schedule=0 {} * * *", hour % 24);
    let nightly = ["--mode", "replicated-job", "--restart-condition", "none", "--label", &schedule];
    create("nightly", &[&nightly[..], &["--constraint", "node.hostname==node1"]].concat(), "false")?;
    let states = ["service", "ps", "--format", "{{.CurrentState}}", "job", "global-job", "once"];
    nodes.until("they complete", |nodes| Ok(nodes.docker(0, &states)?.matches("Complete").count() == 5))?;
    nodes.until_running(0, "pinned", 1)?;
    Ok(nodes)
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn no_alert_fires_on_a_healthy_swarm_and_each_on_a_broken_one() {
    let _turn = turn();
    let mut nodes = healthy_swarm().unwrap();
    let _prometheus = prometheus(&nodes).unwrap();
    // Each manager reports the five services.
    let count = "query?query=count(mesh_service_tasks_desired)";
    nodes.until("all are scraped", |nodes| Ok(ask(nodes, count)?["result"][0]["value"][1] == "15")).unwrap();
    let earlier = rules(&nodes).unwrap();
    let are_silent = |nodes: &Nodes| {
        let rules = rules(nodes)?;
        let alerts: Vec<_> = rules.values().filter_map(|rule| rule["alerts"].as_array()).flatten().collect();
        ensure!(alerts.is_empty(), "{alerts:#?}");
        Ok(rules.iter().all(|(name, rule)| rule["lastEvaluation"] != earlier[name]["lastEvaluation"]))
    };
    nodes.until("no alert fires", are_silent).unwrap();

    // Nearly as many addresses as LOCAL_ADDRS holds.
    let add = |number: u32| format!("address add 198.18.{}.{}/32 dev many", number / 250, 1 + number % 250);
    let link = ["link add many type veth peer name more".to_owned(), "link set many up".to_owned()];
    nodes.nodes[1].ns().ip(&link.into_iter().chain((0..950).map(add)).collect::<Vec<_>>()).unwrap();
    let lonely = "service create -q --no-resolve-image --name lonely --constraint node.hostname==node1 --mount src=data,dst=/data";
    nodes.docker(0, &Vec::from_iter(lonely.split(' ').chain(["-l", "mesh.volumes.standby=1m", IMAGE]))).unwrap();
    // A manager is lost, and so renews no certificate in the hours that pass.
    nodes.nodes[2].kill_all().unwrap();
    nodes.nodes.iter().try_for_each(|node| node.set_clock(21 * 3600)).unwrap();
    let mut fired = BTreeSet::from_iter(until_firing(
        &nodes,
        &[
            ("MeshManagerSilent", "1 managers"),
            ("MeshNodeDown", "1 nodes"),
            ("MeshStandbyLate", "lonely.1"),
            ("MeshNodeNotScraped", "192.0.2.3:9323"),
            ("MeshTasksMissing", "pinned runs 0 tasks"),
            ("MeshScheduledJobFails", "nightly: run_failed"),
            ("MeshNodeProblem", "node3: silent"),
            ("MeshCertificateEnds", "node3"),
            ("MeshMapFull", "LOCAL_ADDRS"),
        ],
    ));
    nodes.nodes[1].kill_all().unwrap();
    fired.extend(until_firing(&nodes, &[("MeshNoLeader", ""), ("MeshNodeWarns", "")]));
    fired.insert(SITE_ALERT.to_owned());
    assert_eq!(fired, earlier.into_keys().collect(), "a rule is not tested");

    // Nobody is left to report that there is no leader.
    nodes.nodes[0].kill_all().unwrap();
    let evaluated = |nodes: &Nodes| Ok(rules(nodes)?["MeshNodeWarns"]["state"] == "inactive");
    nodes.until("the last manager's metrics are gone", evaluated).unwrap();
    until_firing(&nodes, &[("MeshNoLeader", "")]);
}
