//! Rules between services, and the flows that show them at work.

use std::net::{IpAddr, TcpStream};

use harness::clients::{Ping, ask, ping};
use harness::nodes::Nodes;
use harness::{Netns, Transport};
use serde_json::Value;

use super::slots::docker;
use super::{IMAGE, TARGET, swarm, turn};

const PORT: u16 = 8080;

/// Both outputs of meshctl on the manager, and whether it has succeeded.
#[track_caller]
pub(super) fn meshctl(nodes: &Nodes, line: &str) -> (String, bool) {
    let arguments: Vec<_> = line.split(' ').collect();
    let output = nodes.nodes[0].meshctl_command(&arguments).unwrap().attempt().unwrap();
    (output.stdout + &output.stderr, output.status.success())
}

/// Waits until one line of a command's output has all the parts; whether the command has succeeded then.
#[track_caller]
pub(super) fn until_line(nodes: &Nodes, line: &str, parts: &[&str]) -> bool {
    let mut succeeded = false;
    let has_line = |nodes: &Nodes| {
        let text;
        (text, succeeded) = meshctl(nodes, line);
        anyhow::ensure!(text.lines().any(|line| parts.iter().all(|part| line.contains(part))), "{text}");
        Ok(true)
    };
    nodes.until(&format!("{line} says {parts:?}"), has_line).unwrap();
    succeeded
}

/// Creates a service with one task on a node; the task's namespace.
pub(super) fn task(nodes: &Nodes, name: &str, at: usize, more: &str) -> Netns {
    let place = format!("--constraint node.hostname=={}", nodes.nodes[at].host.name);
    docker(nodes, &format!("service create -d -q --name {name} --network net {place} {more}{IMAGE}"));
    nodes.until_running(0, name, 1).unwrap();
    let id = nodes.docker(at, &["ps", "-q", "-f", &format!("name={name}.1")]).unwrap();
    let pid = nodes.docker(at, &["inspect", "-f", "{{.State.Pid}}", &id]).unwrap();
    Netns::at(format!("/proc/{pid}/ns/net").as_ref())
}

/// The VIPs and the task's addresses of `db`, in both families.
fn addresses(nodes: &Nodes, from: &Netns) -> Vec<IpAddr> {
    let resolve = |name| nodes.nodes[0].resolve(&from.path(), name);
    nodes.until("db resolves", |_| Ok(resolve("db")?.len() == 2 && resolve("tasks.db")?.len() == 2)).unwrap();
    [resolve("db").unwrap(), resolve("tasks.db").unwrap()].concat()
}

/// Waits until each way from a task to `db` is open, or each is closed.
#[track_caller]
fn until_reaches(nodes: &Nodes, from: &Netns, db: &[IpAddr], is_open: bool) {
    let published = nodes.nodes.iter().map(|node| (IpAddr::from(node.host.ip4), PORT, Transport::Tcp));
    let inside = db.iter().flat_map(|to| [Transport::Tcp, Transport::Udp].map(|transport| (*to, TARGET, transport)));
    for (to, port, transport) in inside.chain(published) {
        let is_as_expected = |_: &Nodes| match ask(from, transport, to, port) {
            Ok(_) => Ok(is_open),
            // A denial is an answer, not a timeout.
            Err(error) if format!("{error:#}").contains("temporarily") || is_open => Err(error),
            Err(error) => Ok(!format!("{error:#}").contains("timed out")),
        };
        nodes.until_safe(&format!("{transport:?} to {to} port {port} is open: {is_open}"), is_as_expected).unwrap();
    }
    for to in &db[2..] {
        assert_eq!(ping(from, *to, &Ping { count: 1, ..Ping::default() }).unwrap().is_whole(), is_open, "{to}");
    }
}

