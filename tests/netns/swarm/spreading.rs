//! Replicas that have gathered on one node spread again, and a host says what would stop with it.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use harness::Testbed;
use harness::nodes::{NodeOptions, Nodes};

use super::{IMAGE, Traffic, identities, plan, swarm, swarm_on, turn};

fn attempt(nodes: &Nodes, line: &str) -> (String, bool) {
    let output = nodes.nodes[0].meshctl_command(&Vec::from_iter(line.split(' '))).unwrap().attempt().unwrap();
    (output.stdout + &output.stderr, output.status.success())
}

#[track_caller]
fn meshctl(nodes: &Nodes, line: &str) -> String {
    let (text, has_succeeded) = attempt(nodes, line);
    assert!(has_succeeded, "{line}: {text}");
    text
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_replica_leaves_a_node_that_has_all_unless_that_could_harm() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    meshctl(&nodes, "node update --availability pause node2");
    let staying = [
        ("chat", format!("-p 8081:7000 {IMAGE} --idle-ms 600000")),
        ("opted-out", format!("-l mesh.rebalance-seconds=0 {IMAGE}")),
        ("writer", format!("-l mesh.volumes=move --mount src=cache,dst=/cache {IMAGE}")),
        ("worker", format!("--entrypoint sh -t {IMAGE}")),
    ];
    for (name, rest) in staying.iter().chain([&("web", format!("-p 8080:7000 {IMAGE}"))]) {
        meshctl(&nodes, &format!("service create -d --no-resolve-image --replicas 2 --name {name} {rest}"));
        nodes.until_running(0, name, 2).unwrap();
    }
    let tasks = || Vec::from_iter(staying.iter().map(|(name, _)| identities(&nodes, 0, name).0));
    let talk = |mut stream: &TcpStream| {
        stream.write_all(b"\n").unwrap();
        BufReader::new(stream).lines().next().unwrap().unwrap()
    };
    let connect = || nodes.bed.clients[0].ns.enter(|| TcpStream::connect((nodes.nodes[0].host.ip4, 8081))).unwrap();
    nodes.until("chat answers", |_| Ok(connect().is_ok())).unwrap();
    // So many reach both replicas.
    let sessions = Vec::from_iter((0..24).map(|_| connect().unwrap()));
    sessions.iter().for_each(|session| drop(talk(session)));
    let (before, traffic) = (tasks(), Traffic::begin(&nodes, &[0, 1], 8080));

    meshctl(&nodes, "node update --availability active node2");
    std::thread::sleep(Duration::from_secs(40));
    let hosts = |nodes: &Nodes| Ok(BTreeSet::from_iter(nodes.running(0, "web")?.into_iter().map(|(_, host)| host)));
    nodes.until("web is on both nodes", |nodes| hosts(nodes).map(|hosts| hosts.len() == 2)).unwrap();
    std::thread::sleep(Duration::from_secs(8));
    traffic.assert_whole();
    assert_eq!(tasks(), before);
    sessions.iter().for_each(|session| drop(talk(session)));
    for (line, said) in
        [("service ps web", "moved from node1 to node2"), ("doctor --all", "on node2 has moved there from node1")]
    {
        let text = attempt(&nodes, line).0;
        assert!(text.contains(said), "{text}");
    }
}

/// The only other node that may take `port2` has its host port in use.
fn a_check_foresees_ports_and_jobs(nodes: &Nodes) {
    let create = "service create -q --no-resolve-image -p mode=host,published=8099,target=7000";
    meshctl(nodes, &format!("{create} --name port1 --constraint node.hostname==node1 {IMAGE}"));
    meshctl(nodes, &format!("{create} --name port2 --constraint node.hostname!=node3 {IMAGE}"));
    let job = "service create -d --no-resolve-image --mode replicated-job --constraint node.hostname==node2";
    meshctl(nodes, &format!("{job} --name job {IMAGE}"));
    nodes.until("the job runs", |nodes| Ok(attempt(nodes, "node drain --check node2").0.contains("job job"))).unwrap();
    let (verdict, is_safe) = attempt(nodes, "node drain --check node2");
    assert!(!is_safe && verdict.contains("port2 has no task") && verdict.contains("port already in use"), "{verdict}");
    meshctl(nodes, "service rm port1 port2 job");
}

