//! `/containers/json` and its filters.

use std::ops::RangeInclusive;
use std::sync::Arc;

use axum::extract::State as AxumState;
use jiff::Timestamp;
use mesh_model::local_network::LocalNetworks;
use mesh_model::task::Task;
use mesh_runtime::{Details, State, Status};

use super::list_cache::ListEntry;
use super::{Api, endpoints, find, is_service, read_details, restart_report, runs, size, summary};
use crate::convert::details;
use crate::http::error::Error;
use crate::http::filters::Filters;
use crate::http::query::Params;
use crate::local::images;
use crate::swarm::json_cache::{self, Json};
use crate::types::{ContainerPort, ContainerSummary};
use crate::{ApiContext, runtime_error};

/// `isolation` has no effect on Linux.
const FILTERS: &[&str] = &[
    "ancestor",
    "before",
    "exited",
    "expose",
    "health",
    "id",
    "is-task",
    "isolation",
    "label",
    "name",
    "network",
    "publish",
    "since",
    "status",
    "volume",
];
const STATES: &[&str] = &["created", "restarting", "running", "removing", "paused", "exited", "dead"];

/// All containers with their sizes, newest first.
pub(crate) async fn all(api: &ApiContext) -> Result<Vec<ContainerSummary>, Error> {
    let found = select(api, &Filters::default()).await?;
    with_sizes(api, &entries(api, found).await?).await
}

pub(crate) async fn list(AxumState(api): Api, params: Params) -> Result<Json, Error> {
    let filters = params.filters(FILTERS)?;
    filters.check("status", |state| STATES.contains(&state))?;
    filters.check("health", |health| ["none", "starting", "healthy", "unhealthy"].contains(&health))?;
    filters.check("exited", |code| code.parse::<i32>().is_ok())?;
    for key in ["publish", "expose"] {
        filters.check(key, |ports| port_range(ports).is_some())?;
    }
    let limit = params.get("limit").and_then(|limit| limit.parse::<usize>().ok()).filter(|limit| *limit > 0);
    // A limit or a filter on the state implies `all`.
    let all = params.flag("all") || limit.is_some() || filters.has("status") || filters.has("exited");
    let mut found = select(&api, &filters).await?;
    found.retain(|container| {
        all || matches!(container.state, State::Running { .. }) || runs::restarts(&api, container).is_pending
    });
    let mut listed = entries(&api, found).await?;
    listed.retain(|entry| matches_summary(&entry.summary, &filters));
    listed.truncate(limit.unwrap_or(usize::MAX));
    if params.flag("size") {
        return Ok(Json::of(json_cache::json(&with_sizes(&api, &listed).await?)?.into()));
    }
    Json::list(listed.iter().map(|entry| Ok(entry.json.clone())))
}

/// Applies the filters that need only the runtime's status, and sorts the newest first.
async fn select(api: &ApiContext, filters: &Filters) -> Result<Vec<Status>, Error> {
    let (is_task, is_named) = (filters.truth("is-task")?, filters.pattern("name")?);
    let mut found = api.runtime().list().await.map_err(|error| runtime_error(&error))?;
    api.list_cache.retain(&found);
    if let Some(name) = filters.values("before").last() {
        let created = find(api, name).await?.created;
        found.retain(|container| container.created < created);
    }
    if let Some(name) = filters.values("since").last() {
        let created = find(api, name).await?.created;
        found.retain(|container| container.created > created);
    }
    let mut image_ids = Vec::new();
    for name in filters.values("ancestor") {
        // An unknown image matches nothing.
        image_ids.extend(images::find(api, name).await.ok().map(|image| image.id.to_string()));
    }
    found.retain(|container| {
        filters.prefix("id", &container.id.0)
            && is_task.is_none_or(|is_task| is_task == is_service(container))
            && (is_named(&container.name) || is_named(&format!("/{}", container.name)))
            && filters.any("health", |wanted| wanted == summary::health(&container.health))
            && (image_ids.contains(&container.image_id) || filters.values("ancestor").is_empty())
            && filters
                .any("exited", |code| matches!(&container.state, State::Exited(exit) if code.parse() == Ok(exit.code)))
            && filters.labels("label", &container.labels)
    });
    found.sort_by(|a, b| b.created.cmp(&a.created).then_with(|| a.id.cmp(&b.id)));
    Ok(found)
}

