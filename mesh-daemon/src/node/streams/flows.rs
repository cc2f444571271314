//! This node's counts of who talks to whom, for managers and for metrics.

use jiff::Timestamp;
use mesh_common::access::outcome;
use mesh_common::drop::DropReason;
use mesh_common::header::proto;

use crate::agent::AgentSnapshot;
use crate::api::types::Flow;
use crate::datapath::observability::dissect::protocol;
use crate::datapath::pair_history::PairRow;

/// A series that has not changed for so long ends.
const SERIES_SECONDS: u64 = 3600;

/// The counts of the last seconds, or all.
pub(crate) fn counted(snapshot: &AgentSnapshot, now: Timestamp, seconds: Option<u64>) -> Vec<Flow> {
    let flow = |row: PairRow<'_>| {
        let [source, destination, protocol, _, outcome] = labels(&row);
        let (port, last_seen) = (u16::from_be_bytes(row.key.port), row.last_seen);
        let mut flow = Flow { source, destination, protocol, port, last_seen, ..Flow::default() };
        match row.key.outcome {
            outcome::AUDITED => (flow.connections, flow.audited) = (row.count, row.count),
            outcome::REFUSED => flow.refused = row.count,
            outcome::DROPPED.. => drop(flow.drops.insert(outcome, row.count)),
            _ => flow.connections = row.count,
        }
        flow
    };
    Flow::sum(snapshot.pairs.lock().rows(seconds.map(|seconds| before(now, seconds))).map(flow))
}

/// The series of the metric `mesh_flows`.
pub(crate) fn series(snapshot: &AgentSnapshot, now: Timestamp) -> Vec<([String; 5], u64)> {
    let mut series = std::collections::BTreeMap::new();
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
