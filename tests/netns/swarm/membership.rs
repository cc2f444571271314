//! Joining, role changes and leaving.

use harness::meshd::files_below;
use harness::nodes::{Node, Nodes};

use super::{agree, nodes, swarm, turn};

/// Host names by a column of `docker node ls`.
fn column(nodes: &Nodes, at: usize, field: &str) -> Vec<(String, String)> {
    let format = format!("{{{{.Hostname}}}}={{{{.{field}}}}}");
    let text = nodes.docker(at, &["node", "ls", "--format", &format]).unwrap();
    let mut rows: Vec<_> = text
        .lines()
        .filter_map(|row| row.split_once('='))
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect();
    rows.sort();
    rows
}

fn rows(rows: &[(&str, &str)]) -> Vec<(String, String)> {
    rows.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

#[track_caller]
fn until_column(nodes: &Nodes, at: usize, field: &str, wanted: &[(&str, &str)]) {
    let what = format!("{field} is {wanted:?}");
    nodes.until(&what, |nodes| Ok(column(nodes, at, field) == rows(wanted))).unwrap();
}

#[track_caller]
fn assert_refused(nodes: &Nodes, at: usize, arguments: &[&str], needle: &str) {
    let said = nodes.nodes[at].refused(arguments).unwrap();
    assert!(said.contains(needle), "docker {} says: {said}", arguments.join(" "));
}

/// A node that has left has nothing of the swarm.
#[track_caller]
fn assert_nothing_left(nodes: &Nodes, at: usize) {
    let node = &nodes.nodes[at];
    assert_eq!(node.links().unwrap(), Vec::<String>::new(), "interfaces of {}", node.host.name);
    assert_eq!(node.pinned(), Vec::<std::path::PathBuf>::new(), "pins of {}", node.host.name);
    assert_eq!(node.mounts().unwrap(), Vec::<std::path::PathBuf>::new(), "mounts of {}", node.host.name);
    assert_eq!(node.processes().unwrap(), Vec::<i32>::new(), "processes of {}", node.host.name);
    assert_eq!(node.holders().unwrap(), Vec::<i32>::new(), "holders of the place of {}", node.host.name);
}

/// Restarts a node that knows this manager alone.
#[track_caller]
fn forget_managers(node: &mut Node, but: &str) {
    node.terminate().unwrap();
    let path = node.state_dir().join("node.json");
    let mut kept: serde_json::Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
    kept["managers"].as_array_mut().unwrap().retain(|manager| manager["address"] == but);
    assert_eq!(kept["managers"].as_array().unwrap().len(), 1);
    std::fs::write(&path, kept.to_string()).unwrap();
    node.start().unwrap();
}

/// What was asked for while nobody led may have happened all the same.
#[track_caller]
fn demote(nodes: &Nodes, at: usize, names: &[&str]) {
    for name in names {
        let role = ["node", "inspect", name, "--format", "{{.Spec.Role}}"];
        nodes
            .until("it is demoted", |nodes| {
                Ok(nodes.docker(at, &["node", "demote", name]).is_ok() || nodes.docker(0, &role)? == "worker")
            })
            .unwrap();
    }
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_leader_that_is_demoted_while_it_is_cut_off_becomes_a_worker() {
    let _turn = turn();
    let nodes = swarm(3, 3);
    let leader = nodes.leader(0).unwrap();
    let other = usize::from(leader == 0);
    let name = nodes.nodes[leader].host.name.clone();
    nodes.nodes[leader].unplug(&nodes.bed).unwrap();
    nodes.until("it is demoted", |nodes| Ok(nodes.docker(other, &["node", "demote", &name]).is_ok())).unwrap();
    nodes.nodes[leader].plug(&nodes.bed).unwrap();
    let role = ["info", "--format", "{{.Swarm.ControlAvailable}}"];
    nodes.until("it is a worker", |nodes| Ok(nodes.docker(leader, &role)? == "false")).unwrap();
    let state = ["node", "inspect", &name, "--format", "{{.Status.State}}"];
    nodes.until("it is ready", |nodes| Ok(nodes.docker(other, &state)? == "ready")).unwrap();
}

/// A manager gets no vote while its port is closed, and the last voter may leave meanwhile.
#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_manager_that_gets_no_vote_is_in_no_swarm_and_says_why() {
    let _turn = turn();
    let nodes = nodes(2);
    let address = nodes.nodes[0].host.ip4.to_string();
    nodes.nodes[1].ns().run("iptables -A INPUT -p tcp --dport 2377 -j DROP".split(' ')).unwrap();
    for (does_swarm_end, cause) in [(true, "no manager of the swarm answers"), (false, "Open this port")] {
        nodes.docker(0, &["swarm", "init", "--advertise-addr", &address]).unwrap();
        let token = nodes.docker(0, &["swarm", "join-token", "-q", "manager"]).unwrap();
        let join = ["swarm", "join", "--token", &token, &format!("{address}:2377")];
        let joins = nodes.nodes[1].command(&join).spawn().unwrap();
        let states = ["node", "ls", "--format", "{{.Status}}"];
        nodes.until("it has registered", |nodes| Ok(nodes.docker(0, &states)? == "Ready\nReady")).unwrap();
        if does_swarm_end {
            nodes.docker(0, &["swarm", "leave", "--force"]).unwrap();
        }
        let said = joins.wait(std::time::Duration::from_secs(60)).unwrap();
        assert!(!said.status.success() && said.stderr.contains(cause), "{said}");
        assert_eq!(nodes.docker(1, &["info", "--format", "{{.Swarm.LocalNodeState}}"]).unwrap(), "inactive");
        assert_nothing_left(&nodes, 1);
    }
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_clone_of_a_worker_gets_no_tasks_and_is_named() {
    let _turn = turn();
    let mut nodes = nodes(3);
    let address = |nodes: &Nodes, at: usize| nodes.nodes[at].host.ip4.to_string();
    nodes.docker(0, &["swarm", "init", "--advertise-addr", &address(&nodes, 0)]).unwrap();
    let token = nodes.docker(0, &["swarm", "join-token", "-q", "worker"]).unwrap();
    nodes.docker(1, &["swarm", "join", "--token", &token, &address(&nodes, 0)]).unwrap();
    nodes.docker(0, &["service", "create", "-d", "--name", "web", "--mode", "global", super::IMAGE]).unwrap();
    let tasks = nodes.until_running(0, "web", 2).unwrap();

    nodes.nodes[2].terminate().unwrap();
    let [from, to] = [1, 2].map(|at| nodes.nodes[at].state_dir().display().to_string());
    nodes.nodes[2].ns().run(["cp", "-aT", &from, &to]).unwrap();
    nodes.nodes[2].start().unwrap();
    let warnings = |nodes: &Nodes, at| nodes.docker(at, &["info", "--format", "{{.Warnings}}"]);
    let named = format!("{} is accepted, and {} is refused", address(&nodes, 1), address(&nodes, 2));
    for at in [0, 2] {
        nodes.until("the clone is named", |nodes| Ok(warnings(nodes, at)?.contains(&named))).unwrap();
    }
    assert_eq!(nodes.docker(2, &["ps", "-q"]).unwrap(), "");
    nodes.docker(2, &["swarm", "leave"]).unwrap();
    nodes.until("the warning ends", |nodes| Ok(!warnings(nodes, 0)?.contains(&named))).unwrap();
    assert_eq!(nodes.running(0, "web").unwrap(), tasks);
}

/// A node that names an address of another joins nothing, and nothing of it stays in the list.
#[track_caller]
fn check_join_elsewhere(nodes: &Nodes, token: &str, manager: &str) {
    let elsewhere = ["swarm", "join", "--token", token, "--listen-addr", "192.0.2.99:2377", manager];
    assert_refused(nodes, 1, &elsewhere, "192.0.2.99 is not an address of this node");
    assert_eq!(nodes.docker(0, &["node", "ls", "-q"]).unwrap().lines().count(), 1);
}

#[test]
fn nodes_join_change_their_role_and_leave_nothing_behind() {
    let _turn = turn();
    let mut nodes = nodes(4);
    let manager = format!("{}:2377", nodes.nodes[0].host.ip4);
    assert_refused(&nodes, 0, &["node", "ls"], "This node is not a swarm manager");
    nodes.docker(0, &["swarm", "init", "--advertise-addr", &nodes.nodes[0].host.ip4.to_string()]).unwrap();
    assert_refused(&nodes, 0, &["swarm", "init"], "This node is already part of a swarm");
    let worker = nodes.docker(0, &["swarm", "join-token", "-q", "worker"]).unwrap();

    // A token that is cut short, and one whose secret is another.
    assert_refused(&nodes, 1, &["swarm", "join", "--token", &worker[..40], &manager], "invalid join token");
    let (fixed, secret) = worker.rsplit_once('-').unwrap();
    let wrong = format!("{fixed}-{}", "0".repeat(secret.len()));
    assert_refused(&nodes, 1, &["swarm", "join", "--token", &wrong, &manager], "token");

    check_join_elsewhere(&nodes, &worker, &manager);
    nodes.docker(1, &["swarm", "join", "--token", &worker, &manager]).unwrap();
    let token = nodes.docker(0, &["swarm", "join-token", "-q", "manager"]).unwrap();
    nodes.docker(2, &["swarm", "join", "--token", &token, &manager]).unwrap();
    // By one that follows, once it has caught up.
    nodes.until("the new manager answers", |nodes| Ok(nodes.docker(2, &["node", "ls", "-q"]).is_ok())).unwrap();
    let follower = format!("{}:2377", nodes.nodes[2].host.ip4);
    nodes.docker(3, &["swarm", "join", "--token", &token, &follower]).unwrap();
    let all_ready = [("node1", "Ready"), ("node2", "Ready"), ("node3", "Ready"), ("node4", "Ready")];
    until_column(&nodes, 0, "Status", &all_ready);
    let standing = [("node1", "Leader"), ("node2", ""), ("node3", "Reachable"), ("node4", "Reachable")];
    until_column(&nodes, 2, "ManagerStatus", &standing);
    assert_refused(&nodes, 1, &["node", "ls"], "This node is not a swarm manager");

    // Whoever changes a node between the CLI's look at it and its word is ahead of it, as in Swarm.
    nodes.until("it is promoted", |nodes| nodes.docker(2, &["node", "promote", "node2"]).map(|_| true)).unwrap();
    until_column(
        &nodes,
        0,
        "ManagerStatus",
        &[("node1", "Leader"), ("node2", "Reachable"), ("node3", "Reachable"), ("node4", "Reachable")],
    );
    nodes
        .until("the promoted node answers", |nodes| Ok(nodes.docker(1, &["node", "ls", "-q"])?.lines().count() == 4))
        .unwrap();
    // The one that is asked last: a worker takes no orders.
    demote(&nodes, 1, &["node4", "node2"]);
    until_column(
        &nodes,
        0,
        "ManagerStatus",
        &[("node1", "Leader"), ("node2", ""), ("node3", "Reachable"), ("node4", "")],
    );
    nodes.until("the demoted node is a worker", |nodes| Ok(nodes.nodes[1].docker(&["node", "ls"]).is_err())).unwrap();

    // Of the managers that a node knew one is left, and does not lead: it finds the leader all the same.
    forget_managers(&mut nodes.nodes[3], &follower);

    // With a task on every node, so that there is something to leave.
    nodes.docker(0, &["network", "create", "-d", "overlay", "net"]).unwrap();
    let create =
        ["service", "create", "-q", "-d", "--mode", "global", "--network", "net", "--name", "all", super::IMAGE];
    nodes.docker(0, &create).unwrap();
    nodes.until_running(0, "all", 4).unwrap();

    nodes.docker(0, &["node", "update", "--availability", "drain", "node4"]).unwrap();
    let left = nodes.until_running(0, "all", 3).unwrap();
    assert!(left.iter().all(|(_, node)| node != "node4"), "{left:?}");
    nodes.until("the drained node has no task", |nodes| Ok(nodes.nodes[3].spaces()?.is_empty())).unwrap();
    nodes.docker(0, &["node", "update", "--availability", "active", "node4"]).unwrap();
    nodes.until_running(0, "all", 4).unwrap();
    agree(&nodes, 0);

    assert_refused(&nodes, 0, &["node", "rm", "node4"], "is not down and can't be removed");
    nodes.docker(3, &["swarm", "leave"]).unwrap();
    assert_nothing_left(&nodes, 3);
    until_column(&nodes, 0, "Status", &[("node1", "Ready"), ("node2", "Ready"), ("node3", "Ready"), ("node4", "Down")]);
    nodes.docker(0, &["node", "rm", "node4"]).unwrap();
    until_column(&nodes, 0, "Status", &[("node1", "Ready"), ("node2", "Ready"), ("node3", "Ready")]);

    // It may come again, as a node that nobody knows.
    nodes.docker(3, &["swarm", "join", "--token", &worker, &manager]).unwrap();
    nodes.until_running(0, "all", 4).unwrap();
    nodes.docker(0, &["node", "rm", "--force", "node4"]).unwrap();

    // The leader steps down, and the other manager goes on alone.
    nodes.docker(0, &["node", "demote", "node1"]).unwrap();
    until_column(&nodes, 2, "ManagerStatus", &[("node1", ""), ("node2", ""), ("node3", "Leader")]);
    assert_refused(&nodes, 2, &["swarm", "leave"], "--force");
    for (at, force) in [(0, None), (1, None), (2, Some("--force"))] {
        nodes.docker(at, &["swarm", "leave"].into_iter().chain(force).collect::<Vec<_>>()).unwrap();
        assert_nothing_left(&nodes, at);
    }
}

/// Each new manager has to take the log from one that its first entries call a worker.
#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn managers_are_replaced_one_after_another_in_a_young_swarm() {
    let _turn = turn();
    let mut nodes = nodes(3);
    let manager = format!("{}:2377", nodes.nodes[0].host.ip4);
    nodes.docker(0, &["swarm", "init", "--advertise-addr", &nodes.nodes[0].host.ip4.to_string()]).unwrap();
    let worker = nodes.docker(0, &["swarm", "join-token", "-q", "worker"]).unwrap();
    for at in [1, 2] {
        nodes.docker(at, &["swarm", "join", "--token", &worker, &manager]).unwrap();
        nodes.docker(0, &["node", "inspect", &nodes.nodes[at].host.name]).unwrap();
    }
    nodes.until("it is promoted", |nodes| nodes.docker(0, &["node", "promote", "node2"]).map(|_| true)).unwrap();
    // Whoever has no certificate of a manager yet is needed for no write.
    nodes.docker(0, &["network", "create", "-d", "overlay", "first"]).unwrap();
    until_column(&nodes, 0, "ManagerStatus", &[("node1", "Leader"), ("node2", "Reachable"), ("node3", "")]);
    nodes.docker(0, &["node", "demote", "node1"]).unwrap();
    until_column(&nodes, 1, "ManagerStatus", &[("node1", ""), ("node2", "Leader"), ("node3", "")]);
    nodes.docker(1, &["node", "promote", "node3"]).unwrap();
    until_column(&nodes, 1, "ManagerStatus", &[("node1", ""), ("node2", "Leader"), ("node3", "Reachable")]);
    nodes.docker(2, &["network", "create", "-d", "overlay", "second"]).unwrap();
    let both = nodes.docker(2, &["network", "ls", "-q", "--filter", "name=first", "--filter", "name=second"]).unwrap();
    assert_eq!(both.lines().count(), 2);
    // Of three managers one dies: it can go, and none that the last quorum needs.
    nodes.docker(1, &["node", "promote", "node1"]).unwrap();
    until_column(&nodes, 1, "ManagerStatus", &[("node1", "Reachable"), ("node2", "Leader"), ("node3", "Reachable")]);
    nodes.nodes[2].kill().unwrap();
    assert_refused(&nodes, 1, &["node", "demote", "node1"], "this would result in a loss of quorum");
    nodes.docker(1, &["node", "demote", "node3"]).unwrap();
    nodes.docker(1, &["network", "create", "-d", "overlay", "third"]).unwrap();
    // It was away while every manager that it knew was replaced.
    for (at, by, leader) in [(0, 1, ["Reachable", "Leader"]), (1, 0, ["Leader", "Reachable"])] {
        let name = nodes.nodes[at].host.name.clone();
        demote(&nodes, by, &[&name]);
        nodes.docker(at, &["swarm", "leave", "--force"]).unwrap();
        nodes.docker(by, &["node", "rm", "--force", &name]).unwrap();
        let token = nodes.docker(by, &["swarm", "join-token", "-q", "manager"]).unwrap();
        let to = format!("{}:2377", nodes.nodes[by].host.ip4);
        nodes.docker(at, &["swarm", "join", "--token", &token, &to]).unwrap();
        until_column(&nodes, by, "ManagerStatus", &[("node1", leader[0]), ("node2", leader[1]), ("node3", "")]);
    }
    nodes.nodes[2].start().unwrap();
    until_column(&nodes, 0, "Status", &[("node1", "Ready"), ("node2", "Ready"), ("node3", "Ready")]);
}

/// Each is as good as dead for the others, and would be counted as such.
#[test]
fn managers_that_leave_by_force_stop_no_swarm() {
    let _turn = turn();
    let nodes = swarm(3, 3);
    until_column(&nodes, 0, "ManagerStatus", &[("node1", "Leader"), ("node2", "Reachable"), ("node3", "Reachable")]);
    assert_refused(&nodes, 1, &["swarm", "leave"], "leaves 2 managers, and they tolerate the loss of 0 more");
    let token = nodes.docker(0, &["swarm", "join-token", "-q", "manager"]).unwrap();
    for (at, to) in [(1, 0), (2, 0), (0, 1)] {
        let name = nodes.nodes[at].host.name.clone();
        let backups = nodes.nodes[at].state_dir().with_file_name("backups");
        nodes.until("there is a backup", |_| Ok(!files_below(&backups).is_empty())).unwrap();
        nodes.docker(at, &["swarm", "leave", "--force"]).unwrap();
        assert!(!files_below(&backups).is_empty(), "{name} lost its backups");
        nodes.docker(to, &["network", "create", "-d", "overlay", &format!("without-{name}")]).unwrap();
        let manager = format!("{}:2377", nodes.nodes[to].host.ip4);
        nodes.docker(at, &["swarm", "join", "--token", &token, &manager]).unwrap();
        nodes.docker(to, &["node", "rm", &gone(&nodes, to)]).unwrap();
    }
    let leads =
        |nodes: &Nodes| Ok(column(nodes, 1, "ManagerStatus").iter().filter(|(_, is)| !is.is_empty()).count() == 3);
    nodes.until("all are managers again", leads).unwrap();
}

/// The id of the one node that is down.
fn gone(nodes: &Nodes, at: usize) -> String {
    let mut down = String::new();
    nodes
        .until("the node that left is down", |nodes| {
            let text = nodes.docker(at, &["node", "ls", "--format", "{{.ID}} {{.Status}}"])?;
            down = text.lines().filter_map(|row| row.strip_suffix(" Down")).collect();
            Ok(!down.is_empty())
        })
        .unwrap();
    down
}

/// Rented machines have a public card too, and addresses that come late, or are others one day.
#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_node_is_where_managers_are_reached_from_and_waits_for_its_address() {
    let _turn = turn();
    let mut nodes = nodes(2);
    for (at, node) in nodes.nodes.iter().enumerate() {
        for line in [
            "link add public type bridge",
            &format!("addr add 203.0.113.{}/24 dev public", at + 1),
            "link set public up",
        ] {
            node.ns().run(["ip"].into_iter().chain(line.split(' '))).unwrap();
        }
    }
    let first = nodes.nodes[0].host.ip4.to_string();
    assert_refused(&nodes, 0, &["swarm", "init"], "specify one with --advertise-addr");
    nodes.docker(0, &["swarm", "init", "--advertise-addr", &first]).unwrap();
    let token = nodes.docker(0, &["swarm", "join-token", "-q", "worker"]).unwrap();
    nodes.docker(1, &["swarm", "join", "--token", &token, &format!("{first}:2377")]).unwrap();
    let (own, uplink) = (nodes.nodes[1].host.ip4, nodes.nodes[1].host.uplink);
    assert_eq!(nodes.docker(1, &["info", "--format", "{{.Swarm.NodeAddr}}"]).unwrap(), own.to_string());

    let address = |nodes: &Nodes, act: &str| {
        let line = format!("addr {act} {own}/24 dev {uplink}");
        nodes.nodes[1].ns().run(["ip"].into_iter().chain(line.split(' '))).unwrap();
    };

    for (act, is) in [("del", "Down"), ("add", "Ready")] {
        address(&nodes, act);
        let states = ["node", "ls", "--filter", "role=worker", "--format", "{{.Status}}"];
        nodes.until("the node counts as what it is", |nodes| Ok(nodes.docker(0, &states)?.trim() == is)).unwrap();
        let is_warned = |nodes: &Nodes| {
            anyhow::Ok(nodes.docker(1, &["info", "-f", "{{.Warnings}}"])?.contains("not reached the leader"))
        };
        nodes.until("it says so", |nodes| Ok(is_warned(nodes)? == (is == "Down"))).unwrap();
    }

    let state = ["info", "--format", "{{.Swarm.LocalNodeState}} {{.Swarm.Error}}"];
    for leaves in [false, true] {
        nodes.nodes[1].terminate().unwrap();
        address(&nodes, "del");
        nodes.nodes[1].start().unwrap();
        let said = nodes.docker(1, &state).unwrap();
        assert!(said.starts_with("error") && said.contains(&format!("joined its swarm at {own}")), "{said}");
        if leaves {
            nodes.docker(1, &["swarm", "leave", "--force"]).unwrap();
        }
        address(&nodes, "add");
        let is = if leaves { "inactive" } else { "active" };
        nodes.until("it has its address", |nodes| Ok(nodes.docker(1, &state)?.trim() == is)).unwrap();
    }
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_worker_that_was_away_while_all_managers_were_replaced_finds_the_new_ones() {
    let _turn = turn();
    let mut nodes = super::swarm(3, 1);
    super::agree(&nodes, 0);
    nodes.nodes[2].terminate().unwrap();
    nodes.docker(0, &["node", "promote", "node2"]).unwrap();
    nodes.until("the first is demoted", |nodes| nodes.docker(1, &["node", "demote", "node1"]).map(|_| true)).unwrap();
    nodes
        .until_safe("its port is closed", |nodes| {
            Ok(!nodes.nodes[0].ns().is_listening(harness::Transport::Tcp, 2377)?)
        })
        .unwrap();
    nodes.nodes[2].start().unwrap();
    let managers = ["info", "--format", "{{range .Swarm.RemoteManagers}}{{.Addr}}{{end}}"];
    nodes.until("it knows the new one", |nodes| Ok(nodes.docker(2, &managers)? == "192.0.2.2:2377")).unwrap();
}
