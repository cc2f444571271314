//! Disaster recovery after the loss of the managers.

use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use harness::Transport;
use harness::clients::ask;
use harness::nodes::Nodes;

use super::{IMAGE, NAMED, TARGET, agree, identities, is_served, names, swarm, turn};

const PORT: u16 = 8080;

/// Who is in the list, and as what.
fn listed(nodes: &Nodes, at: usize) -> anyhow::Result<Vec<String>> {
    let rows = nodes.docker(at, &["node", "ls", "--format", "{{.Hostname}} {{.Status}} {{.ManagerStatus}}"])?;
    let mut rows: Vec<_> = rows.lines().map(|row| row.trim_end().to_owned()).collect();
    rows.sort();
    Ok(rows)
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn the_last_manager_of_three_goes_on_alone_and_takes_others_in_again() {
    let _turn = turn();
    let mut nodes = swarm(4, 3);
    let publish = format!("{PORT}:{TARGET}");
    let fixed = ["service", "create", "-d", "-q", "--name", "web", "--replicas", "4", "-p", &publish];
    nodes.docker(0, &[&fixed[..], &NAMED, &[IMAGE]].concat()).unwrap();
    nodes.until_running(0, "web", 4).unwrap();
    nodes.until("all are reached", |nodes| Ok(is_served(nodes, &[0, 1, 2, 3], PORT, &names(4)))).unwrap();
    let (_, before) = identities(&nodes, 0, "web");
    let own: Vec<_> =
        [0, 3].iter().flat_map(|at| harness::nodes::inside(&nodes.nodes[*at].spaces().unwrap()).unwrap()).collect();
    assert!(own.iter().all(|pid| before.contains(pid)) && !own.is_empty());

    // A worker has nothing to begin anew from.
    assert!(nodes.nodes[3].refused(&["swarm", "init", "--force-new-cluster"]).unwrap().contains("not a swarm manager"));
    nodes.nodes[1].kill().unwrap();
    nodes.nodes[2].kill().unwrap();
    // What was in the making when they went is told otherwise.
    let without = |nodes: &Nodes| {
        let said = nodes.nodes[0].refused(&["service", "scale", "-d", "web=5"])?;
        Ok(said.contains("does not have a leader"))
    };
    nodes.until("it says that others are missing", without).unwrap();
    let address = nodes.nodes[0].host.ip4.to_string();
    nodes.docker(0, &["swarm", "init", "--force-new-cluster", "--advertise-addr", &address]).unwrap();
    nodes
        .until("the lost managers are gone, the worker is there", |nodes| {
            Ok(listed(nodes, 0)? == ["node1 Ready Leader", "node4 Ready"])
        })
        .unwrap();
    nodes.until_running(0, "web", 4).unwrap();
    let (_, after) = identities(&nodes, 0, "web");
    assert!(own.iter().all(|pid| after.contains(pid)), "tasks of those that are left were touched");
    nodes.until("all are reached", |nodes| Ok(is_served(nodes, &[0, 3], PORT, &names(4)))).unwrap();

    // One that was lost comes back: it is none of the swarm's any more, until it joins.
    nodes.nodes[1].start().unwrap();
    nodes.nodes[1].refused(&["service", "scale", "-d", "web=1"]).unwrap();
    assert_eq!(listed(&nodes, 0).unwrap(), ["node1 Ready Leader", "node4 Ready"]);
    nodes.docker(1, &["swarm", "leave", "--force"]).unwrap();
    let token = nodes.docker(0, &["swarm", "join-token", "-q", "manager"]).unwrap();
    nodes.docker(1, &["swarm", "join", "--token", &token, &format!("{address}:2377")]).unwrap();
    nodes
        .until("it is a manager again", |nodes| {
            Ok(listed(nodes, 1)? == ["node1 Ready Leader", "node2 Ready Reachable", "node4 Ready"])
        })
        .unwrap();
    nodes.docker(1, &["service", "scale", "-d", "web=5"]).unwrap();
    nodes.until_running(1, "web", 5).unwrap();
    agree(&nodes, 1);
}

/// Runs `act`, and checks that a crash at no moment of it would leave the keys in `folder` unsealed.
pub(super) fn with_keys_sealed<T>(folder: &Path, act: impl FnOnce() -> T) -> T {
    let (running, ended) = mpsc::channel::<()>();
    std::thread::scope(|scope| {
        scope.spawn(move || {
            while ended.recv_timeout(Duration::from_millis(1)) == Err(RecvTimeoutError::Timeout) {
                for name in ["staged/node.pem", "node.pem"] {
                    let keys = std::fs::read_to_string(folder.join(name)).unwrap_or_default();
                    assert!(!keys.contains("PRIVATE KEY") && !keys.contains("DATA KEY"), "{name} is not sealed");
                }
            }
        });
        let _running = running;
        act()
    })
}

#[test]
fn a_swarm_is_begun_again_from_its_backup_and_its_workers_come_by_themselves() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    let publish = format!("{PORT}:{TARGET}");
    let fixed = ["service", "create", "-d", "-q", "--name", "web", "--replicas", "2", "-p", &publish];
    nodes.docker(0, &[&fixed[..], &NAMED, &[IMAGE]].concat()).unwrap();
    nodes.until_running(0, "web", 2).unwrap();
    nodes.until("both are reached", |nodes| Ok(is_served(nodes, &[0, 1], PORT, &names(2)))).unwrap();
    nodes.docker(0, &["swarm", "update", "--autolock"]).unwrap();
    let key = nodes.docker(0, &["swarm", "unlock-key", "-q"]).unwrap();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("backup").display().to_string();
    let said = nodes.nodes[0].meshctl(&["swarm", "backup", &file]).unwrap();
    assert!(said.starts_with("Swarm saved to"), "{said}");
    let again = nodes.nodes[0].meshctl_command(&["swarm", "backup", &file]).unwrap().attempt().unwrap();
    assert!(!again.status.success(), "a file that was there is kept");
    nodes.docker(0, &["service", "create", "-d", "-q", "--name", "late", IMAGE]).unwrap();
    let worker = harness::nodes::inside(&nodes.nodes[1].spaces().unwrap()).unwrap();
    let (root, id) = (nodes.docker(0, &["swarm", "ca"]).unwrap(), node_id(&nodes, 0));
    let tokens = || ["worker", "manager"].map(|role| nodes.docker(0, &["swarm", "join-token", "-q", role]).unwrap());
    let old_tokens = tokens();

    nodes.docker(0, &["swarm", "leave", "--force"]).unwrap();
    let address = nodes.nodes[0].host.ip4.to_string();
    let restore = |more: &[&str], key: &str| {
        let arguments = [&["swarm", "restore", &file, "--advertise-addr", &address], more].concat();
        nodes.nodes[0].meshctl_command(&arguments).unwrap().input(key.as_bytes()).attempt().unwrap()
    };
    let said = restore(&[], "");
    assert!(said.stderr.contains("provide the unlock key of its swarm"), "{said}");
    let wrong = format!("SWMKEY-1-{}", "A".repeat(43));
    assert!(restore(&["--unlock"], &wrong).stderr.contains("invalid key provided"));
    assert!(nodes.nodes[0].refused(&["node", "ls"]).unwrap().contains("This node is not a swarm manager"));
    let said = with_keys_sealed(&nodes.nodes[0].state_dir(), || restore(&["--unlock"], &key));
    assert!(said.status.success(), "{said}");
    let known = said.stdout.split_once("HOSTNAME").unwrap().1;
    assert!(known.contains(&node_id(&nodes, 1)) && known.contains("node2") && !known.contains("node1"), "{said}");
    assert!(tokens().iter().all(|token| !old_tokens.contains(token)));

    nodes
        .until("the worker is there again", |nodes| Ok(listed(nodes, 0)? == ["node1 Ready Leader", "node2 Ready"]))
        .unwrap();
    assert_eq!((nodes.docker(0, &["swarm", "ca"]).unwrap(), node_id(&nodes, 0)), (root, id));
    let services = nodes.docker(0, &["service", "ls", "--format", "{{.Name}}"]).unwrap();
    assert_eq!(services, "web", "what came after the backup is gone");
    nodes.until_running(0, "web", 2).unwrap();
    nodes.until("both are reached", |nodes| Ok(is_served(nodes, &[0, 1], PORT, &names(2)))).unwrap();
    let still = harness::nodes::inside(&nodes.nodes[1].spaces().unwrap()).unwrap();
    assert!(worker.iter().any(|pid| still.contains(pid)), "the worker's task was touched");
    assert_eq!(nodes.docker(0, &["swarm", "unlock-key", "-q"]).unwrap(), key);
    agree(&nodes, 0);
}

