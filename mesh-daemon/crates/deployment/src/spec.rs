//! What deployments ask about the spec of a service.

use mesh_model::https;
use std::collections::BTreeSet;
use std::time::Duration;

use mesh_api_types::{Mount, PortConfig, Service, ServiceSpec};
use mesh_model::home::Policy;
use mesh_model::schedule::SCHEDULE_LABEL;

/// Time for which tasks must stay running, unless the service sets an update monitor period.
const DEFAULT_MONITOR: Duration = Duration::from_secs(5);

/// Whether a new spec runs it to completion. For a deployment, a scheduled job is a service without tasks.
pub fn is_job(spec: &ServiceSpec) -> bool {
    (spec.mode.replicated_job.is_some() || spec.mode.global_job.is_some()) && !spec.labels.contains_key(SCHEDULE_LABEL)
}

/// Its replicas, or the completions of a job. None if it is global.
pub fn count(spec: &ServiceSpec) -> Option<u64> {
    let of_job = spec.mode.replicated_job.as_ref().map(|job| job.total_completions);
    Some(spec.mode.replicated.as_ref().map(|mode| mode.replicas).or(of_job)?.unwrap_or(1))
}

/// How long its tasks must stay running.
pub fn monitor(service: &Service) -> Duration {
    let nanos = service.spec.update_config.as_ref().map_or(0, |update| update.monitor);
    u64::try_from(nanos).ok().filter(|nanos| *nanos > 0).map_or(DEFAULT_MONITOR, Duration::from_nanos)
}

/// Whether its last update was or is being rolled back.
pub fn is_rolled_back(service: &Service) -> bool {
    service.update_status.as_ref().is_some_and(|update| update.state.starts_with("rollback"))
}

/// Its ports that have a number.
pub fn published(service: &ServiceSpec) -> impl Iterator<Item = &PortConfig> {
    let ports = service.endpoint_spec.iter().flat_map(|endpoint| &endpoint.ports);
    ports.filter(|port| port.published_port != 0)
}

/// Its sites, each as `HOST[/PREFIX]`.
pub(crate) fn site_names(service: &ServiceSpec) -> impl Iterator<Item = String> + use<> {
    https::sites(&service.labels).into_iter().map(|site| site.name())
}

/// Whether the proxy for sites needs a port.
pub(crate) fn is_web_port(port: u32) -> bool {
    [https::HTTP_PORT, https::HTTPS_PORT].map(u32::from).contains(&port)
}

/// The spec without the sites that are `taken`. None if it has none of them.
pub(crate) fn without_sites(service: &ServiceSpec, is_taken: impl Fn(&str) -> bool) -> Option<ServiceSpec> {
    let (taken, kept): (Vec<_>, Vec<_>) =
        https::sites(&service.labels).into_iter().partition(|site| is_taken(&site.name()));
    let mut spec = (!taken.is_empty()).then(|| service.clone())?;
    let kept = Vec::from_iter(kept.iter().map(|site| format!("{}:{}", site.name(), site.port)));
    if kept.is_empty() {
        spec.labels.retain(|label, _| !label.starts_with(https::SITES_LABEL));
    } else {
        spec.labels.insert(https::SITES_LABEL.to_owned(), kept.join(","));
    }
    Some(spec)
}

/// As `80/tcp`.
pub(crate) fn port_name(port: &PortConfig) -> String {
    format!("{}/{}", port.published_port, protocol(port))
}

/// The protocol of a port.
pub fn protocol(port: &PortConfig) -> &str {
    if port.protocol.is_empty() { "tcp" } else { &port.protocol }
}

pub(crate) fn mounts(spec: &ServiceSpec) -> impl Iterator<Item = &Mount> {
    spec.task_template.container_spec.iter().flat_map(|it| &it.mounts).filter(|it| !it.source.is_empty())
}

/// The named volumes and the directories that a service can write to.
pub fn writable(spec: &ServiceSpec) -> impl Iterator<Item = &Mount> {
    mounts(spec).filter(|it| !it.read_only)
}

