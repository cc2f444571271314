//! Looks into this node's running tasks: which image they have, where they listen, who is connected, and what has failed in them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};

use crate::cluster::rpc::{Code, RpcError};
use crate::datapath::sockets::{self, Listening};
use crate::model::id::TaskId;
use crate::model::inspection::{Inspection, Inspections};
use crate::model::service::Protocol;
use crate::report::chain;
use crate::runtime::{Runtime, State, Status, netns};

/// The sockets of one task that are listed.
const MAX_LISTENERS: usize = 64;
/// The clients of one task that are listed, and the connections above which none is.
const MAX_CLIENTS: usize = 256;
const MAX_CONNECTIONS: u64 = 10_000;
/// The containers whose statistics are read at once, and the time for all. The others count as without a kill.
const MAX_IN_FLIGHT: usize = 8;
const STATS_TIMEOUT: Duration = Duration::from_millis(500);
/// A backlog counts if it has not shrunk in this time.
const ACCEPT_TIMEOUT: Duration = Duration::from_millis(200);
/// The embedded DNS server has its sockets in each task.
const RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);

/// Looks into all tasks, or `only` into some.
pub(crate) async fn inspect(runtime: &Runtime, only: Option<Vec<TaskId>>) -> Result<Inspections, RpcError> {
    let failed =
        |error: &dyn std::error::Error| RpcError::new(Code::Internal, format!("inspect tasks: {}", chain(error)));
    let mut containers = runtime.list().await.map_err(|error| failed(&error))?;
    if let Some(only) = only {
        containers.retain(|container| container.task.is_some_and(|task| only.contains(&task)));
    }
    let running = Vec::from_iter(
        containers.iter().filter(|it| matches!(it.state, State::Running { .. })).map(|it| it.id.clone()),
    );
    let count = |id| async move { (runtime.stats(&id).await.map_or(0, |stats| stats.oom_kills), id) };
    let counts =
        stream::iter(running).map(count).buffer_unordered(MAX_IN_FLIGHT).take_until(tokio::time::sleep(STATS_TIMEOUT));
    let counts: BTreeMap<_, _> = counts.map(|(kills, id)| (id.0, kills)).collect().await;
    tokio::task::spawn_blocking(move || look_into(containers, &counts)).await.map_err(|error| failed(&error))
}

/// The cookies of the connections that these tasks have accepted.
pub(crate) async fn connections(
    runtime: &Runtime,
    tasks: Vec<TaskId>,
) -> Result<BTreeMap<TaskId, BTreeSet<u64>>, RpcError> {
    let failed =
        |error: &dyn std::error::Error| RpcError::new(Code::Internal, format!("list connections: {}", chain(error)));
    let containers = runtime.list().await.map_err(|error| failed(&error))?;
    let of_one = move |container: Status| {
        let task = container.task.filter(|task| tasks.contains(task))?;
        let State::Running { pid, .. } = container.state else { return None };
        counter(pid, "CurrEstab").filter(|count| *count <= MAX_CONNECTIONS)?;
        let cookies = netns::enter(Path::new(&format!("/proc/{pid}/ns/net")), crate::datapath::connections::cookies);
        Some((task, cookies.ok()?.ok()?))
    };
    tokio::task::spawn_blocking(move || containers.into_iter().filter_map(of_one).collect())
        .await
        .map_err(|error| failed(&error))
}

fn look_into(containers: Vec<Status>, oom_kills: &BTreeMap<String, u64>) -> Inspections {
    let inspect = |container: Status| {
        let State::Running { pid, .. } = container.state else { return None };
        let (sockets, oom_kills) = (sockets_of(pid), oom_kills.get(&container.id.0).copied().unwrap_or(0));
        let (backlogs, listeners) = (backlogs(sockets.iter().flatten()), sockets.and_then(listeners));
        let (image_id, no_routes) = (container.image_id, counter(pid, "OutNoRoutes").unwrap_or(0));
        let clients = clients(pid).unwrap_or_default();
        Some((pid, container.task?, Inspection { image_id, listeners, backlogs, clients, oom_kills, no_routes }))
    };
    let mut all = Vec::from_iter(containers.into_iter().filter_map(inspect));
    let mut waiting = all.iter_mut().filter(|(.., it)| !it.backlogs.is_empty()).peekable();
    if waiting.peek().is_some() {
        std::thread::sleep(ACCEPT_TIMEOUT);
    }
    for (pid, _, inspection) in waiting {
        let later = backlogs(sockets_of(*pid).iter().flatten());
        inspection.backlogs.retain(|port, count| later.get(port).is_some_and(|later| later >= count));
    }
    all.into_iter().map(|(_, task, inspection)| (task, inspection)).collect()
}

/// In the host's network, only the sockets of the task's own processes.
fn sockets_of(pid: u32) -> Option<Vec<Listening>> {
    let namespace = format!("/proc/{pid}/ns/net");
    let mut all = netns::enter(Path::new(&namespace), sockets::listening).ok()?;
    if std::fs::read_link(namespace).ok()? == std::fs::read_link("/proc/thread-self/ns/net").ok()? {
        let own = sockets::of_cgroup(pid)?;
        all.retain(|socket| own.contains(&socket.inode));
    }
    Some(all)
}

fn clients(pid: u32) -> Option<BTreeSet<IpAddr>> {
    counter(pid, "CurrEstab").filter(|count| (1..=MAX_CONNECTIONS).contains(count))?;
    let all =
        netns::enter(Path::new(&format!("/proc/{pid}/ns/net")), crate::datapath::connections::accepted).ok()?.ok()?;
    Some(BTreeSet::from_iter(all.iter().map(|it| it.client)).into_iter().take(MAX_CLIENTS).collect())
}

/// A counter of RFC 1213. Each protocol has a line of names, and one of values below.
fn counter(pid: u32, wanted: &str) -> Option<u64> {
    let counters = std::fs::read_to_string(format!("/proc/{pid}/net/snmp")).ok()?;
    let words = |first| counters.lines().skip(first).step_by(2).flat_map(str::split_whitespace);
    words(0).zip(words(1)).find(|(name, _)| *name == wanted)?.1.parse().ok()
}

fn backlogs<'a>(sockets: impl Iterator<Item = &'a Listening>) -> BTreeMap<u16, u32> {
    sockets
        .filter(|it| it.backlog != 0 && it.address != RESOLVER)
        .map(|it| (it.port, it.backlog))
        .take(MAX_LISTENERS)
        .collect()
}

fn listeners(all: Vec<Listening>) -> Option<BTreeSet<(Protocol, SocketAddr)>> {
    let socket = |Listening { table, address, port, is_ipv6_only, .. }| {
        let protocol = if table.starts_with("tcp") { Protocol::Tcp } else { Protocol::Udp };
        let ipv4 = (address == Ipv6Addr::UNSPECIFIED && !is_ipv6_only).then_some(Ipv4Addr::UNSPECIFIED.into());
        ipv4.into_iter().chain([address]).map(move |address| (protocol, SocketAddr::new(address, port)))
    };
    Some(all.into_iter().filter(|it| it.address != RESOLVER).flat_map(socket).collect::<BTreeSet<_>>())
        .filter(|it| it.len() <= MAX_LISTENERS)
}
