//! `/metrics`: this node's metrics in the OpenMetrics 1.0 text format.
//!
//! Both the response and docs/reference/metrics.md are generated from `METRICS`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Write as _};
use std::sync::Arc;

use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use mesh_deployment::condition::{self, task_count};
use mesh_model::https::status::Requests;
use mesh_model::id::CertificateId;
use mesh_store::View;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

use crate::backend::Replica;
use crate::http::error::{Error, runtime_error};
use crate::http::stale::is_stale;
use crate::local::containers::summary;
use crate::swarm::problems;
use crate::types::{Clients, Load, ServiceCounts, word};
use crate::{ApiContext, convert};

const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// A node's data path counters since its maps were created.
#[derive(Clone, Debug, Default)]
pub struct Counts {
    /// Dropped packets by reason.
    pub drops: Vec<(&'static str, u64)>,
    /// Event counters of the eBPF programs.
    pub counters: Vec<(&'static str, u64)>,
    /// Traffic by service name.
    pub services: BTreeMap<String, ServiceCounts>,
    /// Source, destination, protocol, port and outcome, with their count.
    pub flows: Vec<([String; 5], u64)>,
    /// Name, used entries and capacity of each map.
    pub map_usage: Vec<(&'static str, usize, u32)>,
    /// DNS queries by outcome, since the daemon started.
    pub dns_queries: Vec<(&'static str, u64)>,
    /// The service and the task of each replica behind this node's proxy, with its requests since the daemon started.
    pub requests: Vec<([String; 2], Requests)>,
}

/// The values of one scrape.
#[derive(Debug, Default)]
struct MetricsSnapshot {
    packets: Counts,
    /// With their processor time and memory.
    replicas: Vec<Replica>,
    /// Local containers by state.
    containers: BTreeMap<&'static str, u64>,
    /// Kills of the OOM killer by service.
    oom_kills: BTreeMap<String, u64>,
    /// None if an engine keeps the logs.
    logs: Option<mesh_runtime::LogUsage>,
    /// Number of warnings on this node.
    warnings: u64,
    /// Lost entries of the audit log, by log.
    audit_lost: Vec<(&'static str, u64)>,
    /// Expiry of the node certificate in Unix seconds; None outside a swarm.
    certificate_end: Option<u64>,
    /// None unless this node is a manager.
    swarm: Option<Swarm>,
}

/// Values that only managers export.
#[derive(Debug, Default)]
struct Swarm {
    is_leader: bool,
    /// Whether the swarm has a leader.
    has_leader: bool,
    /// Managers by reachability.
    managers: BTreeMap<&'static str, u64>,
    /// Nodes by state.
    nodes: BTreeMap<&'static str, u64>,
    /// Pairs of node name and problem kind.
    problems: BTreeSet<(String, String)>,
    /// Running and desired tasks by service name.
    services: BTreeMap<String, (u64, u64)>,
    /// The name, state and reason of each service.
    conditions: Vec<[String; 3]>,
    /// The name of each stack, with the state of its last deployment.
    deployments: Vec<[String; 2]>,
    /// The range of each autoscaled service, and whether it is asleep.
    autoscaled: BTreeMap<String, ([u64; 2], bool)>,
    /// The Unix times of each scheduled job's next run and last success.
    scheduled: BTreeMap<String, [u64; 2]>,
    /// The host of each site, the state of its certificate, and the Unix time of that one's end.
    certificates: Vec<([String; 2], Option<u64>)>,
    /// Each replica that is to have a standby copy, with that one's age in seconds, and whether it is late.
    standbys: Vec<(String, Option<u64>, bool)>,
}

/// Label values and the sample value.
type Series<'a> = (Vec<&'a str>, u64);

struct Metric {
    name: &'static str,
    /// Without a final full stop: the encoder adds one.
    help: &'static str,
    kind: MetricType,
    labels: &'static [&'static str],
    read: fn(&MetricsSnapshot) -> Vec<Series<'_>>,
}

const fn counter(
    name: &'static str,
    labels: &'static [&'static str],
    help: &'static str,
    read: fn(&MetricsSnapshot) -> Vec<Series<'_>>,
) -> Metric {
    Metric { name, help, kind: MetricType::Counter, labels, read }
}

const fn gauge(
    name: &'static str,
    labels: &'static [&'static str],
    help: &'static str,
    read: fn(&MetricsSnapshot) -> Vec<Series<'_>>,
) -> Metric {
    Metric { name, help, kind: MetricType::Gauge, labels, read }
}

const TASK: &[&str] = &["service", "task"];

const METRICS: &[Metric] = &[
    gauge("mesh_build_info", &["version"], "Always 1; the label is the version of meshd", build_info),
    counter("mesh_dropped_packets", &["reason"], "Packets dropped by the data path (drop-reasons.md)", |values| {
        values.packets.drops.iter().map(|(reason, count)| (vec![*reason], *count)).collect()
    }),
    counter("mesh_packet_path", &["event"], "Events counted by the data path (counters.md)", |values| {
        values.packets.counters.iter().map(|(event, count)| (vec![*event], *count)).collect()
    }),
    counter("mesh_service_packets", &["service"], "Packets received on this node for a service", |values| {
        of_services(values, |counts| counts.packets)
    }),
    counter("mesh_service_bytes", &["service"], "Bytes received for a service, including the link layer", |values| {
        of_services(values, |counts| counts.bytes)
    }),
    counter("mesh_service_replies", &["service"], "Reply packets from this node's tasks to clients", |values| {
        of_services(values, |counts| counts.replies)
    }),
    counter("mesh_service_reply_bytes", &["service"], "Bytes of reply packets, including the link layer", |values| {
        of_services(values, |counts| counts.reply_bytes)
    }),
    counter("mesh_service_flows", &["service"], "TCP connections and UDP flows to this node's tasks", |values| {
        of_services(values, |counts| counts.flows)
    }),
    counter("mesh_task_connections", TASK, "TCP connections to a task of this node", |values| {
        of_clients(values, |clients| clients.connections)
    }),
    gauge(
        "mesh_task_connections_in_flight",
        TASK,
        "Those of the last 16 s that wait for the first byte of an answer",
        |values| of_clients(values, |clients| clients.in_flight),
    ),
    counter("mesh_task_refusals", TASK, "Those for which nothing listened", |values| {
        of_clients(values, |clients| clients.refusals)
    }),
    counter("mesh_task_answers", TASK, "Those on which the task has sent data, or which it has closed", |values| {
        of_clients(values, |clients| clients.answers)
    }),
    counter("mesh_task_answer_microseconds", TASK, "The sum of the times from the SYN to such an answer", |values| {
        of_clients(values, |clients| clients.waited_us)
    }),
    gauge("mesh_task_ejected", TASK, "1 while a task is ejected from load balancing", |values| {
        of_replicas(values, |load| load.is_ejected.into())
    }),
    counter("mesh_task_cpu_microseconds", TASK, "Processor time of a task", |values| {
        of_replicas(values, |load| load.cpu_ns / 1000)
    }),
    gauge("mesh_task_memory_bytes", TASK, "Memory of a task, as `docker stats` counts it", |values| {
        of_replicas(values, |load| load.memory_bytes)
    }),
    counter(
        "mesh_site_requests",
        TASK,
        "Requests from this node's proxy to a replica since the daemon started; those that have waited for one have no task",
        |values| of_requests(values, |requests| requests.count),
    ),
    counter("mesh_site_server_errors", TASK, "Those with a status of 500 or more", |values| {
        of_requests(values, |requests| requests.server_errors)
    }),
    counter("mesh_site_latency_microseconds", TASK, "The sum of the times until the replica's headers", |values| {
        of_requests(values, |requests| requests.latency_us)
    }),
    counter(
        "mesh_flows",
        &["source", "destination", "protocol", "port", "outcome"],
        "What `meshctl flows` shows of this node: connected, audited, refused, or the reason of a drop. \
         A series ends after an hour without a change, or earlier if there are more than 4,096",
        |values| {
            values
                .packets
                .flows
                .iter()
                .map(|(about, count)| (about.iter().map(String::as_str).collect(), *count))
                .collect()
        },
    ),
    counter(
        "mesh_dns_queries",
        &["outcome"],
        "DNS queries of this node's tasks since the daemon started: \
         answered, forwarded, failed (upstream), refused (over a limit), malformed",
        |values| values.packets.dns_queries.iter().map(|(outcome, count)| (vec![*outcome], *count)).collect(),
    ),
    gauge("mesh_map_entries", &["map"], "Entries in use in an eBPF map (maps.md)", |values| {
        values.packets.map_usage.iter().map(|(map, used, _)| (vec![*map], *used as u64)).collect()
    }),
    gauge("mesh_map_limit", &["map"], "Maximum number of entries in an eBPF map", |values| {
        values.packets.map_usage.iter().map(|(map, _, limit)| (vec![*map], u64::from(*limit))).collect()
    }),
    gauge("mesh_containers", &["state"], "Containers on this node, by `docker ps` state", |values| {
        values.containers.iter().map(|(state, count)| (vec![*state], *count)).collect()
    }),
    counter(
        "mesh_container_oom_kills",
        &["service"],
        "Processes that the OOM killer has killed on this node since the daemon started; \
         with `--runtime docker`, containers that have ended after such a kill",
        |values| values.oom_kills.iter().map(|(service, count)| (vec![service.as_str()], *count)).collect(),
    ),
    gauge("mesh_container_log_bytes", &[], "Size of all container logs (embedded runtime only)", |values| {
        values.logs.iter().map(|logs| (vec![], logs.bytes)).collect()
    }),
    counter(
        "mesh_container_log_trimmed_bytes",
        &[],
        "Bytes of container logs removed for `--log-limit` since the daemon started",
        |values| values.logs.iter().map(|logs| (vec![], logs.trimmed_bytes)).collect(),
    ),
    gauge("mesh_warnings", &[], "Warnings about this node in `docker info`", |values| vec![(vec![], values.warnings)]),
    counter("mesh_audit_entries_lost", &["log"], "Entries that the audit log could not write", |values| {
        values.audit_lost.iter().map(|(log, count)| (vec![*log], *count)).collect()
    }),
    gauge(
        "mesh_certificate_end_seconds",
        &[],
        "Expiry of this node's certificate as Unix time; it is renewed long before",
        |values| values.certificate_end.iter().map(|end| (vec![], *end)).collect(),
    ),
    gauge("mesh_manager_is_leader", &[], "1 if this manager is the Raft leader (managers only)", is_leader),
    gauge("mesh_has_leader", &[], "1 if the swarm has a leader and accepts writes (managers only)", |values| {
        values.swarm.iter().map(|swarm| (vec![], u64::from(swarm.has_leader))).collect()
    }),
    gauge("mesh_managers", &["reachability"], "Managers by reachability (managers only)", |values| {
        let managers = values.swarm.iter().flat_map(|swarm| &swarm.managers);
        managers.map(|(state, count)| (vec![*state], *count)).collect()
    }),
    gauge("mesh_nodes", &["state"], "Nodes of the swarm by state (managers only)", |values| {
        let nodes = values.swarm.iter().flat_map(|swarm| &swarm.nodes);
        nodes.map(|(state, count)| (vec![*state], *count)).collect()
    }),
    gauge(
        "mesh_node_problem",
        &["node", "problem"],
        "1 while a node has a problem (managers only): \
         silent, unreachable, behind, no_vote, certificate, disk_full, datapath, tunnel, isolated, no_encryption, daemon, duplicate, engine, replaced",
        |values| {
            let problems = values.swarm.iter().flat_map(|swarm| &swarm.problems);
            problems.map(|(node, kind)| (vec![node.as_str(), kind.as_str()], 1)).collect()
        },
    ),
    gauge(
        "mesh_service_condition",
        &["service", "state", "reason"],
        "Always 1; the labels are the condition of a service (managers only)",
        |values| {
            values
                .swarm
                .iter()
                .flat_map(|swarm| &swarm.conditions)
                .map(|it| (it.iter().map(String::as_str).collect(), 1))
                .collect()
        },
    ),
    gauge(
        "mesh_stack_deployment",
        &["stack", "state"],
        "Always 1; the state of a stack's last deployment (managers only)",
        |values| {
            values
                .swarm
                .iter()
                .flat_map(|swarm| &swarm.deployments)
                .map(|it| (it.iter().map(String::as_str).collect(), 1))
                .collect()
        },
    ),
    gauge("mesh_service_tasks_running", &["service"], "Running tasks of a service (managers only)", |values| {
        of_swarm(values, |(running, _)| running)
    }),
    gauge(
        "mesh_service_tasks_desired",
        &["service"],
        "Tasks of a service that should run, without those that have completed for good or until their next periodic run (managers only)",
        desired_tasks,
    ),
    gauge(
        "mesh_service_autoscale_replicas",
        &["service", "bound"],
        "The range of an autoscaled service: min, max (managers only)",
        |values| {
            let services = values.swarm.iter().flat_map(|swarm| &swarm.autoscaled);
            services
                .flat_map(|(name, ([min, max], _))| [(vec![&**name, "min"], *min), (vec![name, "max"], *max)])
                .collect()
        },
    ),
    gauge("mesh_service_asleep", &["service"], "1 while an autoscaled service sleeps (managers only)", |values| {
        let services = values.swarm.iter().flat_map(|swarm| &swarm.autoscaled);
        services.map(|(name, (_, is_asleep))| (vec![name.as_str()], u64::from(*is_asleep))).collect()
    }),
    gauge(
        "mesh_service_next_run_timestamp_seconds",
        &["service"],
        "When a scheduled job runs next (managers only)",
        |values| of_schedules(values, |[next, _]| next),
    ),
    gauge(
        "mesh_service_last_success_timestamp_seconds",
        &["service"],
        "When a run of a scheduled job has last succeeded, or 0 (managers only)",
        |values| of_schedules(values, |[_, success]| success),
    ),
    gauge("mesh_standby_age_seconds", &["replica"], "The age of a replica's standby copy (managers only)", |values| {
        let standbys = values.swarm.iter().flat_map(|swarm| &swarm.standbys);
        standbys.filter_map(|(replica, age, _)| Some((vec![replica.as_str()], (*age)?))).collect()
    }),
    gauge("mesh_standby_late", &["replica"], "1 while that copy is late or missing (managers only)", |values| {
        let standbys = values.swarm.iter().flat_map(|swarm| &swarm.standbys);
        standbys.map(|(replica, _, is_late)| (vec![replica.as_str()], u64::from(*is_late))).collect()
    }),
    gauge(
        "mesh_site_certificate",
        &["host", "state"],
        "Always 1; the state of a site's certificate (managers only): pending, missing, valid, expiring, expired",
        |values| {
            let certificates = values.swarm.iter().flat_map(|swarm| &swarm.certificates);
            certificates.map(|([host, state], _)| (vec![host.as_str(), state], 1)).collect()
        },
    ),
    gauge("mesh_site_certificate_end_seconds", &["host"], "Its expiry as Unix time (managers only)", |values| {
        let certificates = values.swarm.iter().flat_map(|swarm| &swarm.certificates);
        certificates.filter_map(|([host, _], end)| Some((vec![host.as_str()], (*end)?))).collect()
    }),
];

fn of_requests(values: &MetricsSnapshot, count: fn(&Requests) -> u64) -> Vec<Series<'_>> {
    values
        .packets
        .requests
        .iter()
        .map(|([service, task], requests)| (vec![service.as_str(), task], count(requests)))
        .collect()
}

