//! A task gets clients once it can answer them, and its signal once it has.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, TcpStream};
use std::time::{Duration, Instant};

use harness::clients::{ask, connect};
use harness::nodes::{Node, Nodes};
use harness::{Netns, Transport};
use mesh_daemon::datapath::Pins;

use super::floating::{PORT, talk};
use super::slots::docker;
use super::{IMAGE, TARGET, agree, swarm, turn};

/// Starts a task on the first node in the new network `net`, and returns its namespace.
pub(super) fn visitor(nodes: &Nodes) -> Netns {
    docker(nodes, "network create -d overlay net");
    docker(nodes, &format!("service create -d --name visitor --network net --constraint node.hostname==node1 {IMAGE}"));
    nodes.until_running(0, "visitor", 1).unwrap();
    Netns::at(&nodes.nodes[0].spaces().unwrap()[0])
}

/// Waits until a name has so many addresses for a task.
pub(super) fn resolve(nodes: &Nodes, from: &Netns, name: &str, count: usize) -> Vec<IpAddr> {
    let look = || nodes.nodes[0].resolve(&from.path(), name);
    nodes.until(&format!("{name} has {count} addresses"), |_| Ok(look()?.len() == count)).unwrap();
    look().unwrap()
}

pub(super) fn open(from: &Netns, to: IpAddr, port: u16) -> TcpStream {
    let stream = from.enter(|| connect((to, port).into(), Duration::from_secs(20))).unwrap().unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    stream
}

/// Creates `web`, whose program is a line for the shell.
fn create(nodes: &Nodes, options: &str, script: &str, tasks: usize) {
    let line =
        format!("service create -d --name web --network net --replicas {tasks} {options} --entrypoint sh {IMAGE} -c");
    nodes.docker(0, &Vec::from_iter(line.split_whitespace().chain([script]))).unwrap();
    nodes.until_running(0, "web", tasks).unwrap();
    agree(nodes, 0);
}

#[track_caller]
fn until_listed(nodes: &Nodes, text: &str, times: usize) {
    let listed = |nodes: &Nodes| {
        nodes.docker(0, &["service", "ps", "--no-trunc", "--format", "{{.CurrentState}} {{.Error}}", "web"])
    };
    nodes
        .until(&format!("{times} tasks show {text}"), |nodes| Ok(listed(nodes)?.matches(text).count() == times))
        .unwrap();
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn tasks_that_are_dialled_serve_on_together_and_those_behind_a_vip_do_not() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    let visitor = visitor(&nodes);
    create(&nodes, "--update-order start-first", "exec /whoami", 2);
    let vip = resolve(&nodes, &visitor, "web", 1)[0];
    (0..20).for_each(|_| drop(ask(&visitor, Transport::Tcp, vip, TARGET).unwrap()));
    docker(&nodes, "service update -d --force web");
    let have_stopped = |nodes: &Nodes| {
        let listed = nodes.docker(0, &["service", "ps", "--format", "{{.CurrentState}} {{.Error}}", "web"])?;
        assert!(!listed.contains("direct clients"), "{listed}");
        Ok(listed.matches("Shutdown").count() == 2)
    };
    nodes.until("both have stopped", have_stopped).unwrap();

    let old = resolve(&nodes, &visitor, "tasks.web", 2);
    let dial = || old.iter().for_each(|task| drop(ask(&visitor, Transport::Tcp, *task, TARGET).unwrap()));
    dial();
    docker(&nodes, "service update -d --force web");
    until_listed(&nodes, "serves direct clients for up to 35 s", 2);
    assert!(resolve(&nodes, &visitor, "tasks.web", 2).iter().all(|task| !old.contains(task)));
    dial();
    // A host that goes down cannot wait.
    nodes.nodes[1].meshctl(&["node", "drain", "--force", "--timeout", "12"]).unwrap();
    // Without other tasks there is nothing to wait for.
    docker(&nodes, "service scale -d web=0");
    until_listed(&nodes, "Running", 0);
}