#[test]
fn a_drain_says_what_would_stop_and_a_dead_host_is_one_finding_also_for_readers() {
    let _turn = turn();
    let bed = Testbed::new(&plan(3)).unwrap();
    let socket = bed.folder("readers").unwrap().join("docker.sock").display().to_string();
    let arguments = |at| Vec::from_iter((at == 0).then(|| format!("--read-only-socket={socket}")));
    let mut nodes = swarm_on(bed, 3, |at| NodeOptions { arguments: arguments(at), ..NodeOptions::default() });
    let file = format!(
        "services:
  web: {{image: '{IMAGE}', environment: [KEY=sesame], ports: ['8080:7000'], deploy: {{replicas: 3}}}}
  agent: {{image: '{IMAGE}', deploy: {{mode: global}}}}
  db: {{image: '{IMAGE}', volumes: ['data:/data'], deploy: {{labels: [mesh.volumes=wait], placement: {{constraints: [node.hostname==node3]}}}}}}
volumes: {{data: {{}}}}"
    );
    let deploy = nodes.nodes[0].meshctl_command(&["stack", "deploy", "--resolve-image", "never", "-c", "-", "shop"]);
    deploy.unwrap().input(file.as_bytes()).run().unwrap();
    nodes.docker(0, &["volume", "create", "spare"]).unwrap();
    meshctl(&nodes, "address add 192.0.2.200/24");

    assert!(meshctl(&nodes, "node drain node2").ends_with("The host can be switched off now.\n"));
    meshctl(&nodes, "node update --availability active node2");
    // Its tasks fail on the other nodes, until the swarm has forgotten the one that has run.
    let folder = nodes.nodes[1].root().join("only-here");
    std::fs::create_dir(&folder).unwrap();
    let options = format!("--restart-delay 0s --mount type=bind,readonly,src={},dst=/in", folder.display());
    meshctl(
        &nodes,
        &format!(
            "service create -q --no-resolve-image --name local --constraint node.hostname==node2 {options} {IMAGE}"
        ),
    );
    meshctl(&nodes, "service update -q --no-resolve-image --constraint-rm node.hostname==node2 local");
    meshctl(&nodes, "swarm update --task-history-limit 1");
    std::fs::remove_dir(folder).unwrap();
    let drain =
        nodes.nodes[0].meshctl_command(&["node", "drain", "--timeout", "8", "node2"]).unwrap().attempt().unwrap();
    assert!(
        !drain.status.success() && drain.stdout.ends_with("service local does not run on another node yet\n"),
        "{drain}"
    );
    meshctl(&nodes, "service rm local");
    meshctl(&nodes, "node update --availability active node2");
    a_check_foresees_ports_and_jobs(&nodes);
    let (verdict, is_safe) = attempt(&nodes, "node drain --check node3");
    assert!(!is_safe && verdict.lines().count() == 2 && verdict.contains("shop_db has no task"), "{verdict}");
    nodes.until("all is well", |nodes| Ok(attempt(nodes, "doctor").1)).unwrap();

    nodes.nodes[2].power_off(&nodes.bed).unwrap();
    nodes.until("node3 is down", |nodes| Ok(nodes.ask(0, "/nodes/node3")?["Status"]["State"] == "down")).unwrap();
    nodes.until_running(0, "shop_web", 3).unwrap();
    let (verdict, is_safe) = attempt(&nodes, "node drain --check node2");
    assert!(!is_safe && verdict.contains("loses its quorum: 1 of 3"), "{verdict}");

    let as_reader = |line: &str| {
        let command = nodes.nodes[0].typed(&format!("{} {line}", harness::program("meshctl").unwrap().display()));
        command.env("DOCKER_HOST", format!("unix://{socket}")).attempt().unwrap()
    };
    let report = as_reader("doctor").stdout;
    let of_node3 = report.lines().filter(|line| line.contains("BROKEN") || line.contains("warning"));
    let of_node3 = Vec::from_iter(of_node3.filter(|line| !line.contains("all replicas")));
    assert!(of_node3.len() == 1 && of_node3[0].contains("without a task: shop_db"), "{report}");
    for (line, shown) in
        [("explain shop_agent shop_web:7000", "shop_web"), ("volume ls", "spare"), ("stack history shop", "succeeded")]
    {
        let output = as_reader(line).stdout;
        assert!(
            output.contains(shown) && !output.contains("sesame") && !output.contains("read-only"),
            "{line}: {output}"
        );
    }
    for line in ["run shop_web true", "cp shop_web:/whoami -", "service restart shop_web"] {
        assert!(as_reader(line).stdout.contains("read-only"), "{line}");
    }
}
