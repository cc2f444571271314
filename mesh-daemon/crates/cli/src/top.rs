//! `meshctl top`: running tasks and traffic rates, per service and node.

use std::collections::BTreeMap;
use std::io::{IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

use anyhow::Result;
use serde_json::json;

use super::client::{Client, filters};
use super::columns::{Listing, json as print};
use super::service;
use super::table::{Output, to_stdout};
use super::top_replicas::Replicas;
use crate::types;

#[derive(clap::Args)]
pub(super) struct Args {
    /// Show the replicas of this service: their connections, the time to the first byte of an answer, CPU and memory.
    service: Option<String>,
    /// Sampling interval for rates, in milliseconds.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(100..=60_000))]
    interval_ms: u64,
    /// Disable streaming and only print the first result (implied if STDOUT is not a terminal).
    #[arg(long)]
    once: bool,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
}

/// ANSI sequence that moves the cursor home and clears the screen.
const CLEAR: &str = "\x1b[H\x1b[J";

pub(super) fn run(client: &Client, args: &Args) -> Result<()> {
    if let Some(name) = &args.service {
        let mut replicas = Replicas::of(client, name)?;
        return repeat(args, || replicas.next());
    }
    let mut before = Sample::take(client)?;
    repeat(args, || {
        let now = Sample::take(client)?;
        let rows = rows(client, &now.since(&before))?;
        before = now;
        Ok((table(&rows), rows.iter().map(Row::json).collect()))
    })
}

/// Prints what `next` measures after each interval, as a table or as JSON.
fn repeat(args: &Args, mut next: impl FnMut() -> Result<(Listing, serde_json::Value)>) -> Result<()> {
    let live = !args.once && args.output == Output::Table && std::io::stdout().is_terminal();
    loop {
        std::thread::sleep(Duration::from_millis(args.interval_ms));
        let (table, json) = next()?;
        match args.output {
            Output::Json => print(&json)?,
            Output::Table => {
                if live {
                    to_stdout(|out| Ok(write!(out, "{CLEAR}")?))?;
                }
                table.print()?;
            }
        }
        if !live {
            return Ok(());
        }
    }
}

/// Traffic per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Rate {
    flows: u64,
    packets: u64,
    bytes: u64,
}

/// Rates by node ID and service ID.
type Rates = BTreeMap<(String, String), Rate>;

/// The cumulative counters of all nodes at one instant.
struct Sample {
    at: Instant,
    nodes: Vec<types::NodeUsage>,
}

impl Sample {
    fn take(client: &Client) -> Result<Self> {
        Ok(Self { nodes: client.get("/mesh/usage")?, at: Instant::now() })
    }

    /// Rates since an earlier sample. Nodes missing from that sample are omitted.
    fn since(&self, before: &Self) -> Rates {
        let seconds = (self.at - before.at).as_secs_f64().max(0.001);
        let then: BTreeMap<_, _> = before.nodes.iter().flat_map(counts).collect();
        let per_second = |now: u64, then: u64| {
            #[expect(
                clippy::cast_precision_loss,
                clippy::cast_possible_truncation,
                clippy::cast_sign_loss,
                reason = "a rate, for people"
            )]
            let rate = (now.saturating_sub(then) as f64 / seconds).round() as u64;
            rate
        };
        let rate = |(key, now): ((String, String), &types::ServiceUsage)| {
            let then = then.get(&key)?;
            let rate = Rate {
                flows: per_second(now.flows, then.flows),
                packets: per_second(now.packets, then.packets),
                bytes: per_second(now.bytes, then.bytes),
            };
            Some((key, rate))
        };
        self.nodes.iter().flat_map(counts).filter_map(rate).collect()
    }
}

fn counts(node: &types::NodeUsage) -> impl Iterator<Item = ((String, String), &types::ServiceUsage)> {
    node.services.iter().map(|counts| ((node.node_id.clone(), counts.service_id.clone()), counts))
}

/// A service.
struct Row {
    name: String,
    mode: &'static str,
    replicas: String,
    autoscale: Option<types::Autoscale>,
    /// That of an autoscaled service, as the table shows it.
    range: Option<String>,
    /// A list rather than a map, because hostnames need not be unique.
    nodes: Vec<(String, NodeRow)>,
}

/// A service at a node.
#[derive(Clone, Copy, Default)]
struct NodeRow {
    tasks: u64,
    /// Packets count on the node that balances them, flows on the backend's node. `None` if the node did not report.
    rate: Option<Rate>,
}

impl Row {
    fn total(&self) -> Rate {
        let rates = self.nodes.iter().filter_map(|(_, at)| at.rate);
        rates.fold(Rate::default(), |a, b| Rate {
            flows: a.flows + b.flows,
            packets: a.packets + b.packets,
            bytes: a.bytes + b.bytes,
        })
    }