fn of_schedules(values: &MetricsSnapshot, time: fn([u64; 2]) -> u64) -> Vec<Series<'_>> {
    let services = values.swarm.iter().flat_map(|swarm| &swarm.scheduled);
    services.map(|(name, times)| (vec![name.as_str()], time(*times))).collect()
}

fn build_info(_: &MetricsSnapshot) -> Vec<Series<'_>> {
    vec![(vec![env!("CARGO_PKG_VERSION")], 1)]
}

fn is_leader(values: &MetricsSnapshot) -> Vec<Series<'_>> {
    values.swarm.iter().map(|swarm| (vec![], u64::from(swarm.is_leader))).collect()
}

fn desired_tasks(values: &MetricsSnapshot) -> Vec<Series<'_>> {
    of_swarm(values, |(_, desired)| desired)
}

fn of_services(values: &MetricsSnapshot, count: fn(&ServiceCounts) -> u64) -> Vec<Series<'_>> {
    values.packets.services.iter().map(|(name, counts)| (vec![name.as_str()], count(counts))).collect()
}

fn of_replicas(values: &MetricsSnapshot, count: impl Fn(&Load) -> u64) -> Vec<Series<'_>> {
    values.replicas.iter().map(|it| (vec![it.service.as_str(), &it.name], count(&it.load))).collect()
}