/// The host name that answers at each node but the first, which is the manager.
fn workers_answer(nodes: &Nodes) -> Vec<String> {
    let answer = |node: &harness::nodes::Node| ask(&nodes.bed.clients[0].ns, Transport::Tcp, node.host.ip4, PORT);
    nodes.nodes[1..].iter().map(|node| answer(node).expect("a request fails").name).collect()
}

#[test]
fn tasks_of_a_later_deployment_serve_until_those_of_the_backup_are_healthy() {
    let _turn = turn();
    let nodes = swarm(3, 1);
    let folder = nodes.bed.folder("out").unwrap();
    let (file, mark) = (folder.join("backup").display().to_string(), folder.join("healthy"));
    std::fs::write(&mark, "").unwrap();
    let create = format!(
        "service create -d --name web --replicas 2 --constraint node.role==worker --hostname old -p {PORT}:{TARGET} \
         --update-order start-first --update-parallelism 0 --update-monitor 1s --mount type=bind,src={},dst=/out,ro \
         --health-interval 1s --health-retries 1000 --health-cmd",
        folder.display()
    );
    nodes.docker(0, &Vec::from_iter(create.split(' ').chain(["test -e /out/healthy", IMAGE]))).unwrap();
    nodes.until_running(0, "web", 2).unwrap();
    nodes.nodes[0].meshctl(&["swarm", "backup", &file]).unwrap();
    nodes.docker(0, &["service", "update", "-q", "--hostname", "new", "web"]).unwrap();
    let containers = |nodes: &Nodes| anyhow::Ok(nodes.docker(1, &["ps"])? + &nodes.docker(2, &["ps"])?);
    nodes.until("the old tasks end", |nodes| Ok(containers(nodes)?.matches("(healthy)").count() == 2)).unwrap();
    nodes.docker(0, &["swarm", "leave", "--force"]).unwrap();
    std::fs::remove_file(&mark).unwrap();
    let address = nodes.nodes[0].host.ip4.to_string();
    let restore = || nodes.nodes[0].meshctl(&["swarm", "restore", &file, "--advertise-addr", &address]).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(restore);
        let have_begun = |nodes: &Nodes| {
            (0..20).for_each(|_| assert_eq!(workers_answer(nodes), ["new", "new"]));
            Ok(containers(nodes)?.matches("health: starting").count() == 2)
        };
        nodes.until("the backup's tasks start", have_begun).unwrap();
    });
    std::fs::write(&mark, "").unwrap();
    let is_back = |nodes: &Nodes| Ok((0..20).flat_map(|_| workers_answer(nodes)).all(|name| name == "old"));
    nodes.until("only the backup's spec answers", is_back).unwrap();
    nodes.until_running(0, "web", 2).unwrap();
    agree(&nodes, 0);
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn tasks_that_have_replaced_those_of_the_backup_are_adopted() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    let publish = format!("{PORT}:{TARGET}");
    let fixed = ["service", "create", "-d", "-q", "--name", "web", "--replicas", "2", "-p", &publish];
    let placed = ["--constraint", "node.role==worker"];
    nodes.docker(0, &[&fixed[..], &placed, &NAMED, &[IMAGE]].concat()).unwrap();
    nodes.until_running(0, "web", 2).unwrap();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("backup").display().to_string();
    nodes.nodes[0].meshctl(&["swarm", "backup", &file]).unwrap();
    let ids = |nodes: &Nodes| nodes.docker(0, &["service", "ps", "-q", "--filter", "desired-state=running", "web"]);
    let before = ids(&nodes).unwrap();
    nodes.docker(0, &["service", "update", "-q", "--force", "web"]).unwrap();
    nodes
        .until("both were replaced", |nodes| {
            let now = ids(nodes)?;
            Ok(nodes.running(0, "web")?.len() == 2 && !now.lines().any(|id| before.contains(id)))
        })
        .unwrap();
    let newer = ids(&nodes).unwrap();
    nodes.docker(0, &["swarm", "leave", "--force"]).unwrap();
    let address = nodes.nodes[0].host.ip4.to_string();
    nodes.nodes[0].meshctl(&["swarm", "restore", &file, "--advertise-addr", &address]).unwrap();
    nodes.until("the service answers", |nodes| Ok(is_served(nodes, &[0, 1], PORT, &names(2)))).unwrap();
    assert_eq!(ids(&nodes).unwrap(), newer);
    agree(&nodes, 0);
}

