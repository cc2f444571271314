//! Rolling updates under continuous load, on new and keep-alive connections: no request fails.

use std::collections::BTreeSet;

use harness::Transport;
use harness::clients::ask;
use harness::load_generator::Load;
use harness::nodes::Nodes;

use super::{IMAGE, NAMED, TARGET, agree, is_served, names, swarm, turn};

const PORT: u16 = 8080;
const REPLICAS: u32 = 6;

#[test]
fn updates_of_both_orders_scaling_and_draining_fail_no_request() {
    let _turn = turn();
    check_changes(1, 500);
}

#[test]
#[ignore = "takes minutes: `cargo xtask test netns --long`"]
fn two_hundred_replacements_fail_no_request() {
    let _turn = turn();
    check_changes(14, 10_000);
}

/// Its published port leads to the tasks that there are, whatever networks the next ones are to have.
#[test]
fn a_service_answers_while_it_cannot_have_another_network() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    let mut networks: Vec<_> = (0..6)
        .map(|number| nodes.docker(0, &["network", "create", "-d", "overlay", &format!("net{number}")]).unwrap())
        .collect();
    networks.sort();
    let publish = format!("{PORT}:{TARGET}");
    let create = ["service", "create", "-d", "-q", "--name", "web", "--replicas", "2", "-p", &publish];
    nodes.docker(0, &[&create[..], &["--network", &networks[5]], &NAMED, &[IMAGE]].concat()).unwrap();
    nodes.until_running(0, "web", 2).unwrap();
    nodes.until("both are reached", |nodes| Ok(is_served(nodes, &[0, 1], PORT, &names(2)))).unwrap();
    let update = ["service", "update", "-d", "--network-add", &networks[0], "--image", "nosuch:1"];
    nodes.docker(0, &[&update[..], &["--update-order", "start-first", "web"]].concat()).unwrap();
    let state = ["service", "inspect", "--format", "{{.UpdateStatus.State}}", "web"];
    nodes.until("the update has failed", |nodes| Ok(nodes.docker(0, &state)? == "paused")).unwrap();
    assert!(is_served(&nodes, &[0, 1], PORT, &names(2)));
    nodes.docker(0, &["service", "update", "-d", "--image", IMAGE, "web"]).unwrap();
    nodes.until("the update has ended", |nodes| Ok(nodes.docker(0, &state)? == "completed")).unwrap();
    nodes.until_running(0, "web", 2).unwrap();
    nodes.until("both are reached", |nodes| Ok(is_served(nodes, &[0, 1], PORT, &names(2)))).unwrap();

    // Tasks are in two networks now, and the first is taken from them: they are reached, and answer, by the other.
    nodes.docker(0, &["service", "update", "-d", "--network-rm", &networks[0], "web"]).unwrap();
    let (client, mut asked, mut lost) = (&nodes.bed.clients[0].ns, 0, Vec::new());
    nodes
        .until("the next update has ended", |nodes| {
            for node in &nodes.nodes {
                asked += 1;
                lost.extend(ask(client, Transport::Tcp, node.host.ip4, PORT).err());
            }
            let state = nodes.docker(0, &state)?;
            Ok(state == "completed" && nodes.running(0, "web")?.len() == 2 && asked > 50)
        })
        .unwrap();
    assert!(lost.is_empty(), "{lost:?} of {asked} requests");
}

#[test]
fn an_update_that_moves_the_target_port_fails_no_request() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    let create = format!("service create -d -q --name web --replicas 3 --update-order start-first -p {PORT}:{TARGET}");
    nodes.docker(0, &[&create.split(' ').collect::<Vec<_>>()[..], &NAMED, &[IMAGE]].concat()).unwrap();
    nodes.until("all are reached", |nodes| Ok(is_served(nodes, &[0, 1], PORT, &names(3)))).unwrap();
    agree(&nodes, 0);
    let entries: Vec<_> = nodes.nodes.iter().map(|node| node.host.ip4).collect();
    let load = Load::start(&nodes.bed.clients[0].ns, &entries, PORT, 2).unwrap();
    let update = format!("service update -d --update-monitor 200ms --publish-rm {TARGET} --publish-add {PORT}:7001");
    nodes.docker(0, &[&update.split(' ').collect::<Vec<_>>()[..], &["--args=--port 7001", "web"]].concat()).unwrap();
    let state = ["service", "inspect", "--format", "{{if .UpdateStatus}}{{.UpdateStatus.State}}{{end}}", "web"];
    nodes.until("the update has ended", |nodes| Ok(nodes.docker(0, &state)? == "completed")).unwrap();
    nodes.until("no former target is left", |nodes| Ok(nodes.nodes[1].dump("TARGET_PORTS")?.is_empty())).unwrap();
    load.end().check(50).unwrap();
}