#[test]
fn a_label_closes_every_way_to_a_service_and_flows_show_who_knocks() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    docker(&nodes, "network create -d overlay --attachable --ipv6 --subnet 10.9.0.0/24 --subnet fd09::/64 net");
    let db = task(&nodes, "db", 1, &format!("-p {PORT}:{TARGET} "));
    let [web, far, near] = [("shop_web", 0), ("far", 0), ("near", 1)].map(|(name, at)| task(&nodes, name, at, ""));
    let to = addresses(&nodes, &web);
    until_reaches(&nodes, &web, &to, true);
    until_line(&nodes, "flows --service db", &["shop_web", "db", "7000/udp"]);
    docker(&nodes, &format!("service create -d -q --name job --mode replicated-job --entrypoint sh {IMAGE} -c :"));
    until_line(&nodes, "flows --suggest", &["mode=audit --label-add mesh.allow-from= job"]);
    until_line(&nodes, "flows --suggest", &["mode=audit --label-add mesh.allow-from=shop_web db"]);

    let pools = [&near, &web].map(|from| from.enter(|| TcpStream::connect((to[0], TARGET))).unwrap().unwrap());
    let (said, _) = meshctl(
        &nodes,
        "service update -d --label-add mesh.allow-from=shop_*,web,gone --label-add mesh.allow-from-mode=audit db",
    );
    assert!(said.contains("names gone, and there is no such service"), "{said}");
    assert!(said.contains("give its full name, STACK_web"), "{said}");
    assert!(said.contains("near has connections open to db") && !said.contains("shop_web has"), "{said}");
    until_line(&nodes, "doctor", &["near has connections open to db", "after the audit"]);
    drop(pools);
    let is_audited = |nodes: &Nodes| {
        ask(&far, Transport::Tcp, to[0], TARGET)?;
        Ok(meshctl(nodes, "flows --drops").0.contains("would be NotAllowed"))
    };
    nodes.until("far is audited", is_audited).unwrap();

    until_line(&nodes, "doctor", &["far has called db", "after the audit"]);
    let (said, _) = meshctl(&nodes, "service update -d --label-rm mesh.allow-from-mode db");
    assert!(said.contains("far has called db"), "{said}");
    [&far, &near].into_iter().for_each(|from| until_reaches(&nodes, from, &to, false));
    [&web, &db].into_iter().for_each(|from| until_reaches(&nodes, from, &to, true));
    ask(&nodes.bed.clients[0].ns, Transport::Tcp, nodes.nodes[0].host.ip4, PORT).unwrap();
    until_line(&nodes, "flows --drops", &["near", "db", "7000/tcp", "NotAllowed"]);
    assert!(!until_line(&nodes, "explain far db:7000", &["BROKEN", "rule", "does not allow far"]));
    assert!(until_line(&nodes, "explain shop_web db:7000", &["ok", "resolves to", "allows shop_web", "7000/tcp"]));
    until_line(&nodes, "maps dump SERVICES --names", &["db.1", "node2", "100 %"]);
    until_line(&nodes, "maps dump RULES --names", &["shop_web", " db"]);

    // The network's rule is the default, and the replies to a closed service's datagrams arrive.
    assert!(meshctl(&nodes, "service update -d --label-rm mesh.allow-from db").0.contains("loses its label"));
    assert!(meshctl(&nodes, "network update --label-add mesh.allow-from=far net").1);
    until_reaches(&nodes, &far, &to, true);
    until_reaches(&nodes, &web, &to, false);
    check_container(&nodes, &far, &web);
    check_former_port(&nodes, &web, &far);
    let (said, succeeded) = meshctl(&nodes, "network update --label-add mesh.allow-from=a;b net");
    assert!(!succeeded && said.contains("\"a;b\""), "{said}");
    assert!(meshctl(&nodes, "network update --label-rm mesh.allow-from net").1);
    until_reaches(&nodes, &near, &to, true);
    check_refusals_and_silence(nodes, &web, to[0]);
}

/// A standalone container has the rule of its network, also at its published port.
fn check_container(nodes: &Nodes, allowed: &Netns, denied: &Netns) {
    let (node, port) = (&nodes.nodes[1], format!("8300:{TARGET}"));
    let run = ["run", "-d", "--name", "alone", "--network", "net", "-p", &port];
    let said = node.refused(&[&run[..], &["--label", "mesh.allow-from=far", IMAGE]].concat()).unwrap();
    assert!(said.contains("give it to its network"), "{said}");
    node.docker(&[&run[..], &[IMAGE]].concat()).unwrap();
    let reaches = |from| ask(from, Transport::Tcp, node.host.ip4, 8300).is_ok();
    nodes
        .until_safe("only one reaches the container", |_| Ok(!reaches(denied) && reaches(allowed) && !reaches(denied)))
        .unwrap();
    assert!(!until_line(nodes, "explain shop_web alone:7000", &["network net has", "does not allow shop_web"]));
    until_line(nodes, "explain far alone:7000", &["it listens on 7000/tcp"]);
    node.docker(&["stop", "-t", "0", "alone"]).unwrap();
    assert!(!until_line(nodes, "explain far alone:7000", &["BROKEN", "container:alone does not run"]));
}

