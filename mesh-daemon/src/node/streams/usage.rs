//! This node's traffic counters. They count from the creation of the BPF maps.

use std::collections::BTreeMap;

use mesh_common::addr::Mac;

use crate::agent::AgentSnapshot;
use crate::api::Replica;
use crate::api::metrics::Counts;
use crate::api::types::{self, ServiceCounts};
use crate::cluster::rpc::{Code, RpcError};
use crate::datapath::Pins;
use crate::datapath::maps::{Maps, MapsError};
use crate::datapath::responses::{self, ResponseMap};
use crate::model::ailment::Sickness;
use crate::model::https::status::{ProxyQuestion, ReplicaRequests};
use crate::model::id::TaskId;
use crate::model::task::Task;

/// The counters by service id.
pub(crate) async fn counted(pins: Pins) -> Result<BTreeMap<String, ServiceCounts>, RpcError> {
    let counted = tokio::task::spawn_blocking(move || by_service(&Maps::open(&pins)?)).await;
    counted.map_err(|error| failed(&error))?.map_err(|error| failed(&error))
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
    let replicas = snapshot.proxy_report(&ProxyQuestion::default()).replicas;
    let of_replica = |replica: ReplicaRequests| {
        // The name of the task, as the other metrics have it.
        let task = replica.task.map(|id| format!("{}.{id}", replica.name)).unwrap_or_default();
        Some(([names.get(&replica.service)?.clone(), task], replica.total))
    };
    Ok(Counts {
        drops: maps.drops()?.into_iter().map(|(reason, count)| (reason.name(), count)).collect(),
        counters: maps.counters()?.into_iter().map(|(counter, count)| (counter.name(), count)).collect(),
        services: by_service(&maps)?.into_iter().filter_map(named).collect(),
        flows: super::flows::series(snapshot, now),
        map_usage: snapshot.map_usage().into_iter().chain([flows]).collect(),
        dns_queries: snapshot.dns_queries().by_outcome().into(),
        requests: replicas.into_iter().filter_map(of_replica).collect(),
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
