//! A lone replica without any label keeps what it has written to its image's `VOLUME`, and no old code.

use harness::image::{Image, ImagePlan};
use harness::nodes::Nodes;

use super::slots::docker;
use super::{image_plan, swarm, turn};

/// The node on which the services run.
const WORKER: usize = 1;
/// Adds a row to each `VOLUME`, and to a named volume that is in use.
const WRITER: &str = "for volume in /data /code /data/content; do echo row >>$volume/rows; done; exec /whoami";

/// Loads an image that has no files in the `VOLUME` /data, and has one in /code.
fn load(nodes: &Nodes, version: &str) {
    let plan = image_plan(&format!("app:{version}"), &[&format!("code/version-{version}")]).unwrap();
    let image = Image::pack(&ImagePlan { volumes: vec!["/data".to_owned(), "/code".to_owned()], ..plan }).unwrap();
    let mut archive = Vec::new();
    image.write_tar(&mut archive).unwrap();
    for node in &nodes.nodes {
        node.command(&["load"]).input(&archive).run().unwrap();
    }
}

fn create(nodes: &Nodes, options: &str) {
    let line = format!("service create -d -q --no-resolve-image --restart-delay 1s --entrypoint sh {options} app:1 -c");
    nodes.docker(0, &line.split(' ').chain([WRITER]).collect::<Vec<_>>()).unwrap();
}

fn container(nodes: &Nodes, at: usize, service: &str) -> String {
    nodes.docker(at, &["ps", "-q", "--filter", &format!("name=^{service}")]).unwrap()
}

/// Waits for a task of the service on this node, and returns its container.
#[track_caller]
fn until_started(nodes: &Nodes, at: usize, service: &str, former: &str) -> String {
    let is_new = |nodes: &Nodes| Ok(!["", former].contains(&container(nodes, at, service).as_str()));
    nodes.until(&format!("{service} has a new task"), is_new).unwrap();
    nodes.until_running(0, service, 1).unwrap();
    container(nodes, at, service)
}

/// The number of rows in /data and in /code, and the image's file there.
fn contents(nodes: &Nodes, at: usize, container: &str) -> String {
    let script = "echo $(wc -l </data/rows) $(wc -l </code/rows) /code/version-*";
    nodes.docker(at, &["exec", container, "sh", "-c", script]).unwrap()
}

