//! `/containers/ID/json`: container details, from the runtime and this node's agent.

use axum::Json;
use axum::extract::{Path, State as AxumState};
use jiff::Timestamp;
use mesh_model::task::Task;
use mesh_runtime::{Health, Probe, Probes, State, Status};

use super::{Api, endpoints, find, size, summary, task_and_details};
use crate::http::error::Error;
use crate::http::query::Params;
use crate::{ApiContext, convert, runtime_error, types};

/// Go's zero `time.Time`.
pub(super) const NEVER: &str = "0001-01-01T00:00:00Z";

pub(crate) async fn inspect(
    AxumState(api): Api,
    Path(name): Path<String>,
    params: Params,
) -> Result<Json<types::ContainerDetails>, Error> {
    let container = find(&api, &name).await?;
    let (task, details) = task_and_details(&api, &container).await?;
    let config = convert::details::config(&container, &details, task.as_ref());
    let host = convert::details::host_config(&details.spec, task.as_ref());
    let (paths, text) = (&details.paths, |path: &std::path::Path| path.display().to_string());
    let facts = api.containers.runtime();
    let probes = api.runtime().probes(&container.id).await.map_err(|error| runtime_error(&error))?;
    let mut words = container.command.iter().cloned();
    let exec_ids = api.execs.of(&container.id);
    let mut details = types::ContainerDetails {
        id: container.id.to_string(),
        created: convert::time(container.created),
        path: words.next().unwrap_or_default(),
        args: words.collect(),
        state: state(&container, details.started, probes),
        image: container.image_id.clone(),
        name: format!("/{}", container.name),
        driver: facts.storage_driver.clone(),
        platform: "linux".to_owned(),
        exec_ids: (!exec_ids.is_empty()).then_some(exec_ids),
        resolv_conf_path: text(&paths.resolv_conf),
        hostname_path: text(&paths.hostname),
        hosts_path: text(&paths.hosts),
        log_path: text(&paths.log),
        app_armor_profile: details.security.apparmor.clone(),
        process_label: details.security.process.clone(),
        mount_label: details.security.mount.clone(),
        graph_driver: types::ContainerStorage {
            name: facts.storage_driver.clone(),
            data: [("MergedDir".to_owned(), text(&paths.rootfs)), ("UpperDir".to_owned(), text(&paths.upper))].into(),
            ..types::ContainerStorage::default()
        },
        mounts: convert::details::mounts(&details, &host),
        host_config: convert::details::with_defaults(host, &facts),
        network_settings: network_settings(&api, &container, task.as_ref(), &config),
        config,
        ..types::ContainerDetails::default()
    };
    details.state.oom_killed |= api.events.oom.has_hit(&container.id);
    super::restart_report::in_details(&api, &container, task.as_ref(), &mut details);
    if params.flag("size") {
        (details.size_rw, details.size_root_fs) =
            size::measure(&api, &[(&container.id.0, &container.image_id)]).await?.pop().unzip();
    }
    Ok(Json(details))
}

fn state(container: &Status, started: Option<Timestamp>, probes: Probes) -> types::ContainerState {
    let probe = |probe: Probe| types::HealthProbe {
        start: convert::time(probe.begun),
        end: convert::time(probe.ended),
        exit_code: probe.code,
        output: probe.output,
        ..types::HealthProbe::default()
    };
    let health = (container.health != Health::None).then(|| types::ContainerHealth {
        status: summary::health(&container.health).to_owned(),
        failing_streak: probes.failing.into(),
        log: probes.last.into_iter().map(probe).collect(),
        ..types::ContainerHealth::default()
    });
    let base = types::ContainerState {
        status: summary::state(&container.state).to_owned(),
        started_at: started.map_or_else(|| NEVER.to_owned(), convert::time),
        finished_at: NEVER.to_owned(),
        health,
        ..types::ContainerState::default()
    };
    match &container.state {
        State::Created => base,
        State::Running { pid, since } => {
            types::ContainerState { running: true, pid: *pid, started_at: convert::time(*since), ..base }
        }
        State::Exited(exit) => types::ContainerState {
            exit_code: exit.code,
            oom_killed: exit.oom_killed,
            error: exit.error.clone().unwrap_or_default(),
            finished_at: convert::time(exit.at),
            ..base
        },
    }
}

fn network_settings(
    api: &ApiContext,
    container: &Status,
    task: Option<&Task>,
    config: &types::ContainerConfig,
) -> types::DetailsNetworks {
    let local = api.agent.local_networks();
    let networks = task.map(|task| endpoints::networks(api, &local, task)).unwrap_or_default();
    let State::Running { pid, .. } = container.state else {
        return types::DetailsNetworks { networks, ..Default::default() };
    };
    // The top-level addresses are those in the bridge network.
    let bridge = networks.get("bridge").cloned().unwrap_or_default();
    types::DetailsNetworks {
        sandbox_key: format!("/proc/{pid}/ns/net"),
        ip_address: bridge.ip_address,
        ip_prefix_len: bridge.ip_prefix_len,
        global_ipv6_address: bridge.global_ipv6_address,
        gateway: bridge.gateway,
        mac_address: bridge.mac_address,
        ports: endpoints::port_map(&config.exposed_ports, endpoints::published(&local, task)),
        networks,
        ..types::DetailsNetworks::default()
    }
}
