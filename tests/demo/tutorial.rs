//! The tutorial: init, join, deploy a stack, connect, scale, fail, recover and tear down. One script for `meshctl` and
//! for the docker CLI.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use harness::clients::{ask_http, curl, url};
use harness::floating::FLOATING;
use harness::topology::PUBLIC_CLIENT;
use harness::{Capture, describe};

use crate::environment::{Cli, Environment, IMAGE, PUBLISHED, SERVICE};
use crate::heading;

const STACK: &str = "version: \"3.7\"
services:
  web:
    image: whoami:demo
    command: [\"--port\", \"8080\"]
    ports: [\"80:8080\"]
    networks: [webnet]
    deploy:
      replicas: 2
      update_config: { order: start-first, parallelism: 2, monitor: 500ms }
      restart_policy: { condition: any, delay: 1s }
networks:
  webnet:
";

/// What happens to the swarm after the demo.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    /// Taken down, step by step.
    Clean,
    /// Left to play with.
    Keep,
}

pub(crate) fn play(cli: Cli, end: End) -> Result<()> {
    heading("Topology");
    let begun = Instant::now();
    let mut demo = Environment::new(cli)?;
    for node in &demo.nodes.nodes {
        let (host, [public, _]) = (&node.host, node.host.public());
        println!(
            "{:8} {:12} and {public} on a public NIC; meshd node, in no swarm; image {IMAGE}",
            host.name,
            host.ip4.to_string()
        );
    }
    println!("{:8} {:12} on the public side, behind the nodes' default route", "outside", PUBLIC_CLIENT[0].to_string());
    println!("{:8} {:12} outside the cluster", demo.client()?.name, demo.client()?.ip4.to_string());
    println!("Each is a network namespace. The prompt shows on which node a command runs.");
    swarm(&demo)?;
    stack(&demo)?;
    connect(&demo)?;
    on_the_wire(&demo)?;
    scale(&demo)?;
    if end == End::Keep {
        return keep(&demo);
    }
    stop_container(&demo)?;
    power_off(&mut demo)?;
    power_on(&mut demo)?;
    update(&demo)?;
    crate::sick_replica::play(&demo)?;
    crate::shipping::play(&demo)?;
    crate::autoscale::play(&demo)?;
    lose_the_manager(&mut demo)?;
    take_down(&demo)?;
    drop(demo);
    println!("Daemons, containers, namespaces, pins and mounts are gone. {:.0} s.", begun.elapsed().as_secs_f64());
    Ok(())
}

fn swarm(demo: &Environment) -> Result<()> {
    heading("Create a swarm and join it");
    let first = demo.node(0)?.host.ip4.to_string();
    let said = demo.run(0, &["swarm", "init", "--advertise-addr", &first])?;
    let token = said.split_whitespace().find(|word| word.starts_with("SWMTKN-1-")).context("no join token")?;
    let address = format!("{first}:2377");
    for node in [1, 2] {
        demo.run(node, &["swarm", "join", "--token", token, &address])?;
    }
    demo.nodes.until("all nodes are ready", |_| {
        Ok(["node1", "node2", "node3"].iter().all(|name| demo.state(name).is_ok_and(|state| state == "ready")))
    })?;
    demo.run(0, &["node", "ls"])?;
    demo.run(0, &["network", "ls"])?;
    Ok(())
}

fn stack(demo: &Environment) -> Result<()> {
    heading("A stack is deployed");
    let folder = tempfile::tempdir()?;
    let file = folder.path().join("stack.yml");
    std::fs::write(&file, STACK)?;
    for line in STACK.lines() {
        println!("    {line}");
    }
    demo.run(0, &["stack", "deploy", "-c", &file.display().to_string(), "test"])?;
    demo.nodes.until_running(0, SERVICE, 2)?;
    demo.run(0, &["service", "ls"])?;
    demo.run(0, &["service", "ps", SERVICE])?;
    Ok(())
}

/// A node that runs no task of the service.
fn without_task(demo: &Environment) -> Result<usize> {
    let tasks = demo.nodes.running(0, SERVICE)?;
    let has_none = |name: &str| tasks.iter().all(|(_, host)| host != name);
    demo.nodes.nodes.iter().position(|node| has_none(&node.host.name)).context("every node has a task")
}

fn connect(demo: &Environment) -> Result<()> {
    heading("The client connects to port 80 of every node; one of them has no task");
    let client = IpAddr::from(demo.client()?.ip4);
    let without = without_task(demo)?;
    let mut answers: BTreeMap<String, usize> = BTreeMap::new();
    for (at, node) in demo.nodes.nodes.iter().enumerate() {
        let mut seen = demo.until_answered(at)?;
        let note = if at == without { " (this node has no task)" } else { "" };
        println!("  curl http://{}/ -> {} answers and sees {}{note}", node.host.ip4, seen.name, seen.peer);
        for _ in 0..20 {
            ensure!(seen.peer.ip() == client, "{} saw {}, not the client", seen.name, seen.peer);
            *answers.entry(seen.name).or_default() += 1;
            seen = demo.ask(at)?;
        }
    }
    ensure!(answers.len() == 2, "not both tasks answered: {answers:?}");
    println!("60 requests, 0 failed, the client's own address in each. By task:");
    for (name, count) in answers {
        println!("  {name:14} {count:3}");
    }
    let node = &demo.node(without)?.host;
    let seen = ask_http(&node.ns, Ipv4Addr::LOCALHOST, PUBLISHED)?;
    println!("On {} itself, where no task is: curl http://localhost/ -> {} answers", node.name, seen.name);
    println!("From the public network, through that node's second NIC:");
    for (public, client) in node.public().into_iter().zip(PUBLIC_CLIENT) {
        let seen = ask_http(&demo.nodes.bed.outside, public, PUBLISHED)?;
        ensure!(seen.peer.ip() == client, "{} saw {}, not the client", seen.name, seen.peer);
        println!("  curl {} -> {} answers and sees {}", url(public, PUBLISHED), seen.name, seen.peer);
    }
    Ok(())
}

fn on_the_wire(demo: &Environment) -> Result<()> {
    heading("On the wire, between the ingress node and the node of the task (tcpdump udp port 4789)");
    let without = without_task(demo)?;
    let entry = &demo.node(without)?.host;
    let mut capture = Capture::start(&demo.nodes.bed.wire, &entry.port, "udp port 4789")?;
    demo.ask(without)?;
    let frames = capture.wait_for(Duration::from_secs(5), |frames| frames.len() >= 2)?;
    for frame in frames.iter().take(2) {
        println!("{}", describe(frame));
    }
    println!("The packet inside is the client's own, to {}: nothing is translated on the way.", entry.ip4);
    Ok(())
}

fn scale(demo: &Environment) -> Result<()> {
    heading("Scale from two tasks to four");
    let said = demo.run(0, &["service", "scale", &format!("{SERVICE}=4")])?;
    ensure!(said.contains("converged"), "the command did not wait for convergence: {said}");
    ensure!(demo.nodes.running(0, SERVICE)?.len() == 4, "expected four running tasks");
    demo.run(0, &["service", "ps", SERVICE])?;
    demo.agree()
}

fn stop_container(demo: &Environment) -> Result<()> {
    heading("Stop a container under load");
    let node = 1;
    let before = demo.tasks()?;
    demo.run(node, &["ps"])?;
    let ids = demo.run(node, &["ps", "-q"])?;
    let one = ids.lines().next().context("node2 has no container")?;
    demo.run(node, &["stop", one])?;
    let asked = demo.ask_until("the task is replaced", |demo| {
        Ok(demo.tasks()? != before && demo.nodes.running(0, SERVICE)?.len() == 4)
    })?;
    println!("Four run again after {:.1} s; {} requests, {}.", asked.seconds(), asked.requests, asked.lost());
    Ok(())
}

fn power_off(demo: &mut Environment) -> Result<()> {
    heading("node3 loses power");
    let harness::nodes::Nodes { nodes: machines, bed, .. } = &mut demo.nodes;
    machines[2].power_off(bed)?;
    let asked = demo.ask_until("its tasks run elsewhere", |demo| {
        let tasks = demo.nodes.running(0, SERVICE)?;
        Ok(tasks.len() == 4 && tasks.iter().all(|(_, node)| node != "node3"))
    })?;
    println!(
        "Four tasks run on the other two after {:.1} s; {} requests, {}.",
        asked.seconds(),
        asked.requests,
        asked.lost()
    );
    demo.run(0, &["node", "ls"])?;
    Ok(())
}

fn power_on(demo: &mut Environment) -> Result<()> {
    heading("node3 is back");
    let begun = Instant::now();
    let harness::nodes::Nodes { nodes: machines, bed, .. } = &mut demo.nodes;
    machines[2].plug(bed)?;
    machines[2].start()?;
    demo.nodes.until("node3 is ready", |_| Ok(demo.state("node3")? == "ready"))?;
    println!("Ready {:.1} s after its daemon was started, in the swarm as before.", begun.elapsed().as_secs_f64());
    demo.agree()
}

fn update(demo: &Environment) -> Result<()> {
    heading("Rolling update under load, two tasks at a time; node3 gets tasks again");
    let before = demo.tasks()?;
    demo.run(0, &["service", "update", "-d", "--force", SERVICE])?;
    let asked = demo.ask_until("the tasks are replaced", |demo| {
        let tasks = demo.nodes.running(0, SERVICE)?;
        let is_there = tasks.iter().any(|(_, node)| node == "node3");
        Ok(is_there && tasks.len() == 4 && demo.tasks()?.is_disjoint(&before))
    })?;
    ensure!(asked.failed == 0, "{} of {} requests failed during the update", asked.failed, asked.requests);
    println!("{} requests in {:.1} s, 0 failed.", asked.requests, asked.seconds());
    Ok(())
}

fn lose_the_manager(demo: &mut Environment) -> Result<()> {
    heading("One address for all nodes; its holder, the only manager, loses power");
    let meshctl = |demo: &Environment, at: usize, line: &str| -> Result<()> {
        let said = demo.node(at)?.meshctl(&line.split(' ').collect::<Vec<_>>())?;
        println!("node{}$ meshctl {line}\n{said}", at + 1);
        Ok(())
    };
    // The constraint makes the manager the first holder.
    meshctl(demo, 0, &format!("address add {FLOATING}/24 --constraint node.role==manager"))?;
    meshctl(demo, 0, &format!("address add {FLOATING}/24"))?;
    demo.nodes.until_standby(0)?;
    meshctl(demo, 0, "address ls")?;
    let client = demo.client()?.ns.clone();
    println!("  curl http://{FLOATING}/ -> {} answers", ask_http(&client, FLOATING, PUBLISHED)?.name);
    let (nodes, begun) = (&mut demo.nodes, Instant::now());
    nodes.nodes[0].power_off(&nodes.bed)?;
    let answers = |_: &_| curl(&client, &url(FLOATING, PUBLISHED), &["--connect-timeout", "0.1"]).map(|_| true);
    nodes.holder(FLOATING)?;
    nodes.until("the address answers", answers)?;
    let outage = begun.elapsed().as_secs_f64();
    (0..20).try_for_each(|_| ask_http(&client, FLOATING, PUBLISHED).map(drop))?;
    println!("The address answers again after {outage:.1} s; 20 requests, 0 failed. The swarm has no manager.");
    meshctl(demo, 1, "address ls")?;
    let nodes = &mut demo.nodes;
    nodes.nodes[0].plug(&nodes.bed)?;
    nodes.nodes[0].start()?;
    nodes.until_standby(0)?;
    println!("node1 is back, and on standby.");
    Ok(())
}

fn take_down(demo: &Environment) -> Result<()> {
    heading("Taken down");
    demo.run(0, &["service", "rm", SERVICE])?;
    demo.nodes.until("no container is left", |nodes| {
        Ok(nodes.nodes.iter().all(|node| node.spaces().is_ok_and(|spaces| spaces.is_empty())))
    })?;
    demo.run(0, &["stack", "rm", "test"])?;
    for (node, name) in [(1, "node2"), (2, "node3")] {
        demo.run(node, &["swarm", "leave"])?;
        demo.nodes.until("it is down", |_| Ok(demo.state(name)? == "down"))?;
    }
    demo.run(0, &["node", "ls"])?;
    demo.run(0, &["node", "rm", "node2", "node3"])?;
    demo.run(0, &["swarm", "leave", "--force"])?;
    demo.refused(0, &["node", "ls"], "This node is not a swarm manager.")?;
    demo.run(0, &["network", "ls"])?;
    for node in &demo.nodes.nodes {
        ensure!(node.pinned().is_empty(), "{} keeps pins: {:?}", node.host.name, node.pinned());
        ensure!(node.links()?.is_empty(), "{} keeps links: {:?}", node.host.name, node.links()?);
        ensure!(node.processes()?.is_empty(), "{} keeps processes: {:?}", node.host.name, node.processes()?);
    }
    println!("No interface, no pinned map or program and no process is left on any node.");
    Ok(())
}

fn keep(demo: &Environment) -> Result<()> {
    heading("The swarm is yours");
    for node in &demo.nodes.nodes {
        println!("{:8} export DOCKER_HOST=unix://{}", node.host.name, node.socket().display());
    }
    println!("Then {} or the docker CLI.", harness::program("meshctl")?.display());
    let entry = demo.node(0)?.host.ip4;
    println!("A client: nsenter --net={} curl http://{entry}/", demo.client()?.ns.path().display());
    println!("Press Enter to remove everything.");
    let mut line = String::new();
    std::io::stdin().read_line(&mut line)?;
    Ok(())
}