fn of_clients(values: &MetricsSnapshot, count: fn(&Clients) -> u64) -> Vec<Series<'_>> {
    of_replicas(values, |load| load.clients.as_ref().map_or(0, count))
}

fn of_swarm(values: &MetricsSnapshot, count: fn((u64, u64)) -> u64) -> Vec<Series<'_>> {
    let services = values.swarm.iter().flat_map(|swarm| &swarm.services);
    services.map(|(name, tasks)| (vec![name.as_str()], count(*tasks))).collect()
}

impl Collector for MetricsSnapshot {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for metric in METRICS {
            let series = (metric.read)(self);
            if series.is_empty() {
                continue;
            }
            let mut family = encoder.encode_descriptor(metric.name, metric.help, None, metric.kind)?;
            for (about, value) in series {
                let labels: Vec<(&str, &str)> = metric.labels.iter().copied().zip(about).collect();
                let mut one = family.encode_family(&labels)?;
                match metric.kind {
                    MetricType::Counter => one.encode_counter::<NoLabelSet, _, u64>(&value, None)?,
                    _ => one.encode_gauge(&value)?,
                }
            }
        }
        Ok(())
    }
}

pub(crate) async fn text(State(api): State<Arc<ApiContext>>) -> Result<Response, Error> {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(collect(&api).await?));
    let mut page = String::new();
    text::encode(&mut page, &registry).map_err(|error| Error::internal(error.to_string()))?;
    Ok(([(header::CONTENT_TYPE, OPEN_METRICS)], page).into_response())
}