/// A task keeps its rule at a port that its service no longer has.
fn check_former_port(nodes: &Nodes, allowed: &Netns, denied: &Netns) {
    let port = |number: u16| format!("mode=host,published={number},target={TARGET}");
    task(nodes, "old", 1, &format!("--label mesh.allow-from=shop_web -p {} ", port(8601)));
    let reaches = |from| ask(from, Transport::Tcp, nodes.nodes[1].host.ip4, 8601).is_ok();
    nodes.until_safe("only one reaches the port", |_| Ok(reaches(allowed) && !reaches(denied))).unwrap();
    // Another node has the same port for a service without a rule, and a third port for one without a network.
    task(nodes, "open", 0, &format!("-p {} ", port(8601)));
    let bare = format!("--label mesh.allow-from=shop_web --constraint node.hostname==node2 -p {}", port(8603));
    docker(nodes, &format!("service create -d -q --name bare {bare} {IMAGE}"));
    let at = |from, node: usize, port| ask(from, Transport::Tcp, nodes.nodes[node].host.ip4, port).is_ok();
    nodes
        .until_safe("each port has its own rule", |_| {
            Ok(at(denied, 0, 8601) && at(allowed, 1, 8603) && !at(denied, 1, 8603))
        })
        .unwrap();
    task(nodes, "any", 1, &format!("--label mesh.allow-from=shop_web -p mode=host,target={TARGET} "));
    let status = &nodes.ask(0, &format!("/tasks/{}", docker(nodes, "service ps -q any"))).unwrap()["Status"];
    let chosen = u16::try_from(status["PortStatus"]["Ports"][0]["PublishedPort"].as_u64().unwrap()).unwrap();
    nodes
        .until_safe("a port that its node has chosen is guarded", |_| {
            Ok(at(allowed, 1, chosen) && !at(denied, 1, chosen))
        })
        .unwrap();
    until_line(nodes, "doctor", &["any has refused", "in the last minute"]);
    assert!(until_line(nodes, &format!("explain outside any:{chosen}"), &["leads to port 7000"]));
    let address = nodes.nodes[1].host.ip4;
    assert!(!until_line(
        nodes,
        &format!("explain open {address}:{chosen}"),
        &["service any has", "does not allow open"]
    ));
    until_line(nodes, "explain open bare", &["rule", "does not allow open"]);
    until_line(nodes, "flows --suggest --service any", &["# meshctl", "replaces its rule at once"]);
    let client = &nodes.bed.clients[0];
    assert!(meshctl(nodes, &format!("firewall ban --all-nodes {}", client.ip4)).1);
    nodes.until_safe("the ban holds", |_| Ok(!at(&client.ns, 1, chosen))).unwrap();
    until_line(nodes, &format!("explain outside any:{chosen}"), &["dropped in the last minute", "Banned"]);
    // The successor fails, so the task stays.
    let change = format!("--publish-rm {} --publish-add {}", port(8601), port(8602));
    docker(nodes, &format!("service update -d --update-order start-first --entrypoint absent {change} old"));
    until_line(nodes, "doctor", &["old: its update is paused"]);
    assert!(reaches(allowed) && !reaches(denied));
}

