//! `/containers/ID/stats`: resource usage, once or every second. Each response includes the previous sample, because clients
//! show the difference.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, State as AxumState};
use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use futures_util::{StreamExt as _, stream};
use mesh_runtime::{DiskCounter, LinkCounters, Stats, Status};

use super::{Api, find_running};
use crate::http::error::Error;
use crate::http::query::Params;
use crate::{ApiContext, convert, runtime_error, types};

/// The same as dockerd's.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// The kernel counts processor time in hundredths of seconds (proc(5), USER_HZ).
const TICK_NS: u64 = 10_000_000;

pub(crate) async fn stats(AxumState(api): Api, Path(name): Path<String>, params: Params) -> Result<Response, Error> {
    let container = find_running(&api, &name).await?;
    let (once, at_once) = (params.get("stream").is_some() && !params.flag("stream"), params.flag("one-shot"));
    let first = sample(&api, &container, None).await?;
    let json = [(header::CONTENT_TYPE, "application/json")];
    if once && at_once {
        return Ok((json, text(&first)).into_response());
    }
    if once {
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        return Ok((json, text(&sample(&api, &container, Some(first)).await?)).into_response());
    }
    // Ends with the container.
    let samples = stream::unfold((Arc::clone(&api), container, first), |(api, container, before)| async move {
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        let next = sample(&api, &container, Some(before)).await.ok()?;
        Some((text(&next), (api, container, next)))
    });
    Ok((json, Body::from_stream(samples.map(Ok::<_, std::convert::Infallible>))).into_response())
}

fn text(answer: &types::StatsResponse) -> String {
    serde_json::to_string(answer).unwrap_or_default() + "\n"
}

async fn sample(
    api: &ApiContext,
    container: &Status,
    before: Option<types::StatsResponse>,
) -> Result<types::StatsResponse, Error> {
    let stats = api.runtime().stats(&container.id).await.map_err(|error| runtime_error(&error))?;
    let before = before.unwrap_or_default();
    Ok(types::StatsResponse {
        os_type: "linux".to_owned(),
        read: convert::time(api.node.now()),
        preread: if before.read.is_empty() { super::inspect::NEVER.to_owned() } else { before.read },
        name: format!("/{}", container.name),
        id: container.id.to_string(),
        precpu_stats: before.cpu_stats,
        ..answer(&stats, &HostStats::read())
    })
}

/// Host totals, from which clients compute percentages.
struct HostStats {
    cpu_ns: u64,
    cpus: u64,
    memory_bytes: u64,
}

impl HostStats {
    fn read() -> Self {
        let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
        let all = stat.lines().next().unwrap_or_default().split_whitespace().skip(1);
        // Guest time is already included in user time (proc(5)).
        let ticks: u64 = all.take(8).filter_map(|ticks| ticks.parse::<u64>().ok()).sum();
        let memory = fs::read_to_string("/proc/meminfo").unwrap_or_default();
        let kib = memory.lines().find_map(|line| line.strip_prefix("MemTotal:")?.trim().strip_suffix(" kB"));
        Self {
            cpu_ns: ticks * TICK_NS,
            cpus: std::thread::available_parallelism().map_or(1, |count| count.get() as u64),
            memory_bytes: kib.and_then(|kib| kib.trim().parse::<u64>().ok()).unwrap_or(0) * 1024,
        }
    }
}

fn answer(stats: &Stats, machine: &HostStats) -> types::StatsResponse {
    types::StatsResponse {
        pids_stats: types::PidsStats {
            current: stats.pids,
            limit: stats.pids_limit.unwrap_or_default(),
            ..types::PidsStats::default()
        },
        cpu_stats: types::CpuStats {
            cpu_usage: types::CpuUsage {
                total_usage: stats.cpu_ns,
                percpu_usage: stats.cpu.per_cpu_ns.clone(),
                usage_in_kernelmode: stats.cpu.kernel_ns,
                usage_in_usermode: stats.cpu.user_ns,
                ..types::CpuUsage::default()
            },
            system_cpu_usage: machine.cpu_ns,
            online_cpus: machine.cpus,
            throttling_data: types::ThrottlingData {
                periods: stats.cpu.periods,
                throttled_periods: stats.cpu.throttled_periods,
                throttled_time: stats.cpu.throttled_ns,
                ..types::ThrottlingData::default()
            },
            ..types::CpuStats::default()
        },
        memory_stats: types::MemoryStats {
            // Clients subtract the inactive page cache, which they find in `stats`.
            usage: stats.memory_bytes,
            max_usage: stats.memory_peak_bytes,
            stats: stats.memory_stat.clone(),
            failcnt: stats.memory_failures,
            limit: stats.memory_limit.unwrap_or(machine.memory_bytes).min(machine.memory_bytes),
            ..types::MemoryStats::default()
        },
        blkio_stats: types::DiskStats {
            io_service_bytes_recursive: stats.disks.iter().map(disk).collect(),
            ..types::DiskStats::default()
        },
        networks: stats.links.iter().map(|(name, (rx, tx))| (name.clone(), link(rx, tx))).collect(),
        ..types::StatsResponse::default()
    }
}

fn disk(counter: &DiskCounter) -> types::DiskBytes {
    let (major, minor) = counter.device;
    types::DiskBytes {
        major,
        minor,
        op: counter.operation.clone(),
        value: counter.bytes,
        ..types::DiskBytes::default()
    }
}

fn link(rx: &LinkCounters, tx: &LinkCounters) -> types::LinkStats {
    types::LinkStats {
        rx_bytes: rx.bytes,
        rx_packets: rx.packets,
        rx_errors: rx.errors,
        rx_dropped: rx.dropped,
        tx_bytes: tx.bytes,
        tx_packets: tx.packets,
        tx_errors: tx.errors,
        tx_dropped: tx.dropped,
        ..types::LinkStats::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_without_a_limit_has_the_machines_memory() {
        let machine = HostStats { cpu_ns: 9, cpus: 2, memory_bytes: 4096 };
        let limit = |memory_limit| answer(&Stats { memory_limit, ..Stats::default() }, &machine).memory_stats.limit;
        assert_eq!((limit(None), limit(Some(1024)), limit(Some(u64::MAX))), (4096, 1024, 4096));
    }
}