async fn collect(api: &ApiContext) -> Result<MetricsSnapshot, Error> {
    let mut containers = BTreeMap::new();
    let all = api.runtime().list().await.map_err(|error| runtime_error(&error))?;
    for one in &all {
        *containers.entry(summary::state(&one.state)).or_default() += 1;
    }
    // Without a quorum a manager exports its stale replica.
    let swarm = api.view().await.ok().map(|view| swarm(api, &view));
    let warnings = u64::try_from(api.diagnostics.warnings().len()).unwrap_or(u64::MAX);
    let end = api.node.local().certificate_end;
    let certificate_end = end.and_then(|end| u64::try_from(end.as_second()).ok());
    let audit_lost = api.audit.as_ref().map(crate::AuditLog::lost).unwrap_or_default();
    let mut replicas = api.diagnostics.replicas().await?;
    let mut loads = super::usage::of_tasks(api, all.clone(), &replicas).await;
    replicas.retain_mut(|replica| loads.remove(&replica.id.to_string()).map(|load| replica.load = load).is_some());
    Ok(MetricsSnapshot {
        packets: api.diagnostics.counts().await?,
        replicas,
        containers,
        oom_kills: api.events.oom.by_service(&all),
        logs: api.runtime().log_usage(),
        warnings,
        audit_lost,
        certificate_end,
        swarm,
    })
}

