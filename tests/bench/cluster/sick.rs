//! What one sick replica costs the clients of its service: with mesh's default, with round robin, and behind HAProxy.

use std::fmt::Write as _;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Barrier;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use harness::nodes::Nodes;
use harness::replicas::{self, Replica};
use harness::requests::{Requests, Server, Tally};
use harness::{Netns, Plan, Proc, Wire, image};

use super::until;
use crate::Effort;
use crate::goal::{self, Goal};

const IMAGE: &str = "whoami:1";
const PORT: u16 = 7000;
const PUBLISHED: u16 = 8000;
const PER_SECOND: u32 = 400;
const TIMEOUT: Duration = Duration::from_secs(1);
/// The service has had clients for so long when the replica falls sick.
const WARM_UP: Duration = Duration::from_secs(2);
const HAPROXY: &str = "defaults
  mode tcp
  timeout connect 250ms
  timeout client 5s
  timeout server 5s
  retries 3
  option redispatch 1
listen web
  bind 127.0.0.1:8080
  balance leastconn
";

/// How a client reaches the replicas.
#[derive(Clone, Copy)]
enum Way {
    Vip,
    /// At so many ingress nodes in turn.
    Port(usize),
    RoundRobin,
    Haproxy,
}

const WAYS: [(&str, Way); 5] = [
    ("VIP", Way::Vip),
    ("port, one ingress node", Way::Port(1)),
    ("port, three", Way::Port(3)),
    ("round robin", Way::RoundRobin),
    ("HAProxy", Way::Haproxy),
];

#[derive(Clone, Copy)]
struct Case {
    replicas: usize,
    /// One of `whoami`.
    ailment: &'static str,
    has_pool: bool,
}

/// A service of its own for one way.
struct Target {
    replicas: Vec<Replica>,
    from: Netns,
    addresses: Vec<SocketAddr>,
    _proxy: Option<Proc>,
}

/// The table, in Markdown.
pub(crate) fn run(effort: Effort) -> Result<String> {
    let nodes =
        Nodes::start(&Plan { nodes: 3, clients: 1, wire: Wire::Bulk, ..Plan::default() }, &image::whoami(IMAGE)?)?;
    nodes.form(1)?;
    docker(&nodes, "network create -d overlay net")?;
    create(&nodes, "client", 1, "--constraint node.hostname==node1")?;
    let client = replicas::of(&nodes, 0, "client")?.pop().context("the client does not run")?.ns;
    let mut table = format!(
        "| one replica | {} | goal | |\n|---|---|---|{}\n",
        WAYS.map(|(name, _)| name).join(" | "),
        "---|".repeat(WAYS.len())
    );
    for case in cases() {
        let ailment = if case.ailment == "busy" { "short of CPU" } else { case.ailment };
        let name = format!("of {} is {ailment}{}", case.replicas, if case.has_pool { ", with a pool" } else { "" });
        if crate::is_wanted(&name) {
            let cells =
                measure(&nodes, &client, case, Duration::from_secs(effort.of(10, 3) as u64)).context(name.clone())?;
            let figures = Vec::from_iter(cells.iter().map(cell)).join(" | ");
            writeln!(table, "| {name} | {figures} | {} |", judge(case, &cells))?;
        }
    }
    Ok(table)
}

fn cases() -> impl Iterator<Item = Case> {
    let usual = [(4, false), (2, false), (10, false), (4, true)].into_iter().flat_map(|(replicas, has_pool)| {
        ["slow", "stuck", "closed"].map(|ailment| Case { replicas, ailment, has_pool })
    });
    ["sound", "busy"].map(|ailment| Case { replicas: 4, ailment, has_pool: false }).into_iter().chain(usual)
}

fn cell(tally: &Tally) -> String {
    format!("{:.2} %, {:.1} ms", failed_percent(tally), mean_ms(tally))
}

fn failed_percent(tally: &Tally) -> f64 {
    100.0 * f64::from(tally.failed) / f64::from(tally.sent)
}

fn mean_ms(tally: &Tally) -> f64 {
    1000.0 * (tally.waited / (tally.sent - tally.failed).max(1)).as_secs_f64()
}

