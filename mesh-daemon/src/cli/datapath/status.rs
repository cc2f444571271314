//! `meshctl datapath status`.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::time::Duration;

use anyhow::Result;
use mesh_common::ABI_VERSION;
use mesh_common::addr::Mac;
use mesh_common::flow::is_closed;
use mesh_common::node::node_flag;
use mesh_common::stats::TrafficStats;
use serde_json::{Map, Value, json};

use super::super::names::Names;
use super::super::table::{self, Output, Row};
use super::interface_name;
use crate::datapath::desired::mac;
use crate::datapath::facts::{Interface, Observer};
use crate::datapath::maps::Maps;
use crate::datapath::observability::dissect::ip;
use crate::datapath::observability::programs;
use crate::datapath::observability::stats::LabelledStats;
use crate::datapath::tables::Tables;
use crate::datapath::{Pins, attach, clsact, offload, xdp};

#[derive(clap::Args)]
pub(super) struct Args {
    /// Sampling interval for rates, in milliseconds.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(10..=60_000))]
    interval_ms: u64,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
}

pub(super) fn run(args: &Args, pins: &Pins, names: Option<Names>) -> Result<()> {
    let maps = Maps::open(pins)?;
    let tables = maps.tables()?;
    let before = maps.traffic_stats()?;
    std::thread::sleep(Duration::from_millis(args.interval_ms));
    let after = maps.traffic_stats()?;
    let live = live_flows(&maps)?;
    let mut sections: Vec<(&str, Vec<Row>)> = vec![
        ("node", node(&tables)),
        ("interfaces", interfaces(pins, &tables)?),
        ("hooks", hooks(pins)),
        ("programs", attachments(pins)?),
        ("maps", fill(&tables, maps.flow_usage()?)),
        ("drops", drops(&maps)?),
        ("services", services(&tables, &before, &after, &live, args.interval_ms)),
    ];
    sections.extend(offloads(pins, &tables)?.map(|row| ("offloads", vec![row])));
    table::to_stdout(|out| match args.output {
        Output::Json => {
            let document: Map<_, _> = sections.into_iter().map(|(name, rows)| (name.to_owned(), json!(rows))).collect();
            writeln!(out, "{:#}", Value::Object(document))?;
            Ok(())
        }
        Output::Table => {
            for (index, (name, mut rows)) in sections.into_iter().enumerate() {
                names.iter().for_each(|names| name_rows(name, &mut rows, names, &tables));
                let gap = if index == 0 { "" } else { "\n" };
                writeln!(out, "{gap}{name}{}", if rows.is_empty() { ": none" } else { "" })?;
                table::write(out, &rows)?;
            }
            Ok(())
        }
    })
}

/// For a person: services, networks and tasks by name and in that order, and no maps that are always full or empty.
fn name_rows(section: &str, rows: &mut Vec<Row>, names: &Names, tables: &Tables) {
    let task_of = |(ifindex, link): (&u32, &mesh_common::endpoint::Link)| {
        Some((interface_name(*ifindex), names.owner(&mac::format(link.mac))?))
    };
    let links: BTreeMap<_, _> = tables.links.iter().filter_map(task_of).collect();
    for (column, cell) in rows.iter_mut().flatten() {
        let text = cell.as_str().map_or_else(|| cell.to_string(), str::to_owned);
        *cell = match column.as_str() {
            "service" => names.service(&text).into(),
            "network" => text.parse().map_or(text, |vni| names.network(vni)).into(),
            "task" => names.owner(&text).unwrap_or(&text).into(),
            "vtep" => names.annotate(&text).into(),
            "interface" => links.get(&text).map(|task| format!("{text} ({task})")).unwrap_or(text).into(),
            _ => continue,
        };
    }
    match section {
        "services" => {
            rows.sort_by_cached_key(|row| ["service", "network", "task"].map(|column| row[column].to_string()))
        }
        "maps" => rows.retain(|row| row["limit"] != 1 && row["used"] != 0),
        _ => {}
    }
}

fn row<const N: usize>(cells: [(&str, Value); N]) -> Row {
    cells.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

fn node(tables: &Tables) -> Vec<Row> {
    let config = tables.config.get(&0);
    let of = |config: &mesh_common::node::NodeConfig| {
        row([
            ("vtep", json!(ip(config.vtep))),
            ("vxlan_port", json!(u16::from_be_bytes(config.vxlan_port))),
            ("ingress_vni", json!(config.ingress_vni)),
            ("abi", json!(ABI_VERSION)),
            ("version", json!(env!("CARGO_PKG_VERSION"))),
        ])
    };
    config.map(of).into_iter().collect()
}

/// The ingress interfaces of the node, each with its first hook (XDP or TC).
fn interfaces(pins: &Pins, tables: &Tables) -> Result<Vec<Row>> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let (observer, mut rows) = (Observer::open()?, Vec::new());
        for (name, Interface { ifindex, mtu, .. }) in observer.read_interfaces().await?.interfaces {
            let has = |program| pins.link(program, ifindex).exists();
            let is_inner = name == attach::LOOPBACK || tables.links.contains_key(&ifindex);
            if !is_inner && (has(attach::UNDERLAY_BULK) || clsact::has_ours(observer.handle(), ifindex).await) {
                let hook = if has(attach::UNDERLAY) { "xdp" } else { "tc" };
                rows.push(row([("interface", json!(name)), ("hook", json!(hook)), ("mtu", json!(mtu))]));
            }
        }
        Ok(rows)
    })
}