#[test]
fn a_server_that_dies_of_its_signal_first_answers_its_request() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let visitor = visitor(&nodes);
    let options = "--update-order start-first --stop-signal KILL --stop-grace-period 1h";
    create(&nodes, options, "exec nc -ll -p 7000 -e sh -c 'read head; read body; echo whole'", 1);
    let vip = resolve(&nodes, &visitor, "web", 1)[0];
    let (mut request, _idle) = (open(&visitor, vip, TARGET), open(&visitor, vip, TARGET));
    request.write_all(b"head\n").unwrap();
    docker(&nodes, "service update -d --force web");
    until_listed(&nodes, "finishes its requests", 1);
    // Longer than a connection takes to count as idle.
    std::thread::sleep(Duration::from_secs(6));
    request.write_all(b"body\n").unwrap();
    assert_eq!(std::io::read_to_string(request.take(6)).unwrap(), "whole\n");
    until_listed(&nodes, "Shutdown", 1);
}

#[test]
fn a_pool_that_is_never_idle_loses_its_connections_between_requests_if_nothing_handles_the_signal() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let visitor = visitor(&nodes);
    let script = "exec nc -ll -p 7000 -e sh -c 'while read request; do sleep 2; echo; done'";
    create(&nodes, "--init --stop-signal SIGTERM --update-order start-first --stop-grace-period 1h", script, 1);
    let vip = resolve(&nodes, &visitor, "web", 1)[0];
    std::thread::scope(|scope| {
        for _ in 0..3 {
            let mut stream = open(&visitor, vip, TARGET);
            scope.spawn(move || {
                let rounds = (0..30).take_while(|_| {
                    let is_open = stream.write_all(b"\n").is_ok();
                    assert!(!is_open || stream.read_exact(&mut [0]).is_ok(), "a request was cut");
                    std::thread::sleep(Duration::from_secs(2));
                    is_open
                });
                assert!(rounds.count() < 30);
            });
            std::thread::sleep(Duration::from_secs(1));
        }
        docker(&nodes, "service update -d --force web");
    });
}

#[test]
fn an_answer_that_its_server_has_closed_is_still_delivered() {
    const BYTES: u64 = 30_000;
    let _turn = turn();
    let nodes = swarm(1, 1);
    let visitor = visitor(&nodes);
    let script = format!("exec nc -ll -p 7000 -e sh -c 'head -c {BYTES} /dev/zero'");
    create(&nodes, "--update-order start-first --stop-signal KILL --stop-grace-period 1h", &script, 1);
    visitor.enter(|| std::fs::write("/proc/sys/net/ipv4/tcp_rmem", "4096 4096 4096")).unwrap().unwrap();
    let mut download = open(&visitor, resolve(&nodes, &visitor, "web", 1)[0], TARGET);
    docker(&nodes, "service update -d --force web");
    until_listed(&nodes, "finishes its requests", 1);
    assert_eq!(std::io::copy(&mut download, &mut std::io::sink()).unwrap(), BYTES);
    until_listed(&nodes, "Shutdown", 1);
}

#[test]
fn a_new_task_has_its_names_at_once_and_its_clients_when_it_listens_as_the_others_do() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let visitor = visitor(&nodes);
    let script = "[ $SLOT = 1 ] || nc -l -p 9100 -e sh -c true; exec /whoami";
    create(
        &nodes,
        "--hostname web{{.Task.Slot}} -e SLOT={{.Task.Slot}} --health-cmd true --health-interval 1h",
        script,
        1,
    );
    let first = Netns::at(nodes.nodes[0].spaces().unwrap().iter().find(|it| **it != visitor.path()).unwrap());
    docker(&nodes, "service scale -d web=2");
    until_listed(&nodes, "waits for its port 7000", 1);
    let (vip, second) = (resolve(&nodes, &visitor, "web", 1)[0], resolve(&nodes, &visitor, "web2", 1)[0]);
    assert!(resolve(&nodes, &first, "tasks.web", 2).contains(&second));
    assert!(!resolve(&nodes, &visitor, "tasks.web", 1).contains(&second));
    (0..20).for_each(|_| assert_eq!(ask(&visitor, Transport::Tcp, vip, TARGET).unwrap().name, "web1"));
    drop(open(&visitor, second, 9100));
    nodes.until_running(0, "web", 2).unwrap();
}

