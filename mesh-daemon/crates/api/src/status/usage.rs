//! `/mesh/usage`: service traffic by node, for `meshctl top`. With `load=true` also processor time and memory, for the dashboard.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use futures_util::{StreamExt as _, stream};
use tokio::time::{sleep, timeout};

use crate::ApiContext;
use crate::http::error::{Error, runtime_error};
use crate::http::query::Params;
use crate::swarm::node_volumes::ask;
use crate::types::{Load, NodeUsage};

type Api = State<Arc<ApiContext>>;

/// Where a node serves its own load.
pub(crate) const LOAD_PATH: &str = "/mesh/node/load";
/// The time for the containers of a node. A node has twice that. What is late is left out.
const STATS_TIMEOUT: Duration = Duration::from_secs(2);
/// The nodes, and the containers of one, that are asked at a time.
const MAX_IN_FLIGHT: usize = 32;
/// The unit of /proc/stat on all architectures that mesh supports.
const TICK_NS: u64 = 10_000_000;

pub(crate) async fn list(State(api): Api, params: Params) -> Result<Json<Vec<NodeUsage>>, Error> {
    // Return the usual error if this node is not a manager.
    api.store()?;
    let (nodes, api) = (api.peers.usage().await?, &api);
    if !params.flag("load") {
        return Ok(Json(nodes));
    }
    let loaded = stream::iter(nodes).map(|node| async move {
        let asked =
            async { timeout(2 * STATS_TIMEOUT, ask(api, node.node_id.parse().ok()?, LOAD_PATH)).await.ok()?.ok() };
        NodeUsage { loads: asked.await.unwrap_or_default(), ..node }
    });
    Ok(Json(loaded.buffer_unordered(MAX_IN_FLIGHT).collect().await))
}

pub(crate) async fn own_load(State(api): Api) -> Result<Json<BTreeMap<String, Load>>, Error> {
    let runtime = &api.runtime();
    let of_tasks = stream::iter(runtime.list().await.map_err(|error| runtime_error(&error))?).map(|it| async move {
        let task = it.task.filter(|_| matches!(it.state, mesh_runtime::State::Running { .. }))?;
        let stats = runtime.stats(&it.id).await.ok()?;
        // As `docker stats` counts.
        let cache = ["total_inactive_file", "inactive_file"].into_iter().find_map(|name| stats.memory_stat.get(name));
        let memory_bytes = stats.memory_bytes.saturating_sub(cache.copied().unwrap_or(0));
        Some((task.to_string(), Load { cpu_ns: stats.cpu_ns, memory_bytes, ..Load::default() }))
    });
    let all: Vec<_> = of_tasks.buffer_unordered(MAX_IN_FLIGHT).take_until(sleep(STATS_TIMEOUT)).collect().await;
    Ok(Json(all.into_iter().flatten().chain(of_host().await.map(|load| (String::new(), load))).collect()))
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