/// The services, with their containers on the worker.
struct Replicas([(&'static str, String); 3]);

impl Replicas {
    /// Waits until each service has a new task there, and compares the numbers of their rows in /data.
    #[track_caller]
    fn assert_successors(&mut self, nodes: &Nodes, rows: [u32; 3], version: &str) {
        for ((service, container), rows) in self.0.iter_mut().zip(rows) {
            *container = until_started(nodes, WORKER, service, container);
            assert_eq!(contents(nodes, WORKER, container), format!("{rows} 1 /code/version-{version}"), "{service}");
        }
    }

    fn update(&self, nodes: &Nodes, options: &str) {
        for (service, _) in &self.0 {
            docker(nodes, &format!("service update -d -q --no-resolve-image {options} {service}"));
        }
    }
}

#[test]
fn a_lone_replica_keeps_the_volume_of_its_image_on_its_node_until_it_is_removed() {
    let _turn = turn();
    let mut nodes = swarm(2, 1);
    let [manager, worker] = [0, WORKER].map(|at| nodes.nodes[at].host.name.clone());
    load(&nodes, "1");
    load(&nodes, "2");
    docker(&nodes, "swarm update --task-history-limit 0");
    docker(&nodes, &format!("node update --availability pause {manager}"));
    create(&nodes, "--name plain");
    create(&nodes, "--name postgres --mount src=misplaced,dst=/data/wrong");
    create(&nodes, "--name wordpress --mount src=content,dst=/data/content");
    let mut replicas = Replicas(["plain", "postgres", "wordpress"].map(|service| (service, String::new())));
    replicas.assert_successors(&nodes, [1, 1, 1], "1");
    // From now on the spread would choose the empty manager.
    docker(&nodes, &format!("node update --availability active {manager}"));

    nodes.nodes[WORKER].kill_tasks().unwrap();
    replicas.assert_successors(&nodes, [2, 2, 2], "1");

    nodes.nodes[WORKER].kill().unwrap();
    nodes.nodes[WORKER].start().unwrap();
    replicas.update(&nodes, "--image app:2");
    replicas.assert_successors(&nodes, [3, 3, 1], "2");

    // Tasks that never get a container push the last one that has run out of the history.
    docker(&nodes, "service update -d -q --no-resolve-image --mount-add type=bind,src=/missing,dst=/missing plain");
    let mut rejected = std::collections::BTreeSet::new();
    let until_three_are_rejected = |nodes: &Nodes| {
        let tasks = docker(nodes, "service ps plain --format {{.ID}}:{{.CurrentState}}");
        let ids = tasks.lines().filter_map(|task| Some(task.split_once(":Rejected")?.0.to_owned()));
        rejected.extend(ids);
        Ok(rejected.len() >= 3)
    };
    nodes.until("three tasks are rejected", until_three_are_rejected).unwrap();
    docker(&nodes, "service update -d -q --no-resolve-image --mount-rm /missing plain");
    let (_, plain) = &mut replicas.0[0];
    *plain = until_started(&nodes, WORKER, "plain", plain);
    assert_eq!(contents(&nodes, WORKER, plain), "4 1 /code/version-2");

    // A scaling to 0 stops the replica, and keeps its files.
    docker(&nodes, "service scale -d plain=0");
    nodes.until("plain has stopped", |nodes| Ok(container(nodes, WORKER, "plain").is_empty())).unwrap();
    docker(&nodes, "service scale -d plain=1");
    *plain = until_started(&nodes, WORKER, "plain", plain);
    assert_eq!(contents(&nodes, WORKER, plain), "5 1 /code/version-2");

    // The tasks have no other node during this reboot.
    docker(&nodes, &format!("node update --availability pause {manager}"));
    let (machine, bed) = (&mut nodes.nodes[WORKER], &nodes.bed);
    machine.power_off(bed).unwrap();
    machine.plug(bed).unwrap();
    machine.start().unwrap();
    replicas.assert_successors(&nodes, [6, 4, 2], "2");

    docker(&nodes, &format!("node update --availability active {manager}"));
    docker(&nodes, "service rm postgres wordpress");
    docker(&nodes, &format!("node update --availability drain {worker}"));
    let moved = until_started(&nodes, 0, "plain", "");
    assert_eq!(contents(&nodes, 0, &moved), "1 1 /code/version-2");

    docker(&nodes, "service rm plain");
    let volumes = |nodes: &Nodes, at| nodes.docker(at, &["volume", "ls", "-q"]);
    let are_named =
        |nodes: &Nodes| Ok(volumes(nodes, 0)?.is_empty() && volumes(nodes, WORKER)? == "content\nmisplaced");
    nodes.until("only the named volumes are left", are_named).unwrap();
}

#[test]
fn files_in_the_volume_of_an_image_are_never_left_behind_in_silence() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    load(&nodes, "1");
    docker(&nodes, "node update --availability pause node1");
    create(&nodes, "--name bare");
    create(&nodes, "--name beside --mount src=rows,dst=/elsewhere");
    let recorded = |nodes: &Nodes| nodes.ask(0, "/mesh/volumes?recorded=1").map(|all| all.to_string());
    let is_known = |nodes: &Nodes| {
        Ok(recorded(nodes)?.matches("\"beside\"").count() == 2 && recorded(nodes)?.contains("\"bare\""))
    };
    nodes.until("the managers know of the files", is_known).unwrap();
    docker(&nodes, "node update --availability active node1");

    let retired =
        nodes.nodes[0].meshctl_command(&["node", "drain", "--move-volumes", "node2"]).unwrap().attempt().unwrap();
    assert!(!retired.status.success() && retired.stderr.contains("in an anonymous volume at /data"), "{retired}");
    docker(&nodes, "node update --availability drain node2");
    for (service, text) in
        [("bare", "started without the files in /data on node node2"), ("beside", "waits for node node2")]
    {
        nodes
            .until_safe(text, |nodes| Ok(docker(nodes, &format!("service ps --no-trunc {service}")).contains(text)))
            .unwrap();
    }
    docker(&nodes, "node update --availability active node2");
    let container = until_started(&nodes, WORKER, "beside", "");
    assert_eq!(contents(&nodes, WORKER, &container), "2 1 /code/version-1");
}