/// Builds only the entries that have changed since the last listing.
async fn entries(api: &ApiContext, containers: Vec<Status>) -> Result<Vec<Arc<ListEntry>>, Error> {
    let (now, networks, mut listed) = (api.node.now(), api.list_cache.share(api.agent.local_networks()), Vec::new());
    for container in containers {
        let task = container.task.and_then(|task| api.agent.local_task(task));
        let details = match api.list_cache.of_same_run(&container, task.as_ref()) {
            Some(entry) if entry.is_current(&container, &networks, &summary::status(&container, now)) => {
                listed.push(entry);
                continue;
            }
            Some(entry) => Arc::clone(&entry.details),
            None => Arc::new(read_details(api, &container, task.as_ref()).await?),
        };
        let summary = summarise(api, &container, task.as_ref(), &details, &networks, now);
        let json = json_cache::json(&summary)?.into();
        let entry = Arc::new(ListEntry { container, task, networks: Arc::clone(&networks), details, summary, json });
        api.list_cache.insert(Arc::clone(&entry));
        listed.push(entry);
    }
    Ok(listed)
}

fn summarise(
    api: &ApiContext,
    container: &Status,
    task: Option<&Task>,
    details: &Details,
    local: &LocalNetworks,
    now: Timestamp,
) -> ContainerSummary {
    let mut entry = summary::summary(container, now);
    if matches!(container.state, State::Running { .. }) {
        let exposed = details::config(container, details, task).exposed_ports;
        entry.ports = summary::ports(&exposed, endpoints::published(local, task));
    }
    let host = details::host_config(&details.spec, task);
    entry.mounts = details::mounts(details, &host);
    entry.host_config.network_mode = host.network_mode;
    entry.network_settings.networks = task.map(|task| endpoints::networks(api, local, task)).unwrap_or_default();
    restart_report::in_summary(api, container, entry)
}

async fn with_sizes(api: &ApiContext, entries: &[Arc<ListEntry>]) -> Result<Vec<ContainerSummary>, Error> {
    let mut listed = Vec::from_iter(entries.iter().map(|entry| entry.summary.clone()));
    size::add(api, &mut listed).await?;
    Ok(listed)
}

fn matches_summary(container: &ContainerSummary, filters: &Filters) -> bool {
    let has_port = |key: &str, number: fn(&ContainerPort) -> u16| {
        let mut wanted = filters.values(key).iter().filter_map(|text| port_range(text));
        wanted.any(|(range, protocol)| {
            container.ports.iter().any(|it| it.kind == protocol && range.contains(&number(it)))
        })
    };
    let networks = &container.network_settings.networks;
    filters.any("status", |wanted| wanted == container.state)
        && filters.any("network", |wanted| {
            networks.contains_key(wanted) || networks.values().any(|it| it.network_id.starts_with(wanted))
        })
        && filters.any("volume", |wanted| {
            container.mounts.iter().any(|it| it.destination == wanted || wanted == if it.name.is_empty() { &it.source } else { &it.name })
        })
        // As in dockerd, one of the two port filters suffices.
        && (!(filters.has("publish") || filters.has("expose"))
            || has_port("publish", |port| port.public_port)
            || has_port("expose", |port| port.private_port))
}

/// Parses `PORT[-PORT][/PROTOCOL]`.
fn port_range(text: &str) -> Option<(RangeInclusive<u16>, &str)> {
    let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let (first, last) = ports.split_once('-').unwrap_or((ports, ports));
    let range: RangeInclusive<u16> = first.parse().ok()?..=last.parse().ok()?;
    (!range.is_empty()).then_some((range, protocol))
}