    fn json(&self) -> serde_json::Value {
        let of =
            |rate: Rate| json!({ "flows_per_s": rate.flows, "packets_per_s": rate.packets, "bytes_per_s": rate.bytes });
        let nodes = self.nodes.iter().map(|(name, at)| {
            let mut node = of(at.rate.unwrap_or_default());
            node["node"] = name.as_str().into();
            node["tasks"] = at.tasks.into();
            node
        });
        let mut row = of(self.total());
        row["service"] = self.name.as_str().into();
        row["mode"] = self.mode.into();
        row["replicas"] = self.replicas.as_str().into();
        row["nodes"] = nodes.collect();
        if let Some(types::Autoscale { min, max, reason, .. }) = &self.autoscale {
            row["autoscale"] = json!({ "min": min, "max": max, "reason": reason });
        }
        row
    }
}

fn rows(client: &Client, rates: &Rates) -> Result<Vec<Row>> {
    let services: Vec<types::Service> = client.get("/services?status=true")?;
    let nodes: Vec<types::Node> = client.get("/nodes")?;
    let tasks: Vec<types::Task> = client.get(&format!("/tasks{}", filters(&[("desired-state", "running")])))?;
    let mut running: BTreeMap<(&str, &str), u64> = BTreeMap::new();
    for task in tasks.iter().filter(|task| task.status.state == "running") {
        *running.entry((task.service_id.as_str(), task.node_id.as_str())).or_default() += 1;
    }
    let row = |service: &types::Service| {
        let (mode, replicas) = service::count(service);
        let name = service.spec.name.clone();
        let at = |node: &types::Node| {
            let tasks = running.get(&(service.id.as_str(), node.id.as_str())).copied().unwrap_or_default();
            let rate = rates.get(&(node.id.clone(), service.id.clone())).copied();
            let at = NodeRow { tasks, rate };
            let is_used = at.tasks > 0 || rate.is_some_and(|rate| rate != Rate::default());
            is_used.then(|| (node.description.hostname.clone(), at))
        };
        let mut nodes: Vec<_> = nodes.iter().filter_map(at).collect();
        nodes.sort_by(|(a, _), (b, _)| a.cmp(b));
        Row {
            name,
            mode,
            replicas,
            autoscale: service.autoscale.clone(),
            range: service::autoscale_range(service),
            nodes,
        }
    };
    let mut rows: Vec<_> = services.iter().map(row).collect();
    rows.sort_by(|a, b| b.total().packets.cmp(&a.total().packets).then_with(|| a.name.cmp(&b.name)));
    Ok(rows)
}

fn table(rows: &[Row]) -> Listing {
    let mut list = Listing::new(["SERVICE", "MODE", "REPLICAS", "NODE", "TASKS", "FLOWS/S", "PACKETS/S", "BYTES/S"]);
    for row in rows {
        let total = row.total();
        let tasks: u64 = row.nodes.iter().map(|(_, at)| at.tasks).sum();
        list.push([
            row.name.clone(),
            row.mode.to_owned(),
            row.range.as_ref().map_or_else(|| row.replicas.clone(), |range| format!("{} ({range})", row.replicas)),
            "all".to_owned(),
            tasks.to_string(),
            total.flows.to_string(),
            total.packets.to_string(),
            total.bytes.to_string(),
        ]);
        for (node, at) in &row.nodes {
            let cell = |number: fn(Rate) -> u64| at.rate.map_or("-".to_owned(), |rate| number(rate).to_string());
            list.push([
                String::new(),
                String::new(),
                String::new(),
                node.clone(),
                at.tasks.to_string(),
                cell(|rate| rate.flows),
                cell(|rate| rate.packets),
                cell(|rate| rate.bytes),
            ]);
        }
    }
    list
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_of_nodes_that_were_sampled_twice() {
        let usage = |node: &str, packets| types::NodeUsage {
            node_id: node.to_owned(),
            services: vec![types::ServiceUsage {
                service_id: "web".to_owned(),
                packets,
                ..types::ServiceUsage::default()
            }],
            ..types::NodeUsage::default()
        };
        let at = Instant::now();
        let before = Sample { at, nodes: vec![usage("a", 100), usage("b", 500)] };
        let now =
            Sample { at: at + Duration::from_secs(2), nodes: vec![usage("a", 300), usage("b", 10), usage("c", 900)] };
        let rates: Vec<_> = now.since(&before).into_iter().map(|((node, _), rate)| (node, rate.packets)).collect();
        // The counters of b were reset.
        assert_eq!(rates, [("a".to_owned(), 100), ("b".to_owned(), 0)]);
    }
}