/// The worst of mesh's default ways counts. Times have a goal where the replica answers late.
fn judge(case: Case, tallies: &[Tally]) -> String {
    let worst = |figure: fn(&Tally) -> f64, counts: fn(Way) -> bool| {
        let counted = WAYS.iter().zip(tallies).filter(|((_, way), _)| counts(*way));
        counted.map(|(_, tally)| figure(tally)).fold(0.0, f64::max)
    };
    let is_default = |way: Way| matches!(way, Way::Vip | Way::Port(_));
    let mut verdicts = vec![Goal::Below(0.2).judge("failed %", worst(failed_percent, is_default))];
    if matches!(case.ailment, "slow" | "busy") {
        let ratio = worst(mean_ms, is_default) / worst(mean_ms, |way| matches!(way, Way::Haproxy));
        verdicts.push(Goal::AtMost(if case.has_pool { 1.5 } else { 1.2 }).judge("time to HAProxy's", ratio));
    }
    goal::cells(&verdicts)
}

/// All ways at the same time.
fn measure(nodes: &Nodes, client: &Netns, case: Case, time: Duration) -> Result<Vec<Tally>> {
    let targets = (0..).zip(WAYS).map(|(number, (_, way))| target(nodes, client, case, number, way));
    let (targets, are_warm) = (targets.collect::<Result<Vec<_>>>()?, Barrier::new(WAYS.len()));
    let ask = |target: &Target| {
        let requests = Requests::new(&target.from, Server::At(&target.addresses), PER_SECOND);
        let requests = Requests { timeout: TIMEOUT, has_pool: case.has_pool, ..requests };
        let warm = until("the service answers", || Ok(requests.lasting(WARM_UP)?.failed == 0));
        are_warm.wait();
        warm?;
        // A pool fills first. Its requests until then count too.
        let fall_sick = || {
            std::thread::sleep(if case.has_pool { time / 10 } else { Duration::ZERO });
            target.replicas[0].ail(case.ailment)?;
            std::thread::sleep(time);
            Ok(())
        };
        Ok(requests.during(fall_sick)?.0)
    };
    let tallies = std::thread::scope(|scope| {
        let clients = Vec::from_iter(targets.iter().map(|target| scope.spawn(|| ask(target))));
        clients.into_iter().map(|client| client.join().map_err(|_| anyhow!("a client panicked"))?).collect()
    });
    (0..WAYS.len()).try_for_each(|number| docker(nodes, &format!("service rm web{number}")).map(drop))?;
    until("only the client is left", || {
        Ok((0..nodes.nodes.len()).map(|at| Ok(nodes.nodes[at].spaces()?.len())).sum::<Result<usize>>()? == 1)
    })?;
    tallies
}

fn target(nodes: &Nodes, client: &Netns, case: Case, number: u16, way: Way) -> Result<Target> {
    let (name, port) = (format!("web{number}"), PUBLISHED + number);
    let limit = if case.ailment == "busy" { "--limit-cpu 0.1" } else { "" };
    let label = if let Way::RoundRobin = way { "--label mesh.balancing=round-robin" } else { "" };
    create(nodes, &name, case.replicas, &format!("-p {port}:{PORT} {limit} {label}"))?;
    let (replicas, mut proxy) = (replicas::of(nodes, 0, &name)?, None);
    let (from, addresses) = match way {
        Way::Vip | Way::RoundRobin => {
            let resolve = || nodes.nodes[0].resolve(&client.path(), &name);
            until("the name resolves", || Ok(!resolve()?.is_empty()))?;
            (client, vec![(resolve()?[0], PORT).into()])
        }
        Way::Port(count) => {
            (&nodes.bed.clients[0].ns, nodes.bed.nodes[..count].iter().map(|it| (it.ip4, port).into()).collect())
        }
        Way::Haproxy => {
            let servers =
                replicas.iter().map(|it| format!("  server s{} {}:{PORT} check observe layer4\n", it.name, it.address));
            let file = nodes.bed.folder(&format!("haproxy{}", rand::random::<u32>()))?.join("haproxy.cfg");
            std::fs::write(&file, HAPROXY.to_owned() + &String::from_iter(servers))?;
            proxy = Some(client.spawn(["haproxy", "-db", "-q", "-f", &file.display().to_string()])?);
            (client, vec![(Ipv4Addr::LOCALHOST, 8080).into()])
        }
    };
    Ok(Target { replicas, from: from.clone(), addresses, _proxy: proxy })
}

fn create(nodes: &Nodes, name: &str, replicas: usize, options: &str) -> Result<()> {
    let program = format!("--stop-signal KILL --stop-grace-period 0s {IMAGE} --work-ms 5 --max-connections 8192");
    docker(
        nodes,
        &format!(
            "service create -d --no-resolve-image --name {name} --network net --replicas {replicas} {options} {program}"
        ),
    )?;
    nodes.until_running(0, name, replicas).map(drop)
}

fn docker(nodes: &Nodes, line: &str) -> Result<String> {
    nodes.docker(0, &Vec::from_iter(line.split_whitespace()))
}