#[test]
fn a_new_task_gets_no_clients_while_the_data_path_of_its_node_lags() {
    const LAG: Duration = Duration::from_secs(4);
    let _turn = turn();
    let nodes = swarm(2, 1);
    docker(&nodes, "network create -d overlay net");
    let script = "[ $SLOT = 1 ] || nc -l -p 9100 -e sh -c true; exec /whoami";
    create(&nodes, &format!("-e SLOT={{{{.Task.Slot}}}} --replicas-max-per-node 1 -p {PORT}:{TARGET}"), script, 1);
    let is_idle = |node: &&Node| node.spaces().unwrap().is_empty();
    let lagging = nodes.nodes.iter().find(is_idle).unwrap();
    let other = nodes.nodes.iter().find(|node| !is_idle(node)).unwrap();
    let ask_other = || ask(&nodes.bed.clients[0].ns, Transport::Tcp, other.host.ip4, PORT).map(|seen| seen.name);
    docker(&nodes, "service scale -d web=2");
    until_listed(&nodes, "waits for its port 7000", 1);

    // The daemon cannot write a frozen map, so the data path does not learn that the task listens.
    let endpoints = Pins::new(lagging.pins.clone()).maps().join("ENDPOINTS");
    lagging.ns().command(["bpftool", "map", "freeze", "pinned", &endpoints.to_string_lossy()]).run().unwrap();
    let (task, loopback) = (Netns::at(&lagging.spaces().unwrap()[0]), Ipv4Addr::LOCALHOST);
    drop(open(&task, loopback.into(), 9100));
    nodes.until("the task listens", |_| Ok(ask(&task, Transport::Tcp, loopback, TARGET).is_ok())).unwrap();
    let (first, begun) = (ask_other().unwrap(), Instant::now());
    while begun.elapsed() < LAG {
        assert_eq!(ask_other().unwrap(), first);
        std::thread::sleep(Duration::from_millis(20));
    }

    // The daemon makes new maps once the pins are gone.
    mesh_daemon::tree::remove(&lagging.pins).unwrap();
    nodes.until("the new task has clients", |_| Ok(ask_other()? != first)).unwrap();
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_service_wakes_while_its_last_task_ignores_its_signal() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let visitor = visitor(&nodes);
    let labels = "-l mesh.autoscale.replicas=0-1 -l mesh.autoscale.idle-seconds=5";
    create(&nodes, &format!("{labels} --stop-signal WINCH --stop-grace-period 1h"), "exec /whoami", 1);
    resolve(&nodes, &visitor, "tasks.web", 0);
    talk(&open(&visitor, resolve(&nodes, &visitor, "web", 1)[0], TARGET)).unwrap();
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn the_autoscaler_keeps_the_task_that_works_and_a_health_check_does_not_delay_waking() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let visitor = visitor(&nodes);
    let labels = ["replicas=2-2", "connections=1000", "down-seconds=1", "idle-seconds=2"]
        .map(|it| format!(" -l mesh.autoscale.{it}"));
    let options = format!(
        "--hostname web{{{{.Task.Slot}}}} -p {PORT}:{TARGET} --health-cmd true --health-interval 1h{}",
        labels.concat()
    );
    create(&nodes, &options, "exec /whoami --idle-ms 600000", 2);
    let stream = open(&visitor, resolve(&nodes, &visitor, "web2", 1)[0], TARGET);
    docker(&nodes, "service update -d --label-add mesh.autoscale.replicas=0-2 web");
    assert_eq!(nodes.until_running(0, "web", 1).unwrap()[0].0, "web.2");
    assert_eq!(talk(&stream).unwrap(), "web2");
    drop(stream);
    for _ in 0..2 {
        nodes.until_running(0, "web", 0).unwrap();
        talk(&open(&nodes.bed.clients[0].ns, nodes.nodes[0].host.ip4.into(), PORT)).unwrap();
    }
}
