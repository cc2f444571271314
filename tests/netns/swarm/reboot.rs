//! A node drains itself before a shutdown, and takes tasks again after the reboot.

use harness::load_generator::Load;
use harness::nodes::Nodes;

use super::{IMAGE, NAMED, TARGET, agree, is_served, names, swarm, turn};

const PORT: u16 = 8080;
const REPLICAS: u32 = 6;
/// A worker: it may not ask for anything of the swarm.
const OFF: usize = 2;

#[test]
fn a_planned_reboot_fails_no_request() {
    let _turn = turn();
    let mut nodes = swarm(3, 1);
    let publish = format!("{PORT}:{TARGET}");
    let create = ["service", "create", "-d", "-q", "--name", "web", "--replicas", "6", "-p", &publish];
    nodes.docker(0, &[&create[..], &NAMED, &[IMAGE]].concat()).unwrap();
    nodes.until_running(0, "web", REPLICAS as usize).unwrap();
    nodes.until("all are reached", |nodes| Ok(is_served(nodes, &[0, 1, 2], PORT, &names(REPLICAS)))).unwrap();
    agree(&nodes, 0);
    let off = nodes.docker(0, &["node", "ls", "--format", "{{.Hostname}}"]).unwrap();
    let off = off.lines().find(|name| name.ends_with(&(OFF + 1).to_string())).unwrap().to_owned();
    let entries: Vec<_> = nodes.nodes[..OFF].iter().map(|node| node.host.ip4).collect();
    let load = Load::start(&nodes.bed.clients[0].ns, &entries, PORT, 2).unwrap();

    // It changes its mind once.
    let here = |nodes: &Nodes| -> anyhow::Result<usize> {
        Ok(nodes.running(0, "web")?.into_iter().filter(|(_, node)| *node == off).count())
    };
    nodes.nodes[OFF].meshctl(&["node", "drain"]).unwrap();
    assert_eq!(here(&nodes).unwrap(), 0);
    // What is left of a container goes a moment after its processes.
    nodes.until("nothing of them is left", |nodes| Ok(nodes.nodes[OFF].spaces()?.is_empty())).unwrap();
    // It cannot undo the drain of a manager.
    let undo = |nodes: &Nodes| nodes.nodes[OFF].meshctl(&["node", "drain", "--undo"]);
    nodes.docker(0, &["node", "update", "--availability", "drain", &off]).unwrap();
    let names_remedy = |error: anyhow::Error| format!("{error:#}").contains(&format!("node drain --undo {off}"));
    nodes.until_safe("the undo fails", |nodes| Ok(undo(nodes).is_err_and(names_remedy))).unwrap();
    nodes.nodes[0].meshctl(&["node", "drain", "--undo", &off]).unwrap();
    nodes.until("the undo succeeds", |nodes| undo(nodes).map(|_| true)).unwrap();
    nodes.docker(0, &["service", "scale", "-d", "web=8"]).unwrap();
    nodes.until("it takes tasks again", |nodes| Ok(here(nodes)? == 2)).unwrap();
    nodes.docker(0, &["service", "scale", "-d", "web=6"]).unwrap();
    nodes.until_running(0, "web", REPLICAS as usize).unwrap();

    nodes.nodes[OFF].meshctl(&["node", "drain"]).unwrap();
    nodes.until_running(0, "web", REPLICAS as usize).unwrap();
    let before = nodes.running(0, "web").unwrap();
    let (machine, bed) = (&mut nodes.nodes[OFF], &nodes.bed);
    machine.power_off(bed).unwrap();
    machine.plug(bed).unwrap();
    machine.start().unwrap();
    nodes.docker(0, &["service", "create", "-d", "-q", "--name", "all", "--mode", "global", IMAGE]).unwrap();
    nodes.until_running(0, "all", 3).unwrap();
    // None moved back.
    assert_eq!(nodes.running(0, "web").unwrap(), before);
    load.end().check(200).unwrap();
}
