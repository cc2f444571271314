//! `/containers/ID/json`: container details. Fields of the service spec come from this node's assignments.

use std::net::IpAddr;

use axum::Json;
use axum::extract::{Path, State as AxumState};
use serde_json::{Map, Value, json};

use super::{Api, find, summary};
use crate::api::error::Error;
use crate::api::{Shared, convert, runtime_error, types};
use crate::model::task::Task;
use crate::runtime::{Health, Probe, Probes, State, Status};

/// Go's zero `time.Time`.
pub(super) const NEVER: &str = "0001-01-01T00:00:00Z";

/// Length of the id prefix that is the default hostname.
const HOSTNAME: usize = 12;

pub(in crate::api) async fn inspect(
    AxumState(api): Api,
    Path(name): Path<String>,
) -> Result<Json<types::ContainerDetails>, Error> {
    let one = find(&api, &name).await?;
    let task = one.task.and_then(|task| api.cluster.local_task(task));
    let facts = api.cluster.runtime();
    let probes = api.runtime().probes(&one.id).await.map_err(|error| runtime_error(&error))?;
    let mut words = one.command.iter().cloned();
    let exec_ids = api.execs.of(&one.id);
    Ok(Json(types::ContainerDetails {
        id: one.id.to_string(),
        created: convert::time(one.created),
        path: words.next().unwrap_or_default(),
        args: words.collect(),
        state: state(&one, probes),
        image: one.image_id.clone(),
        name: format!("/{}", one.name),
        driver: facts.storage_driver,
        platform: "linux".to_owned(),
        exec_ids: (!exec_ids.is_empty()).then_some(exec_ids),
        host_config: types::DetailsHostConfig {
            network_mode: "default".to_owned(),
            log_config: types::LogConfig { kind: facts.log_driver, ..types::LogConfig::default() },
            ..types::DetailsHostConfig::default()
        },
        config: config(&one, task.as_ref()),
        network_settings: networks(&api, &one, task.as_ref()),
        ..types::ContainerDetails::default()
    }))
}

fn state(one: &Status, probes: Probes) -> types::ContainerState {
    let probe = |probe: Probe| types::HealthProbe {
        start: convert::time(probe.begun),
        end: convert::time(probe.ended),
        exit_code: probe.code,
        output: probe.output,
        ..types::HealthProbe::default()
    };
    let health = (one.health != Health::None).then(|| types::ContainerHealth {
        status: summary::health(&one.health).to_owned(),
        failing_streak: probes.failing.into(),
        log: probes.last.into_iter().map(probe).collect(),
        ..types::ContainerHealth::default()
    });
    let base = types::ContainerState {
        status: summary::state(&one.state).to_owned(),
        started_at: NEVER.to_owned(),
        finished_at: NEVER.to_owned(),
        health,
        ..types::ContainerState::default()
    };
    match &one.state {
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

fn config(one: &Status, task: Option<&Task>) -> types::ContainerConfig {
    let spec = task.map(|task| task.spec.container.clone()).unwrap_or_default();
    let id: String = one.id.0.chars().take(HOSTNAME).collect();
    types::ContainerConfig {
        hostname: if spec.hostname.is_empty() { id } else { spec.hostname },
        user: spec.user,
        exposed_ports: one.ports.iter().map(|port| (port.clone(), json!({}))).collect(),
        tty: one.tty,
        open_stdin: spec.open_stdin,
        env: spec.env,
        cmd: one.command.clone(),
        image: one.image.clone(),
        working_dir: spec.dir,
        labels: one.labels.clone(),
        ..types::ContainerConfig::default()
    }
}

fn networks(api: &Shared, one: &Status, task: Option<&Task>) -> types::DetailsNetworks {
    let mut networks = Map::new();
    for attached in task.iter().flat_map(|task| &task.networks) {
        let mut network = types::ContainerNetwork {
            network_id: attached.network_id.to_string(),
            ..types::ContainerNetwork::default()
        };
        for cidr in &attached.addresses {
            match cidr.address {
                IpAddr::V4(v4) => (network.ip_address, network.ip_prefix_len) = (v4.to_string(), cidr.prefix),
                IpAddr::V6(v6) => {
                    (network.global_ipv6_address, network.global_ipv6_prefix_len) = (v6.to_string(), cidr.prefix);
                }
            }
        }
        let id = attached.network_id;
        let name = api.cluster.network_name(id);
        networks.insert(name.unwrap_or_else(|| id.to_string()), serde_json::to_value(network).unwrap_or_default());
    }
    let mut ports: Map<String, Value> = one.ports.iter().map(|port| (port.clone(), Value::Null)).collect();
    for port in task.iter().flat_map(|task| &task.status.ports) {
        let binding = json!({"HostIp": "0.0.0.0", "HostPort": port.published_port.to_string()});
        match ports.entry(format!("{}/{}", port.target_port, port.protocol.as_str())).or_insert(Value::Null) {
            Value::Array(bindings) => bindings.push(binding),
            none => *none = json!([binding]),
        }
    }
    types::DetailsNetworks { ports, networks, ..types::DetailsNetworks::default() }
}
