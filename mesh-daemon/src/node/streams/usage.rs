//! Collects per-service traffic counters from nodes. They count from the creation of the BPF maps.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use mesh_common::addr::Mac;
use serde::{Deserialize, Serialize};

use super::relay::{NodeStreams, StreamRequest};
use crate::agent::AgentSnapshot;
use crate::api::metrics::{Counts, ServiceCounts};
use crate::api::{Replica, types};
use crate::cluster::rpc::{Code, RpcError, Stream};
use crate::datapath::Pins;
use crate::datapath::maps::{Maps, MapsError};
use crate::datapath::responses::{self, ResponseMap};
use crate::model::ailment::Sickness;
use crate::model::id::{NodeId, TaskId};
use crate::model::task::Task;

/// Timeout per node; a slower node is left out of the result.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of concurrent requests.
const MAX_IN_FLIGHT: usize = 64;
/// Size limit of a response.
const MAX_RESPONSE_BYTES: usize = 4 << 20;

/// A node's counters, by service id.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Usage(BTreeMap<String, ServiceCounts>);

/// Streams this node's counters as a single chunk.
pub(crate) fn counted(pins: Pins) -> Stream<Bytes> {
    let chunk = async move {
        match tokio::task::spawn_blocking(move || by_service(&Maps::open(&pins)?)).await {
            Ok(Ok(services)) => serde_json::to_vec(&Usage(services)).map(Bytes::from).map_err(|error| failed(&error)),
            Ok(Err(error)) => Err(failed(&error)),
            Err(error) => Err(failed(&error)),
        }
    };
    stream::once(chunk).boxed()
}

fn failed(error: &dyn std::error::Error) -> RpcError {
    RpcError::new(Code::Internal, format!("read data path counters: {error}"))
}

/// Sums the counters by service id.
fn by_service(maps: &Maps) -> Result<BTreeMap<String, ServiceCounts>, MapsError> {
    let mut services = BTreeMap::<_, ServiceCounts>::new();
    for row in maps.traffic_stats()?.into_iter().filter(|row| row.number != 0) {
        // The data path has one service per network, named `SERVICE@NETWORK`.
        let service = row.label.service.as_str().split('@').next().unwrap_or_default();
        let sum = services.entry(service.to_owned()).or_default();
        if row.label.task == Mac::ZERO {
            sum.packets += row.stats.packets;
            sum.bytes += row.stats.bytes;
        } else {
            sum.replies += row.stats.replies;
            sum.reply_bytes += row.stats.reply_bytes;
            sum.flows += row.stats.flows;
        }
    }
    Ok(services)
}

/// All counters of the local data path; empty until it is loaded.
pub(crate) fn all(pins: &Pins, snapshot: &AgentSnapshot, now: jiff::Timestamp) -> Result<Counts, MapsError> {
    if !pins.root().exists() {
        return Ok(Counts::default());
    }
    let maps = Maps::open(pins)?;
    let names = snapshot.service_names();
    let named = |(id, counts): (String, ServiceCounts)| Some((names.get(&id.parse().ok()?)?.clone(), counts));
    let flows = maps.flow_usage()?;
    Ok(Counts {
        drops: maps.drops()?.into_iter().map(|(reason, count)| (reason.name(), count)).collect(),
        counters: maps.counters()?.into_iter().map(|(counter, count)| (counter.name(), count)).collect(),
        services: by_service(&maps)?.into_iter().filter_map(named).collect(),
        flows: super::flows::series(snapshot, now),
        map_usage: snapshot.map_usage().into_iter().chain([flows]).collect(),
        dns_queries: snapshot.dns_queries().by_outcome().into(),
    })
}

/// The clients of the local tasks of services.
pub(crate) fn replicas(pins: &Pins, snapshot: &AgentSnapshot) -> Vec<Replica> {
    let mut clients = BTreeMap::<_, types::Clients>::new();
    // The addresses of a task's links differ only in their first byte.
    let task_of = |link: Mac| *TaskId::with_mac(link.bytes).start();
    for (link, seen) in ResponseMap::open(pins).map(|map| map.all()).unwrap_or_default() {
        let sum = clients.entry(task_of(link)).or_default();
        sum.connections += seen.opened;
        sum.refusals += seen.refused;
        sum.answers += seen.answered;
        sum.waited_us += seen.waited;
    }
    for link in responses::unanswered(pins).unwrap_or_default() {
        clients.entry(task_of(link)).or_default().in_flight += 1;
    }
    let replica = |(task, service, sickness): (Task, String, Option<Sickness>)| {
        let clients = Some(clients.remove(task.id.with_same_mac().start()).unwrap_or_default());
        let (ailment, is_ejected) = sickness.map(|it| (it.ailment.to_string(), it.is_ejected)).unwrap_or_default();
        Replica {
            id: task.id,
            service,
            name: task.name(),
            load: types::Load { clients, ailment, is_ejected, ..types::Load::default() },
        }
    };
    snapshot.replicas().into_iter().map(replica).collect()
}

/// Asks nodes; those that do not answer in time are left out.
pub(crate) async fn request_usage(node_streams: &NodeStreams, nodes: Vec<NodeId>) -> Vec<types::NodeUsage> {
    let asked = stream::iter(nodes).map(|node| async move {
        let answered = tokio::time::timeout(NODE_TIMEOUT, one(node_streams, node)).await;
        match answered {
            Ok(Some(usage)) => Some(of(node, usage)),
            Ok(None) | Err(_) => None,
        }
    });
    asked.buffer_unordered(MAX_IN_FLIGHT).filter_map(std::future::ready).collect().await
}

async fn one(node_streams: &NodeStreams, node: NodeId) -> Option<Usage> {
    let mut chunks = node_streams.answer(node, &StreamRequest::Usage).await.ok()?;
    let mut json = Vec::new();
    while let Some(Ok(chunk)) = chunks.next().await {
        json.extend_from_slice(&chunk);
        if json.len() > MAX_RESPONSE_BYTES {
            return None;
        }
    }
    serde_json::from_slice(&json).ok()
}

fn of(node: NodeId, usage: Usage) -> types::NodeUsage {
    let counts = |(service_id, counts): (String, ServiceCounts)| types::ServiceUsage {
        service_id,
        flows: counts.flows,
        packets: counts.packets,
        bytes: counts.bytes,
        ..types::ServiceUsage::default()
    };
    types::NodeUsage {
        node_id: node.to_string(),
        services: usage.0.into_iter().map(counts).collect(),
        ..types::NodeUsage::default()
    }
}
