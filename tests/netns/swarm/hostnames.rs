//! A node has its host's name at once, and follows a new one.

use harness::nodes::Nodes;

use super::{IMAGE, identities, nodes, swarm, turn};

const VOLUME: &str = "--mount src=db-{{.Node.Hostname}},dst=/data";

fn docker(nodes: &Nodes, at: usize, line: &str) -> String {
    nodes.docker(at, &Vec::from_iter(line.split(' '))).unwrap()
}

#[test]
fn a_node_can_be_named_as_soon_as_init_or_join_has_returned() {
    let _turn = turn();
    let nodes = nodes(3);
    let first = nodes.nodes[0].host.ip4;
    docker(&nodes, 0, &format!("swarm init --advertise-addr {first}"));
    assert_eq!(nodes.ask(0, "/nodes").unwrap()[0]["Description"]["Hostname"], "node1");
    for (at, role) in [(1, "worker"), (2, "manager")] {
        let (token, own) = (docker(&nodes, 0, &format!("swarm join-token -q {role}")), &nodes.nodes[at].host);
        docker(&nodes, at, &format!("swarm join --advertise-addr {} --token {token} {first}:2377", own.ip4));
        docker(&nodes, 0, &format!("node update --label-add role={role} {}", own.name));
    }
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_renamed_host_keeps_its_tasks_and_its_former_name_for_as_long_as_a_service_uses_that() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    docker(&nodes, 0, &format!("service create -d -q --name db --constraint node.hostname==node2 {VOLUME} {IMAGE}"));
    docker(
        &nodes,
        0,
        &format!("service create -d -q --name rest --mode global --constraint node.hostname!=node2 {IMAGE}"),
    );
    let tasks =
        || ["db", "rest"].map(|name| (nodes.until_running(0, name, 1).unwrap().len(), identities(&nodes, 0, name)));
    let (before, daemon) = (tasks(), nodes.nodes[1].pid().unwrap().to_string());
    nodes.nodes[1].ns().run(["nsenter", "--target", &daemon, "--uts", "hostname", "db1.example.org"]).unwrap();
    let doctor = || nodes.nodes[0].meshctl_command(&["doctor"]).unwrap().attempt().unwrap().stdout;
    nodes.until("doctor says so", |_| Ok(doctor().contains("was renamed from node2"))).unwrap();
    docker(&nodes, 0, "node inspect db1.example.org");
    assert_eq!(tasks(), before);
    docker(&nodes, 0, "service update -q --force db");
    assert_eq!(nodes.running(0, "db").unwrap()[0].1, "db1.example.org");
    assert_eq!(docker(&nodes, 1, "volume ls -q"), "db-node2");
    docker(&nodes, 0, "service scale -d db=0");
    nodes.until_running(0, "db", 0).unwrap();
    docker(&nodes, 1, "container prune -f");
    docker(&nodes, 1, "volume prune -f");
    assert_eq!(docker(&nodes, 1, "volume ls -q"), "db-node2");

    docker(&nodes, 0, "service rm db rest");
    let is_forgotten = |nodes: &Nodes| {
        let line = format!("service create -d -q --name probe --mode global --constraint node.hostname==node2 {IMAGE}");
        std::thread::sleep(std::time::Duration::from_secs(6));
        docker(nodes, 0, &line);
        std::thread::sleep(std::time::Duration::from_secs(1));
        let has_no_task = docker(nodes, 0, "service ps -q probe").is_empty();
        docker(nodes, 0, "service rm probe");
        Ok(has_no_task)
    };
    nodes.until("the former name matches no node", is_forgotten).unwrap();
}