fn swarm(api: &ApiContext, view: &View) -> Swarm {
    let own = api.node.local().node_id.and_then(|id| view.nodes().get(id));
    let mut swarm = Swarm {
        has_leader: !is_stale(),
        is_leader: !is_stale() && own.and_then(|node| node.manager.as_ref()).is_some_and(|manager| manager.leader),
        ..Swarm::default()
    };
    // Both values come from the nodes, and the encoder does not escape them.
    let label = |text: &str| text.replace(['"', '\\', '\n'], "_");
    for (node, problem) in problems::all(api, view) {
        swarm.problems.insert((label(&node.name_or_id()), label(&problem.kind)));
    }
    for node in view.nodes().iter() {
        if let Some(manager) = &node.manager {
            *swarm.managers.entry(convert::reachability(manager.reachability)).or_default() += 1;
        }
        *swarm.nodes.entry(convert::node_state(node.status.state)).or_default() += 1;
    }
    swarm.deployments = mesh_control::deployments::latest(view).map(|it| [label(&it.stack), word(it.state)]).collect();
    for service in view.services().iter() {
        let found = if is_stale() { condition::unknown() } else { condition::of(view, service, api.node.now()) };
        swarm.conditions.push([service.spec.annotations.name.clone(), word(found.state), word(found.reason)]);
        let tasks = task_count::tasks(view, service);
        let counts = (tasks.running_tasks, task_count::expected(view, service, &tasks));
        swarm.services.insert(service.spec.annotations.name.clone(), counts);
        if let Some((schedule, status)) = service.schedule() {
            let times = [schedule.after(status.since), status.last_success];
            let seconds = times.map(|time| time.map_or(0, |it| it.as_second().unsigned_abs()));
            swarm.scheduled.insert(service.spec.annotations.name.clone(), seconds);
        }
        if let Some(policy) = service.spec.autoscale() {
            swarm
                .autoscaled
                .insert(service.spec.annotations.name.clone(), ([policy.min, policy.max], service.is_asleep()));
        }
    }
    for record in
        mesh_control::https::issuers(view).keys().filter_map(|host| view.certificates().get(CertificateId::of(host)))
    {
        let end = record.issued.as_ref().map(|issued| issued.not_after.as_second().unsigned_abs());
        swarm.certificates.push(([record.host.to_string(), word(record.state(api.node.now()))], end));
    }
    for status in mesh_volume::Registry::new(view).standbys(api.node.now()) {
        let age = status.copy.map(|copy| copy.age(api.node.now()).as_secs().unsigned_abs());
        swarm.standbys.extend(status.slot.map(|slot| (slot.to_string(), age, status.is_late)));
    }
    swarm
}

/// Generates docs/reference/metrics.md.
#[must_use]
pub fn page() -> String {
    let mut page = String::from(
        "# Metrics\n\n\
         Generated by the `prometheus` test of the cli layer; do not edit.\n\n\
         `meshd node --metrics-addr ADDRESS:PORT` serves `/metrics` as OpenMetrics 1.0 text, without authentication: choose an address\n\
         that only Prometheus can reach. The API socket serves it too. Counters start at 0 when the data path is first loaded,\n\
         and survive daemon restarts.\n\n\
         | metric | kind | labels | meaning |\n|---|---|---|---|\n",
    );
    for metric in METRICS {
        let (kind, suffix) = match metric.kind {
            MetricType::Counter => ("counter", "_total"),
            _ => ("gauge", ""),
        };
        let labels: Vec<_> = metric.labels.iter().map(|label| format!("`{label}`")).collect();
        // Writing to a String cannot fail.
        let _ = writeln!(page, "| `{}{suffix}` | {kind} | {} | {}. |", metric.name, labels.join(", "), metric.help);
    }
    page
}
