//! This node's counts of who talks to whom, for managers and for metrics.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use jiff::Timestamp;
use mesh_common::access::{OUTSIDE, outcome};
use mesh_common::drop::DropReason;
use mesh_common::header::proto;

use crate::agent::AgentSnapshot;
use crate::api::types::{Call, Flow, Flows, Lookup};
use crate::cluster::rpc::{Code, RpcError};
use crate::datapath::observability::dissect::protocol;
use crate::datapath::pair_history::PairRow;

/// A series that has not changed for so long ends.
const SERIES_SECONDS: u64 = 3600;
/// The addresses that one flow names. Private ones come first, because networks have such.
const MAX_CALLS: usize = 32;

/// The counts of the last seconds with the addresses and names that may be wrong, or all counts and names.
pub(crate) fn counted(snapshot: &AgentSnapshot, now: Timestamp, seconds: Option<u64>) -> Result<Flows, RpcError> {
    let pairs = snapshot.pairs.lock();
    if !pairs.has_sample() {
        return Err(RpcError::new(Code::Unavailable, "its data path has not started yet"));
    }
    let since = seconds.map(|seconds| before(now, seconds));
    let mut calls = BTreeMap::<_, Vec<_>>::new();
    for (row, address) in pairs.calls().filter(|(row, _)| since.is_some_and(|since| row.last_seen >= since)) {
        let former_name = snapshot.former_name(row.source, address).unwrap_or_default();
        if row.key.destination <= OUTSIDE || !former_name.is_empty() {
            let seconds_ago = before(now, row.last_seen);
            let call = Call { address: address.to_string(), former_name, seconds_ago, ..Call::default() };
            calls.entry(uncounted(&row).key()).or_default().push((!is_private(address), call));
        }
    }
    let flow = |row: PairRow<'_>| {
        let (mut flow, [.., outcome]) = (uncounted(&row), labels(&row));
        let mut own = calls.remove(&flow.key()).unwrap_or_default();
        own.sort_by_key(|(is_public, call)| (*is_public, call.seconds_ago));
        flow.calls = own.into_iter().take(MAX_CALLS).map(|(_, call)| call).collect();
        match row.key.outcome {
            outcome::AUDITED => (flow.connections, flow.audited) = (row.count, row.count),
            outcome::REFUSED => flow.refused = row.count,
            outcome::DROPPED.. => drop(flow.drops.insert(outcome, row.count)),
            _ => flow.connections = row.count,
        }
        flow
    };
    let lookup = |(source, name, age, is_unanswered): (_, _, Duration, _)| Lookup {
        is_unanswered,
        source,
        name,
        seconds_ago: age.as_secs(),
        ..Lookup::default()
    };
    let is_recent = |lookup: &Lookup| seconds.is_none_or(|seconds| lookup.seconds_ago <= seconds);
    let failed_lookups = snapshot.unresolved_names().into_iter().map(lookup).filter(is_recent).collect();
    Ok(Flows { flows: Flow::sum(pairs.rows(since).map(flow)), failed_lookups, ..Flows::default() })
}

fn uncounted(row: &PairRow<'_>) -> Flow {
    let ([source, destination, protocol, ..], port) = (labels(row), u16::from_be_bytes(row.key.port));
    Flow { source, destination, protocol, port, last_seen: row.last_seen, ..Flow::default() }
}

fn is_private(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.is_private(),
        IpAddr::V6(address) => address.is_unique_local(),
    }
}

/// The series of the metric `mesh_flows`.
pub(crate) fn series(snapshot: &AgentSnapshot, now: Timestamp) -> Vec<([String; 5], u64)> {
    let mut series = BTreeMap::new();
    for row in snapshot.pairs.lock().rows(None).filter(|row| row.last_seen >= before(now, SERIES_SECONDS)) {
        *series.entry(labels(&row)).or_default() += row.count;
    }
    series.into_iter().collect()
}

fn before(now: Timestamp, seconds: u64) -> u64 {
    now.as_second().unsigned_abs().saturating_sub(seconds)
}

fn labels(row: &PairRow<'_>) -> [String; 5] {
    let outcome = match row.key.outcome {
        outcome::AUDITED => "audited",
        outcome::REFUSED => "refused",
        number @ outcome::DROPPED.. => {
            DropReason::from_number((number - outcome::DROPPED).into()).map_or("?", DropReason::name)
        }
        _ => "connected",
    };
    // Another node has chosen the name of its container.
    let name = |text: &str| text.replace(|it: char| !it.is_ascii_graphic() || "\"\\".contains(it), "_");
    let protocol = match row.key.proto {
        0 => "other".to_owned(),
        proto::ICMPV6 => protocol(proto::ICMP),
        number => protocol(number),
    };
    [
        name(row.source),
        name(row.destination),
        protocol,
        u16::from_be_bytes(row.key.port).to_string(),
        outcome.to_owned(),
    ]
}