/// The uplink, if its card cannot segment tunnels.
fn offloads(pins: &Pins, tables: &Tables) -> Result<Option<Row>> {
    let Some(config) = tables.config.get(&0) else { return Ok(None) };
    let (name, is_on) = (interface_name(config.uplink), config.flags & node_flag::TSO_RECEIVES != 0);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let advice = runtime.block_on(offload::finding(pins, config, &name)).map(|it| it.found);
    Ok(advice.map(|it| row([("interface", json!(name)), ("tunnel_tso", json!(is_on)), ("advice", json!(it))])))
}

/// Why the daemon chose each hook.
fn hooks(pins: &Pins) -> Vec<Row> {
    let row_of = |it: &xdp::Choice| {
        row([("interface", json!(it.interface)), ("hook", json!(it.hook())), ("reason", json!(it.reason))])
    };
    xdp::choices(pins).values().map(row_of).collect()
}

fn attachments(pins: &Pins) -> Result<Vec<Row>> {
    let row_of = |one: programs::Attached| {
        row([
            ("program", json!(one.program)),
            ("interface", json!(interface_name(one.ifindex))),
            ("id", json!(one.id)),
            ("tag", json!(one.tag.map_or("-".to_owned(), |tag| format!("{tag:016x}")))),
        ])
    };
    Ok(programs::attached(pins)?.into_iter().map(row_of).collect())
}

fn fill(tables: &Tables, of_flows: (&'static str, usize, u32)) -> Vec<Row> {
    let rows = tables.usage().into_iter().chain([of_flows]).map(|(name, used, limit)| {
        row([
            ("map", json!(name)),
            ("used", json!(used)),
            ("limit", json!(limit)),
            ("percent", json!(format!("{:.1}", 100.0 * used as f64 / f64::from(limit)))),
        ])
    });
    rows.collect()
}

fn drops(maps: &Maps) -> Result<Vec<Row>> {
    let drops = maps.drops()?.into_iter().filter(|(_, count)| *count != 0);
    let row_of = |(reason, count): (mesh_common::drop::DropReason, u64)| {
        row([("reason", json!(reason.name())), ("count", json!(count)), ("meaning", json!(reason.describe().trim()))])
    };
    Ok(drops.map(row_of).collect())
}

/// Counts live flows by backend ID.
fn live_flows(maps: &Maps) -> Result<BTreeMap<u32, u64>> {
    let mut live = BTreeMap::new();
    maps.each_flow(|_, flow| {
        if flow.is_to_backend() && !is_closed(flow.state) {
            *live.entry(flow.backend).or_default() += 1;
        }
    })?;
    Ok(live)
}

/// One row per service and per local task.
fn services(
    tables: &Tables,
    before: &[LabelledStats],
    after: &[LabelledStats],
    live: &BTreeMap<u32, u64>,
    interval_ms: u64,
) -> Vec<Row> {
    let old: BTreeMap<u32, TrafficStats> = before.iter().map(|row| (row.number, row.stats)).collect();
    let mut rows = Vec::new();
    let mut labelled: Vec<_> = after.iter().filter(|row| row.number != 0 || row.stats != TrafficStats::ZERO).collect();
    labelled.sort_by_key(|row| (row.label.service, row.label.vni, row.label.task));
    for LabelledStats { number, label, stats } in labelled {
        let then = old.get(number).copied().unwrap_or(TrafficStats::ZERO);
        let rate = |now: u64, then: u64| now.saturating_sub(then) * 1000 / interval_ms;
        let whole = label.task == Mac::ZERO;
        let flows: u64 = tables
            .backends
            .iter()
            .filter(|(_, backend)| belongs(tables, backend.stats_id, *number, whole))
            .filter_map(|(number, _)| live.get(number))
            .sum();
        let name = if *number == 0 { "(the rest)" } else { label.service.as_str() };
        rows.push(row([
            ("service", json!(name)),
            ("network", json!(label.vni)),
            ("task", json!(if whole { "-".to_owned() } else { task(tables, *number, label.task) })),
            ("packets", json!(stats.packets)),
            ("bytes", json!(stats.bytes)),
            ("replies", json!(stats.replies)),
            ("reply_bytes", json!(stats.reply_bytes)),
            ("new_flows", json!(stats.flows)),
            ("live_flows", json!(flows)),
            ("packets_per_s", json!(rate(stats.packets, then.packets))),
            ("bytes_per_s", json!(rate(stats.bytes, then.bytes))),
            ("flows_per_s", json!(rate(stats.flows, then.flows))),
        ]));
    }
    rows
}

/// Whether the backend with `stats_id` belongs to the stats entry `number`: a service if `whole`, else a task.
fn belongs(tables: &Tables, stats_id: u16, number: u32, whole: bool) -> bool {
    let own = u32::from(stats_id);
    if own == 0 {
        return false;
    }
    if !whole {
        return own == number;
    }
    match (tables.labels.get(&own), tables.labels.get(&number)) {
        (Some(task), Some(service)) => (task.service, task.vni) == (service.service, service.vni),
        _ => false,
    }
}

/// The IP address of the task with this stats ID, or else its MAC address.
fn task(tables: &Tables, number: u32, address: Mac) -> String {
    let backend = tables.backends.values().find(|backend| u32::from(backend.stats_id) == number);
    let addr = backend
        .map(|backend| if backend.addr4 == [0; 4] { ip(backend.addr6) } else { std::net::IpAddr::from(backend.addr4) });
    addr.map_or_else(|| mac::format(address), |addr| addr.to_string())
}
