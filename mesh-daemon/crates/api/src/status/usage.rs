//! `/mesh/usage`: service traffic by node, for `meshctl top`. With `load=true` also the processor time, memory and clients of each task. `service=ID` asks
//! only the nodes of that service for those.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use futures_util::{StreamExt as _, stream};
use mesh_runtime::Status;
use mesh_store::Key;
use tokio::time::{sleep, timeout};

use crate::ApiContext;
use crate::backend::Replica;
use crate::http::error::{Error, runtime_error};
use crate::http::query::Params;
use crate::types::{Load, NodeUsage};

type Api = State<Arc<ApiContext>>;

/// The time for the containers of a node. A node has twice that. What is late is left out.
const STATS_TIMEOUT: Duration = Duration::from_secs(2);
/// The nodes, and the containers of one, that are asked at a time.
const MAX_IN_FLIGHT: usize = 32;
/// The unit of /proc/stat on all architectures that mesh supports.
const TICK_NS: u64 = 10_000_000;

pub(crate) async fn list(State(api): Api, params: Params) -> Result<Json<Vec<NodeUsage>>, Error> {
    let (view, swarm) = (api.store()?.view(), &api.nodes());
    let mut nodes = swarm.usage(&view).await;
    if let Some(service) = params.get("service") {
        let (view, service) = (api.view().await?, service.parse().map_err(|_| Error::bad("service must be an id"))?);
        let hosts = BTreeSet::from_iter(view.tasks().by_key(Key::Service(service)).filter_map(|task| task.node_id));
        nodes.retain(|node| node.node_id.parse().is_ok_and(|id| hosts.contains(&id)));
    }
    if !params.flag("load") {
        return Ok(Json(nodes));
    }
    let loaded = stream::iter(nodes).map(|node| async move {
        let asked = async { timeout(2 * STATS_TIMEOUT, swarm.loads(node.node_id.parse().ok()?)).await.ok()?.ok() };
        NodeUsage { loads: asked.await.unwrap_or_default(), ..node }
    });
    Ok(Json(loaded.buffer_unordered(MAX_IN_FLIGHT).collect().await))
}

pub(crate) async fn own_loads(api: &ApiContext) -> Result<BTreeMap<String, Load>, Error> {
    let containers = api.runtime().list().await.map_err(|error| runtime_error(&error))?;
    let mut loads = of_tasks(api, containers, &api.diagnostics.replicas().await?).await;
    loads.extend(of_host().await.map(|load| (String::new(), load)));
    Ok(loads)
}

/// The loads of the running tasks by their ids. Those of `replicas` are completed.
pub(super) async fn of_tasks(
    api: &ApiContext,
    containers: Vec<Status>,
    replicas: &[Replica],
) -> BTreeMap<String, Load> {
    let runtime = &api.runtime();
    let measured = stream::iter(containers).map(|it| async move {
        let task = it.task.filter(|_| matches!(it.state, mesh_runtime::State::Running { .. }))?;
        let stats = runtime.stats(&it.id).await.ok()?;
        // As `docker stats` counts.
        let cache = ["total_inactive_file", "inactive_file"].into_iter().find_map(|name| stats.memory_stat.get(name));
        Some((task, stats.cpu_ns, stats.memory_bytes.saturating_sub(cache.copied().unwrap_or(0))))
    });
    let measured: Vec<_> = measured.buffer_unordered(MAX_IN_FLIGHT).take_until(sleep(STATS_TIMEOUT)).collect().await;
    let mut loads = BTreeMap::from_iter(replicas.iter().map(|it| (it.id.to_string(), it.load.clone())));
    for (task, cpu_ns, memory_bytes) in measured.into_iter().flatten() {
        let load = loads.entry(task.to_string()).or_default();
        (load.cpu_ns, load.memory_bytes) = (cpu_ns, memory_bytes);
    }
    loads
}

async fn of_host() -> Option<Load> {
    let (times, memory) =
        (tokio::fs::read_to_string("/proc/stat").await.ok()?, tokio::fs::read_to_string("/proc/meminfo").await.ok()?);
    let number = |text: &str, name: &str, at| {
        text.lines().find_map(|it| it.strip_prefix(name))?.split_whitespace().nth(at)?.parse::<u64>().ok()
    };
    // User, nice, system, and both kinds of interrupts.
    let ticks: u64 = [0, 1, 2, 5, 6].into_iter().filter_map(|at| number(&times, "cpu ", at)).sum();
    let kib = number(&memory, "MemTotal:", 0)?.checked_sub(number(&memory, "MemAvailable:", 0)?)?;
    Some(Load { cpu_ns: ticks.wrapping_mul(TICK_NS), memory_bytes: kib << 10, ..Load::default() })
}
