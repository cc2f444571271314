//! Names the tasks and the destinations for which this node has run out of SNAT ports.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use jiff::Timestamp;
use mesh_common::access::outcome;
use mesh_common::drop::DropReason;
use mesh_common::flow::is_closed;
use mesh_common::flow_view::Owner;

use super::CALL_TIMEOUT;
use crate::agent::AgentSnapshot;
use crate::datapath::Pins;
use crate::datapath::maps::{Maps, MapsError};
use crate::datapath::observability::dissect::{ip, protocol};
use crate::doctor::Finding;
use crate::model::id::TaskId;

const WINDOW_SECONDS: u64 = 60;
/// `meshctl flows --drops` has further ones.
const MAX_FINDINGS: usize = 8;
/// The addresses that one finding names.
const MAX_PEERS: usize = 4;

/// The refusals of one service or container at one port.
struct Shortage {
    source: String,
    proto: u8,
    port: [u8; 2],
    count: u64,
}

/// A finding for each shortage of the last minute.
pub(super) async fn check(pins: Pins, snapshot: &AgentSnapshot, now: Timestamp) -> Vec<Finding> {
    let since = now.as_second().unsigned_abs().saturating_sub(WINDOW_SECONDS);
    let shortages = {
        let pairs = snapshot.pairs.lock();
        let rows = pairs.rows(Some(since));
        let rows = rows.filter(|row| row.key.outcome == outcome::DROPPED + DropReason::PortsExhausted as u8);
        Vec::from_iter(rows.take(MAX_FINDINGS).map(|row| Shortage {
            source: row.source.to_owned(),
            proto: row.key.proto,
            port: row.key.port,
            count: row.count,
        }))
    };
    if shortages.is_empty() {
        return Vec::new();
    }
    let tasks = snapshot.assignments().tasks.iter().map(|(id, assigned)| (*id, assigned.task.name())).collect();
    let look = move || {
        let maps = Maps::open(&pins).ok()?;
        shortages.iter().map(|shortage| finding(shortage, &maps, &tasks).ok()).collect()
    };
    let found = tokio::time::timeout(CALL_TIMEOUT, tokio::task::spawn_blocking(look)).await;
    let unknown = || vec![Finding::warning("egress", "tasks have found no free port", "see `meshctl flows --drops`")];
    found.ok().and_then(Result::ok).flatten().unwrap_or_else(unknown)
}

/// Only conntrack knows the address, and who has the ports.
fn finding(shortage: &Shortage, maps: &Maps, tasks: &BTreeMap<TaskId, String>) -> Result<Finding, MapsError> {
    let Shortage { source, proto, port, count } = shortage;
    // By destination, then by task: open flows, and all. Connections may have closed since.
    let mut used = BTreeMap::<_, BTreeMap<u32, [u32; 2]>>::new();
    maps.each_flow(|_, flow| {
        if flow.ifindex == 0 && flow.proto == *proto && (flow.client_port == *port || *port == [0; 2]) {
            let owner = Owner::from(flow.detail).ifindex;
            let [open, all] = used.entry(flow.client).or_default().entry(owner).or_default();
            (*open, *all) = (*open + u32::from(!is_closed(flow.state)), *all + 1);
        }
    })?;
    let total = |by_task: &BTreeMap<u32, [u32; 2]>| [0, 1].map(|at| by_task.values().map(|it| it[at]).sum::<u32>());
    let busiest = used.iter().max_by_key(|(_, by_task)| total(by_task));
    let port = u16::from_be_bytes(*port);
    // The count is for all addresses with this port.
    let most = busiest.map_or(0, |(_, by_task)| total(by_task)[1]);
    let crowded = used.iter().filter(|(_, by_task)| 2 * total(by_task)[1] > most);
    let peers = Vec::from_iter(crowded.take(MAX_PEERS).map(|(peer, _)| SocketAddr::new(ip(*peer), port).to_string()));
    let to = if peers.is_empty() { format!("port {port}") } else { peers.join(" or ") };
    let mut found =
        format!("{source} found no free port to {to}/{} {count} times in the last minute", protocol(*proto));
    if let Some((owner, [open, _])) = busiest.and_then(|(_, by_task)| by_task.iter().max_by_key(|(_, counts)| *counts))
    {
        let task = maps.link(*owner).and_then(|link| tasks.range(TaskId::with_mac(link.mac.bytes)).next());
        let name = task.map_or("a task that has ended", |(_, name)| name);
        found += &format!("; {name} has used the most");
        if *open > 0 {
            found += &format!(", and holds {open} of this node's {}", maps.config()?.ports);
        }
    }
    let fix = "let the latter reuse or close its sockets, spread the tasks over more nodes, or widen `masquerade-ports` in meshd.toml";
    Ok(Finding::warning("egress", found, fix))
}