/// Whether the service has `mesh.volumes=wait`, and so allows no second writer.
pub(crate) fn is_exclusive(spec: &ServiceSpec) -> bool {
    Policy::of(&spec.labels) == Some(Policy::Wait)
}

/// Whether the service waits for its data rather than start without it.
pub fn keeps_data(spec: &ServiceSpec) -> bool {
    Policy::of(&spec.labels).is_some_and(Policy::keeps_data)
}

/// The named volumes that a service can write to.
pub fn volumes(spec: &ServiceSpec) -> impl Iterator<Item = &String> {
    writable(spec).filter(|it| it.effective_kind() == "volume").map(|it| &it.source)
}

/// Refuses a revision that nobody has named, if it would give a database another volume. Only the user knows which has the latest data.
///
/// # Errors
/// A sentence for the user.
pub fn check_volumes(stack: &str, live: &[ServiceSpec], number: u64, target: &[ServiceSpec]) -> Result<(), String> {
    let Some((left, former)) = exchanged_volume(live, target) else { return Ok(()) };
    Err(format!(
        "stack {stack} is not rolled back: revision {number} mounts volume {former} instead of {left}, and may serve older data. Deploy a \
         corrected file, or accept that with `meshctl stack rollback {stack} {number}`"
    ))
}

/// A volume or directory that a database has, and the one that it would get for it. A renamed database is any service that returns.
fn exchanged_volume<'a>(live: &'a [ServiceSpec], target: &'a [ServiceSpec]) -> Option<(&'a str, &'a str)> {
    let has = |specs: &[ServiceSpec], name: &str| specs.iter().any(|it| it.name == name);
    let sources = |spec| writable(spec).map(|it| it.source.as_str());
    live.iter().filter(|it| keeps_data(it) && !is_job(it)).find_map(|now| {
        let is_renamed = !has(target, &now.name);
        let is_former = |it: &&ServiceSpec| it.name == now.name || is_renamed && !is_job(it) && !has(live, &it.name);
        // A release often has a directory of its own, so only the label makes one a database's.
        let is_data = |source: &&str| is_exclusive(now) || !source.starts_with('/');
        let then = BTreeSet::from_iter(target.iter().filter(is_former).flat_map(sources).filter(is_data));
        let now = BTreeSet::from_iter(sources(now).filter(is_data));
        Some((*now.difference(&then).next()?, *then.difference(&now).next()?))
    })
}

#[test]
fn volumes_are_compared_for_each_database() {
    let specs = |stack: &str| -> Vec<ServiceSpec> {
        let spec = |(name, source): (&str, &str)| {
            let mount =
                serde_json::json!({"Type": if source.starts_with('/') { "bind" } else { "volume" }, "Source": source});
            let labels = match name {
                "web" => serde_json::json!({"mesh.volumes": "move"}),
                "plain" => serde_json::json!({}),
                _ => serde_json::json!({"mesh.volumes": "wait"}),
            };
            let task = serde_json::json!({"ContainerSpec": {"Mounts": [mount]}});
            serde_json::json!({"Name": name, "Labels": labels, "TaskTemplate": task})
        };
        serde_json::from_value(stack.split(' ').filter_map(|it| it.split_once(':')).map(spec).collect()).unwrap()
    };
    for (live, target, exchanged) in [
        ("db:new web:old", "db:old", Some(("new", "old"))),
        ("db:/new", "db:/old", Some(("/new", "/old"))),
        ("pg:new", "db:old", Some(("new", "old"))),
        ("plain:new", "plain:old", Some(("new", "old"))),
        ("plain:/new", "plain:/old", None),
        ("pg:own", "db:own web:old", None),
        ("db:own web:new", "web:old", None),
    ] {
        assert_eq!(exchanged_volume(&specs(live), &specs(target)), exchanged, "{live}");
    }
}
