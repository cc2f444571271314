//! The lifecycle of a stack, from deploy to removal, on any runtime.

use harness::Transport;
use harness::clients::ask;
use harness::load_generator::Load;
use harness::nodes::Nodes;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::{IMAGE, TARGET, agree, assert_served, is_served, names, swarm, turn};

const PORT: u16 = 8080;

#[test]
fn a_stack_lives_on_the_embedded_runtime() {
    let _turn = turn();
    check_lifecycle(&swarm(3, 1));
}

/// Its published port answers by another network, or by the one that is there for ports.
#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_service_in_an_internal_network_is_reached_from_outside() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    let create = |name: &str, more: &[&str]| {
        nodes.docker(0, &[&["network", "create", "-d", "overlay"], more, &[name]].concat()).unwrap()
    };
    // Ports lead to the first of equal networks, by their ids. Each pair has them in the wanted order at even odds.
    let pair = |number| (create(&format!("front{number}"), &[]), create(&format!("inside{number}"), &["--internal"]));
    let (front, inside) = (0..64).map(pair).find(|(front, inside)| inside < front).unwrap();
    for (port, networks) in [("8081", &[&front, &inside][..]), ("8082", &[&inside])] {
        let (name, publish) = (format!("web{port}"), format!("{port}:{TARGET}"));
        let networks = networks.iter().flat_map(|network| ["--network", network]);
        let service = ["service", "create", "-q", "--name", &name, "-p", &publish];
        nodes.docker(0, &service.into_iter().chain(networks).chain([IMAGE]).collect::<Vec<_>>()).unwrap();
        let client = &nodes.bed.clients[0].ns;
        let port = port.parse().unwrap();
        nodes
            .until("every node answers", |nodes| {
                nodes.nodes.iter().try_for_each(|node| ask(client, Transport::Tcp, node.host.ip4, port).map(drop))?;
                Ok(true)
            })
            .unwrap();
    }
}

/// A server that leaves it to its kernel from which address it answers, in a network of each kind.
#[test]
fn datagrams_are_answered_from_the_original_destination_whatever_networks_there_are() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    nodes.docker(0, &["network", "create", "-d", "overlay", "four"]).unwrap();
    nodes.docker(0, &["network", "create", "-d", "overlay", "--ipv6", "six"]).unwrap();
    let publish = format!("{PORT}:{TARGET}/udp");
    let service = ["service", "create", "-q", "--name", "web", "--network", "four", "--network", "six", "-p", &publish];
    nodes.docker(0, &[&service[..], &[IMAGE]].concat()).unwrap();
    let client = &nodes.bed.clients[0].ns;
    nodes
        .until("both nodes answer", |nodes| {
            nodes.nodes.iter().try_for_each(|node| ask(client, Transport::Udp, node.host.ip4, PORT).map(drop))?;
            Ok(true)
        })
        .unwrap();
}

/// Deployed, talked with, scaled, mended, moved and replaced under requests, removed; the first node leads.
#[track_caller]
pub(super) fn check_lifecycle(nodes: &Nodes) {
    deploy(nodes);
    until_served(nodes, 2);
    check_talk(nodes);

    nodes.docker(0, &["service", "scale", "-d", "my_web=4"]).unwrap();
    until_served(nodes, 4);
    let before = tasks(nodes);
    // Not detached: the command waits for tasks that are as the service wants them.
    nodes.docker(0, &["service", "update", "-q", "--constraint-add", "node.platform.os==linux", "my_web"]).unwrap();
    assert_eq!(tasks(nodes), before, "they may stay where they are");
    check_self_healing(nodes);

    let entries: Vec<_> = nodes.nodes.iter().map(|node| node.host.ip4).collect();
    let load = Load::start(&nodes.bed.clients[0].ns, &entries, PORT, 1).unwrap();
    nodes.docker(0, &["node", "update", "--availability", "drain", "node1"]).unwrap();
    let elsewhere = |nodes: &Nodes| {
        let running = nodes.running(0, "my_web")?;
        Ok(running.len() == 4 && running.iter().all(|(_, node)| node != "node1"))
    };
    nodes.until("the drained node has no task", elsewhere).unwrap();
    let before = tasks(nodes);
    nodes.docker(0, &["service", "update", "-d", "-q", "--force", "my_web"]).unwrap();
    let replaced = |nodes: &Nodes| Ok(elsewhere(nodes)? && tasks(nodes).iter().all(|task| !before.contains(task)));
    nodes.until("all are replaced", replaced).unwrap();
    agree(nodes, 0);
    let loaded = load.end();
    println!("{} requests were answered while tasks moved and were replaced", loaded.asked);
    loaded.check(200).unwrap();
    nodes.docker(0, &["node", "update", "--availability", "active", "node1"]).unwrap();

    nodes.docker(0, &["stack", "rm", "my"]).unwrap();
    nodes.until("nothing of the stack is left", |nodes| Ok(left(nodes)?.is_empty())).unwrap_or_else(|error| {
        panic!("{:?} is left; {error:#}", left(nodes));
    });
}

