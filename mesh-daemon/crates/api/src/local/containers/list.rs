//! `/containers/json` and its filters.

use std::ops::RangeInclusive;

use axum::Json;
use axum::extract::State as AxumState;
use mesh_runtime::{State, Status};

use super::{Api, endpoints, find, is_service, restart_report, runs, size, summary, task_and_details};
use crate::convert::details;
use crate::http::error::Error;
use crate::http::filters::Filters;
use crate::http::query::Params;
use crate::local::images;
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
    let mut listed = summaries(api, &select(api, &Filters::default()).await?).await?;
    size::add(api, &mut listed).await?;
    Ok(listed)
}

pub(crate) async fn list(AxumState(api): Api, params: Params) -> Result<Json<Vec<ContainerSummary>>, Error> {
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
    let mut listed = summaries(&api, &found).await?;
    listed.retain(|container| matches_summary(container, &filters));
    listed.truncate(limit.unwrap_or(usize::MAX));
    if params.flag("size") {
        size::add(&api, &mut listed).await?;
    }
    Ok(Json(listed))
}

/// Applies the filters that need only the runtime's status, and sorts the newest first.
async fn select(api: &ApiContext, filters: &Filters) -> Result<Vec<Status>, Error> {
    let (is_task, is_named) = (filters.truth("is-task")?, filters.pattern("name")?);
    let mut found = api.runtime().list().await.map_err(|error| runtime_error(&error))?;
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

async fn summaries(api: &ApiContext, containers: &[Status]) -> Result<Vec<ContainerSummary>, Error> {
    let (now, local, mut listed) = (api.node.now(), api.agent.local_networks(), Vec::new());
    for container in containers {
        let (task, details) = task_and_details(api, container).await?;
        let (task, mut entry) = (task.as_ref(), summary::summary(container, now));
        if matches!(container.state, State::Running { .. }) {
            let exposed = details::config(container, &details, task).exposed_ports;
            entry.ports = summary::ports(&exposed, endpoints::published(&local, task));
        }
        let host = details::host_config(&details.spec, task);
        entry.mounts = details::mounts(&details, &host);
        entry.host_config.network_mode = host.network_mode;
        entry.network_settings.networks = task.map(|task| endpoints::networks(api, &local, task)).unwrap_or_default();
        listed.push(restart_report::in_summary(api, container, entry));
    }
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