#[test]
fn a_task_that_a_restore_creates_again_gets_no_clients_until_it_is_healthy() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    let folder = nodes.bed.folder("out").unwrap();
    let (file, mark) = (folder.join("backup").display().to_string(), folder.join("healthy"));
    std::fs::write(&mark, "").unwrap();
    // With the default condition the leader would replace the task.
    let create = format!(
        "service create -d --name web --mode global --restart-condition on-failure --hostname {{{{.Node.Hostname}}}} -p {PORT}:{TARGET} \
         --mount type=bind,src={},dst=/out,ro --health-interval 1s --health-retries 1000 --health-cmd",
        folder.display()
    );
    nodes.docker(0, &Vec::from_iter(create.split(' ').chain(["test -e /out/healthy", IMAGE]))).unwrap();
    nodes.until_running(0, "web", 2).unwrap();
    nodes.nodes[0].meshctl(&["swarm", "backup", &file]).unwrap();
    nodes.docker(0, &["swarm", "leave", "--force"]).unwrap();
    std::fs::remove_file(&mark).unwrap();
    let address = nodes.nodes[0].host.ip4.to_string();
    nodes.nodes[0].meshctl(&["swarm", "restore", &file, "--advertise-addr", &address]).unwrap();
    nodes.until("the task starts", |nodes| Ok(nodes.docker(0, &["ps"])?.contains("health: starting"))).unwrap();
    for node in &nodes.nodes {
        let answer = |_| ask(&nodes.bed.clients[0].ns, Transport::Tcp, node.host.ip4, PORT);
        let is_avoided = |_: &_| Ok((0..30).map(answer).all(|it| it.is_ok_and(|it| it.name == "node2")));
        nodes.until("only the healthy task answers", is_avoided).unwrap();
    }
    std::fs::write(&mark, "").unwrap();
    let both = ["node1", "node2"].map(str::to_owned).into();
    nodes.until("both answer", |nodes| Ok(is_served(nodes, &[0, 1], PORT, &both))).unwrap();
}

fn node_id(nodes: &Nodes, at: usize) -> String {
    nodes.docker(at, &["info", "--format", "{{.Swarm.NodeID}}"]).unwrap()
}