fn deploy(nodes: &Nodes) {
    let file = nodes.bed.folder("stack").unwrap().join("stack.yml");
    let text = format!(
        "version: \"3.8\"
services:
  web:
    image: {IMAGE}
    hostname: '{{{{.Task.Slot}}}}'
    ports: ['{PORT}:{TARGET}']
    networks: [net]
    deploy:
      replicas: 2
      restart_policy: {{delay: 500ms}}
      update_config: {{order: start-first, parallelism: 2, monitor: 200ms}}
  front:
    image: {IMAGE}
    networks: [net]
networks:
  net:
"
    );
    std::fs::write(&file, text).unwrap();
    nodes.docker(0, &["stack", "deploy", "-c", &file.display().to_string(), "my"]).unwrap();
}

/// Waits until so many tasks run and are reached at every node, and nobody else is.
#[track_caller]
fn until_served(nodes: &Nodes, tasks: u32) {
    let entries: Vec<_> = (0..nodes.nodes.len()).collect();
    nodes.until_running(0, "my_web", tasks as usize).unwrap();
    nodes.until("all are reached", |nodes| Ok(is_served(nodes, &entries, PORT, &names(tasks)))).unwrap();
    assert_served(nodes, PORT, &names(tasks));
    agree(nodes, 0);
}

/// A task of one service asks the other by its name, at whichever node it runs.
#[track_caller]
fn check_talk(nodes: &Nodes) {
    nodes.until_running(0, "my_front", 1).unwrap();
    for name in ["web", "tasks.web", "my_web"] {
        let ask = format!("printf 'GET / HTTP/1.0\\r\\n\\r\\n' | nc {name} {TARGET}");
        let said = nodes.docker(0, &["exec", "my_front.1", "/bin/sh", "-c", &ask]).unwrap();
        assert!(said.starts_with("HTTP/1.1 200 OK") && said.contains("\"proto\":\"http\""), "{name}: {said}");
    }
    // A task may have port 53, though it is where it asks for names. The listener speaks, because nc ends at its peer's
    // end of input, whether or not it has sent its own.
    let listen = "(nc -l -p 53 -e /bin/sh -c 'echo heard' &); i=0; \
                  until nc 127.0.0.1 53 </dev/null || [ $i = 999 ]; do i=$((i+1)); done";
    assert_eq!(nodes.docker(0, &["exec", "my_front.1", "/bin/sh", "-c", listen]).unwrap(), "heard");
}

/// A container whose process is killed is replaced, and why is told.
#[track_caller]
fn check_self_healing(nodes: &Nodes) {
    let container = |at: usize| {
        let ids = nodes.docker(at, &["ps", "-q", "--filter", "name=my_web"]).unwrap();
        ids.lines().next().map(|id| (at, id.to_owned()))
    };
    let (at, id) = (0..nodes.nodes.len()).find_map(container).expect("no node has a container");
    let pid = nodes.docker(at, &["inspect", "--format", "{{.State.Pid}}", &id]).unwrap();
    kill(Pid::from_raw(pid.parse().unwrap()), Signal::SIGKILL).unwrap();
    nodes
        .until("the failure is told", |nodes| {
            let states = nodes.docker(0, &["service", "ps", "my_web", "--format", "{{.CurrentState}} {{.Error}}"])?;
            Ok(states.lines().any(|state| state.starts_with("Failed") && state.contains("non-zero exit (137)")))
        })
        .unwrap();
    until_served(nodes, 4);
}

/// The identities of the tasks that are wanted.
fn tasks(nodes: &Nodes) -> Vec<String> {
    let wanted = ["service", "ps", "my_web", "-q", "--no-trunc", "--filter", "desired-state=running"];
    nodes.docker(0, &wanted).unwrap().lines().map(str::to_owned).collect()
}

/// What services have left on the nodes, in words.
fn left(nodes: &Nodes) -> anyhow::Result<Vec<String>> {
    let mut left = Vec::new();
    for node in &nodes.nodes {
        for map in ["SERVICES", "BACKENDS", "ENDPOINTS"] {
            left.extend(node.dump(map)?.iter().map(|row| format!("{map} of {}: {row}", node.host.name)));
        }
        // The data path's own stay as long as the node is in the swarm.
        left.extend(node.links()?.into_iter().filter(|link| !link.starts_with("mesh-")));
        left.extend(node.spaces()?.iter().map(|space| space.display().to_string()));
        left.extend(node.docker(&["ps", "-aq"])?.lines().map(|id| format!("container {id}")));
        left.extend(node.processes()?.iter().map(|pid| format!("process {pid}")));
    }
    Ok(left)
}