fn check_refusals_and_silence(mut nodes: Nodes, web: &Netns, db: IpAddr) {
    let flows = |nodes: &Nodes| -> Value {
        serde_json::from_str(&nodes.nodes[0].meshctl(&["flows", "-o", "json"]).unwrap()).unwrap()
    };
    (0..3).for_each(|_| drop(ask(web, Transport::Tcp, db, 81).unwrap_err()));
    let is_counted = |nodes: &Nodes| {
        let flows = flows(nodes);
        let flow = flows["Flows"].as_array().unwrap().iter().find(|flow| flow["Port"] == 81);
        anyhow::ensure!(flow.is_some_and(|it| it["Connections"] == 3 && it["Refused"] == 3), "{flow:?}");
        Ok(true)
    };
    nodes.until("the refusals are counted", is_counted).unwrap();
    nodes.nodes[1].kill().unwrap();
    let flows = flows(&nodes);
    assert!(flows["SilentNodes"]["node2"].is_string() && flows["Flows"][0].is_object(), "{flows}");
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_dry_run_names_whom_the_deployment_would_cut_off() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let file = nodes.bed.folder("stack").unwrap().join("stack.yml");
    let deploy = |flag: &str, key: &str, more: &str, labels: &str| {
        let networks = format!("networks: {{default: {{name: net, labels: {{{labels}}}}}, new: {{}}}}");
        std::fs::write(&file, format!("services: {{{key}: {{image: '{IMAGE}', {more}}}}}\n{networks}")).unwrap();
        meshctl(&nodes, &format!("stack deploy --resolve-image=never --prune {flag} -c {} s", file.display()))
    };
    assert!(deploy("--detach=false", "db", "", "").1);
    let client = task(&nodes, "stat", 0, "--label mesh.allow-from=s_db ");
    let db = nodes.nodes[0].resolve(&client.path(), "db").unwrap()[0];
    nodes.until("db answers", |_| ask(&client, Transport::Udp, db, TARGET).map(|_| true)).unwrap();
    until_line(&nodes, "flows", &["stat", "s_db"]);
    for (key, more, labels, expected) in [
        ("db", "deploy: {labels: {mesh.allow-from: ''}}", "", "stat has called s_db: service s_db denies"),
        ("db", "", "mesh.allow-from: 's_*'", "give network net the label mesh.allow-from=s_*,stat"),
        ("db", "", "mesh.allow-from: 'stat,db'", "give its full name"),
        ("db", "networks: [new]", "", "stat has called s_db: they no longer share a network"),
        ("pg", "", "", "stat has called s_db: that service is removed"),
        ("pg", "", "", "service stat: label mesh.allow-from names s_db, and there is no such service"),
    ] {
        let (said, succeeded) = deploy("--dry-run", key, more, labels);
        assert!(succeeded && said.contains(expected), "{expected}: {said}");
    }
    let (said, succeeded) = deploy("--dry-run", "db", "", "mesh.allow-from: stat");
    assert!(succeeded && !said.contains("WARNING"), "{said}");
    assert!(!deploy("--dry-run", "db", "", "mesh.allow-from: 'a;b'").1);
    assert!(until_line(&nodes, "explain stat db:7000", &["no rule applies"]));
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_client_that_both_files_allow_gets_in_during_a_failed_deployment_and_after_its_rollback() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let file = nodes.bed.folder("stack").unwrap().join("stack.yml");
    let deploy = |flag: &str, code: u8, own: &str, default: &str| {
        let job = format!("entrypoint: [sh, -c, 'exit {code}'], deploy: {{restart_policy: {{condition: none}}}}");
        let api = format!(
            "depends_on: {{job: {{condition: service_completed_successfully}}}}, deploy: {{labels: {{{own}}}}}"
        );
        let services = format!("services: {{job: {{image: '{IMAGE}', {job}}}, api: {{image: '{IMAGE}', {api}}}}}");
        std::fs::write(&file, format!("{services}\nnetworks: {{default: {{name: net, labels: {{{default}}}}}}}"))
            .unwrap();
        meshctl(&nodes, &format!("stack deploy --resolve-image=never {flag} -c {} s", file.display()))
    };
    assert!(deploy("--detach=false", 0, "", "").1);
    task(&nodes, "ext", 0, "");
    for (flag, verdict) in [("--rollback-on-failure", "no rule applies"), ("--detach=false", "allows ext")] {
        let (said, succeeded) = deploy(flag, 1, "mesh.allow-from: ext", "mesh.allow-from: 's_*'");
        assert!(!succeeded && said.contains("Updating the rule of service s_api\nUpdating network net"), "{said}");
        assert!(until_line(&nodes, "explain ext api:7000", &[verdict]), "{said}");
    }
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn an_acl_that_keeps_a_task_out_is_named_and_a_wrong_name_outlasts_the_minute() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    docker(&nodes, "network create -d overlay net");
    task(&nodes, "api", 0, &format!("-p {PORT}:{TARGET} --label mesh.port.{PORT}.allow=203.0.113.1 "));
    let (web, address) = (task(&nodes, "web", 1, ""), nodes.nodes[0].host.ip4);
    assert!(nodes.nodes[1].resolve(&web.path(), "tpyo").unwrap_or_default().is_empty());
    assert!(ask(&web, Transport::Tcp, address, PORT).is_err());
    let cause = ["web calls api at 8080/tcp", "allow=203.0.113.1 keeps"];
    until_line(&nodes, "doctor", &cause);
    assert!(!until_line(&nodes, &format!("explain web {address}:{PORT}"), &cause));
    std::thread::sleep(std::time::Duration::from_secs(65));
    until_line(&nodes, "doctor", &["web could not resolve tpyo"]);
}