/// In each round, all tasks are replaced twice, by updates of both orders, and some more by scaling and draining.
#[track_caller]
fn check_changes(rounds: u32, requests: u64) {
    let nodes = swarm(3, 1);
    nodes.docker(0, &["network", "create", "-d", "overlay", "net"]).unwrap();
    let (publish, replicas) = (format!("{PORT}:{TARGET}"), REPLICAS.to_string());
    let fixed = ["service", "create", "-d", "-q", "--name", "web", "--network", "net", "--replicas", &replicas];
    let update = ["--update-parallelism", "3", "--update-delay", "0s", "--update-monitor", "200ms"];
    // No health check: a task is sent to when its program listens.
    nodes.docker(0, &[&fixed[..], &update, &["-p", &publish], &NAMED, &[IMAGE]].concat()).unwrap();
    nodes.until_running(0, "web", REPLICAS as usize).unwrap();
    nodes.until("all are reached", |nodes| Ok(is_served(nodes, &[0, 1, 2], PORT, &names(REPLICAS)))).unwrap();
    agree(&nodes, 0);

    let entries: Vec<_> = nodes.nodes.iter().map(|node| node.host.ip4).collect();
    let load = Load::start(&nodes.bed.clients[0].ns, &entries, PORT, 2).unwrap();
    let mut met = tasks(&nodes);
    for _ in 0..rounds {
        for order in ["start-first", "stop-first"] {
            replace_all(&nodes, order, &mut met);
        }
        scale(&nodes, 2);
        scale(&nodes, REPLICAS);
        nodes.docker(0, &["node", "update", "--availability", "drain", "node3"]).unwrap();
        nodes
            .until("the drained node has no task", |nodes| {
                let running = nodes.running(0, "web")?;
                Ok(running.len() == REPLICAS as usize
                    && running.iter().all(|(_, node)| node != "node3")
                    && nodes.nodes[2].spaces()?.is_empty())
            })
            .unwrap();
        nodes.docker(0, &["node", "update", "--availability", "active", "node3"]).unwrap();
        agree(&nodes, 0);
        met.extend(tasks(&nodes));
    }
    let loaded = load.end();
    println!("{} requests were made while {} tasks came and went", loaded.asked, met.len());
    loaded.check(requests).unwrap();
    let least = (rounds * 2 * REPLICAS) as usize;
    assert!(met.len() > least, "only {} tasks", met.len());
}

/// The identities of the tasks that are wanted.
fn tasks(nodes: &Nodes) -> BTreeSet<String> {
    let wanted = ["service", "ps", "web", "-q", "--no-trunc", "--filter", "desired-state=running"];
    nodes.docker(0, &wanted).unwrap().lines().map(str::to_owned).collect()
}

#[track_caller]
fn replace_all(nodes: &Nodes, order: &str, met: &mut BTreeSet<String>) {
    let before = tasks(nodes);
    nodes.docker(0, &["service", "update", "-d", "-q", "--force", "--update-order", order, "web"]).unwrap();
    let state = "{{if .UpdateStatus}}{{.UpdateStatus.State}}{{end}}";
    nodes
        .until("the update ends", |nodes| {
            Ok(tasks(nodes).is_disjoint(&before)
                && nodes.docker(0, &["service", "inspect", "web", "--format", state])? == "completed")
        })
        .unwrap();
    nodes.until_running(0, "web", REPLICAS as usize).unwrap();
    agree(nodes, 0);
    met.extend(tasks(nodes));
}

#[track_caller]
fn scale(nodes: &Nodes, replicas: u32) {
    nodes.docker(0, &["service", "scale", "-d", &format!("web={replicas}")]).unwrap();
    nodes.until_running(0, "web", replicas as usize).unwrap();
    agree(nodes, 0);
}
