//! Converts Docker's service spec to the model.

use mesh_model::meta::Annotations;
use mesh_model::ports::are_many;
use mesh_model::resources::{
    GenericResource, Limits, Placement, Platform, Preference, ResourceRequirements, Resources,
};
use mesh_model::service::{
    EndpointMode, EndpointSpec, FailureAction, Port, Protocol, PublishMode, ServiceMode, ServiceSpec, UpdateConfig,
    UpdateOrder,
};
use mesh_model::task::{LogDriver, NetworkAttachmentSpec, RestartCondition, RestartPolicy, TaskSpec};

use super::service::ports;
use super::{container, duration, encode_original};
use crate::{Code, Error, types};

/// Converts a spec whose networks are already resolved to ids.
pub(crate) fn service_spec(spec: &types::ServiceSpec) -> Result<ServiceSpec, Error> {
    // The task spec stores the original template, so it is not stored again here.
    let mut outside = spec.clone();
    outside.task_template = types::TaskSpec::default();
    // The docker CLI sends a port range in random order, and only consecutive ports are stored compactly.
    if let Some(sent) = outside.endpoint_spec.as_mut().filter(|sent| are_many(&sent.ports)) {
        sent.ports.sort_by_cached_key(|port| {
            let words = [&port.name, &port.protocol, &port.publish_mode].map(String::clone);
            (words, port.published_port, port.target_port)
        });
    }
    let endpoint = outside.endpoint_spec.as_ref().map_or_else(|| Ok(EndpointSpec::default()), endpoint)?;
    // Omit a long port list from the original if the model can reproduce it.
    if let Some(sent) = &mut outside.endpoint_spec
        && are_many(&endpoint.ports)
        && sent.ports == ports(&endpoint.ports)
    {
        sent.ports.clear();
    }
    Ok(ServiceSpec {
        annotations: Annotations { name: spec.name.clone(), labels: spec.labels.clone() },
        task: task_spec(&spec.task_template)?,
        mode: mode(&spec.mode)?,
        update: spec.update_config.as_ref().map(|update| update_config("update", update)).transpose()?,
        rollback: spec.rollback_config.as_ref().map(|update| update_config("rollback", update)).transpose()?,
        networks: networks(&spec.networks)?,
        endpoint,
        docker: encode_original(&outside)?,
    })
}

fn task_spec(spec: &types::TaskSpec) -> Result<TaskSpec, Error> {
    let Some(container) = &spec.container_spec else {
        return Err(Error::Rpc {
            code: Code::Unimplemented,
            desc: "only tasks of containers are supported".to_owned(),
        });
    };
    Ok(TaskSpec {
        container: container::container_spec(container)?,
        resources: spec.resources.as_ref().map_or_else(|| Ok(ResourceRequirements::default()), resources)?,
        restart: spec.restart_policy.as_ref().map_or_else(|| Ok(RestartPolicy::default()), restart)?,
        placement: spec.placement.as_ref().map(placement).unwrap_or_default(),
        log_driver: spec
            .log_driver
            .as_ref()
            .map(|driver| LogDriver { name: driver.name.clone(), options: driver.options.clone() }),
        networks: networks(&spec.networks)?,
        force_update: spec.force_update,
        runtime: if spec.runtime == "container" { String::new() } else { spec.runtime.clone() },
        registry_auth: None,
        has_pushed_image: false,
        docker: encode_original(spec)?,
    })
}

fn mode(mode: &types::ServiceMode) -> Result<ServiceMode, Error> {
    match (&mode.replicated, &mode.global, &mode.replicated_job, &mode.global_job) {
        (None, None, None, None) => Ok(ServiceMode::default()),
        (Some(replicated), None, None, None) => {
            Ok(ServiceMode::Replicated { replicas: replicated.replicas.unwrap_or(1) })
        }
        (None, Some(_), None, None) => Ok(ServiceMode::Global),
        (None, None, Some(job), None) => {
            let max_concurrent = job.max_concurrent.unwrap_or(1);
            let total_completions = job.total_completions.unwrap_or(max_concurrent);
            Ok(ServiceMode::ReplicatedJob { max_concurrent, total_completions })
        }
        (None, None, None, Some(_)) => Ok(ServiceMode::GlobalJob),
        _ => Err(Error::bad("must specify only one service mode")),
    }
}

fn update_config(what: &str, update: &types::UpdateConfig) -> Result<UpdateConfig, Error> {
    let defaults = UpdateConfig::default();
    let failure_action = match update.failure_action.as_str() {
        "" | "pause" => FailureAction::Pause,
        "continue" => FailureAction::Continue,
        "rollback" => FailureAction::Rollback,
        other => return Err(Error::bad(format!("unrecognized update failure action {other}"))),
    };
    let order = match update.order.as_str() {
        "" | "stop-first" => UpdateOrder::StopFirst,
        "start-first" => UpdateOrder::StartFirst,
        other => return Err(Error::bad(format!("unrecognized update order {other}"))),
    };
    if !(0.0..=1.0).contains(&update.max_failure_ratio.0) {
        return Err(Error::invalid(format!("TaskSpec: {what}-maxfailureratio cannot be less than 0 or bigger than 1")));
    }
    #[expect(clippy::cast_possible_truncation, reason = "a ratio from 0 to 1 has no use for more digits")]
    Ok(UpdateConfig {
        parallelism: update.parallelism,
        delay: duration(&format!("TaskSpec: {what}-delay"), update.delay)?,
        failure_action,
        monitor: match update.monitor {
            0 => defaults.monitor,
            nanos => duration(&format!("TaskSpec: {what}-monitor"), nanos)?,
        },
        max_failure_ratio: update.max_failure_ratio.0 as f32,
        order,
    })
}

/// A network that is named twice is joined once, with all its aliases.
fn networks(networks: &[types::NetworkAttachmentConfig]) -> Result<Vec<NetworkAttachmentSpec>, Error> {
    let mut all: Vec<NetworkAttachmentSpec> = Vec::new();
    for network in networks {
        let network_id = network.target.parse().map_err(|_| Error::not_found("network", &network.target))?;
        let aliases = network.aliases.clone();
        let driver_options = network.driver_opts.clone();
        match all.iter_mut().find(|earlier| earlier.network_id == network_id) {
            Some(earlier) => earlier.aliases.extend(aliases),
            None => all.push(NetworkAttachmentSpec { network_id, aliases, driver_options, addresses: Vec::new() }),
        }
    }
    Ok(all)
}

fn endpoint(endpoint: &types::EndpointSpec) -> Result<EndpointSpec, Error> {
    let mode = match endpoint.mode.as_str() {
        "" | "vip" => EndpointMode::Vip,
        "dnsrr" => EndpointMode::Dnsrr,
        other => return Err(Error::bad(format!("unrecognized endpoint mode {other}"))),
    };
    Ok(EndpointSpec { mode, ports: endpoint.ports.iter().map(port).collect::<Result<_, _>>()? })
}

fn port(port: &types::PortConfig) -> Result<Port, Error> {
    let number = |what: &str, number: u32| {
        u16::try_from(number).map_err(|_| Error::invalid(format!("EndpointSpec: {what} {number} is not a valid port")))
    };
    let protocol = match port.protocol.as_str() {
        "" | "tcp" => Protocol::Tcp,
        "udp" => Protocol::Udp,
        "sctp" => Protocol::Sctp,
        other => return Err(Error::invalid(format!("EndpointSpec: protocol \"{other}\" is not tcp, udp or sctp"))),
    };
    let publish_mode = match port.publish_mode.as_str() {
        "" | "ingress" => PublishMode::Ingress,
        "host" => PublishMode::Host,
        other => return Err(Error::invalid(format!("EndpointSpec: publish mode \"{other}\" is not ingress or host"))),
    };
    Ok(Port {
        name: port.name.clone(),
        protocol,
        target_port: number("target port", port.target_port)?,
        published_port: number("published port", port.published_port)?,
        publish_mode,
        host_ip: None,
    })
}

fn resources(resources: &types::ResourceRequirements) -> Result<ResourceRequirements, Error> {
    let limits = resources.limits.clone().unwrap_or_default();
    let reservations = resources.reservations.clone().unwrap_or_default();
    let number = |name: &str| resources.rest.get(name).and_then(serde_json::Value::as_i64);
    Ok(ResourceRequirements {
        limits: Limits { nano_cpus: limits.nano_cpus, memory_bytes: limits.memory_bytes, pids: limits.pids.max(0) },
        reservations: Resources {
            nano_cpus: reservations.nano_cpus,
            memory_bytes: reservations.memory_bytes,
            generic: reservations.generic_resources.iter().map(generic).collect::<Result<_, _>>()?,
        },
        swap_bytes: number("SwapBytes"),
        swappiness: number("MemorySwappiness"),
    })
}

fn generic(resource: &types::GenericResource) -> Result<GenericResource, Error> {
    match (&resource.discrete, &resource.named) {
        (Some(discrete), None) => Ok(GenericResource::Discrete { kind: discrete.kind.clone(), value: discrete.value }),
        (None, Some(named)) => Ok(GenericResource::Named { kind: named.kind.clone(), value: named.value.clone() }),
        (None, None) | (Some(_), Some(_)) => {
            Err(Error::invalid("Reservations: a generic resource must be either named or discrete"))
        }
    }
}

fn restart(policy: &types::RestartPolicy) -> Result<RestartPolicy, Error> {
    let condition = match policy.condition.as_str() {
        "" | "any" => RestartCondition::Any,
        "none" => RestartCondition::None,
        "on-failure" => RestartCondition::OnFailure,
        other => return Err(Error::bad(format!("invalid RestartCondition: \"{other}\""))),
    };
    let defaults = RestartPolicy::default();
    let or = |what, nanos: Option<i64>, default| nanos.map_or(Ok(default), |nanos| duration(what, nanos));
    Ok(RestartPolicy {
        condition,
        delay: or("TaskSpec: restart-delay", policy.delay, defaults.delay)?,
        max_attempts: policy.max_attempts.unwrap_or(defaults.max_attempts),
        window: or("TaskSpec: restart-window", policy.window, defaults.window)?,
    })
}

fn placement(placement: &types::Placement) -> Placement {
    let spread = |preference: &types::PlacementPreference| {
        preference.spread.as_ref().map(|spread| Preference::Spread(spread.descriptor.clone()))
    };
    let platform =
        |platform: &types::Platform| Platform { architecture: platform.architecture.clone(), os: platform.os.clone() };
    Placement {
        constraints: placement.constraints.clone(),
        preferences: placement.preferences.iter().filter_map(spread).collect(),
        max_replicas: placement.max_replicas,
        platforms: placement.platforms.iter().map(platform).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mesh_model::id::ServiceId;
    use mesh_model::service::Service;

    #[test]
    fn thousands_of_ports_in_any_order_take_little_room_and_are_all_shown() {
        let port = |number: u32| types::PortConfig {
            protocol: "udp".to_owned(),
            target_port: number,
            published_port: number,
            ..types::PortConfig::default()
        };
        let mut sent = types::ServiceSpec::default();
        sent.task_template.container_spec = Some(types::ContainerSpec::default());
        sent.endpoint_spec = Some(types::EndpointSpec {
            ports: (10_000..=20_000).map(port).collect(),
            ..types::EndpointSpec::default()
        });
        let sent = sent.with_defaults();
        let mut shuffled = sent.clone();
        let ports = &mut shuffled.endpoint_spec.as_mut().unwrap().ports;
        ports.sort_by_key(|port| port.published_port * 7919 % 10_007);
        let service = Service::new(ServiceId::from_u128(1), service_spec(&shuffled).unwrap());
        let bytes = serde_json::to_string(&service).unwrap().len();
        assert!(bytes < 10_000, "{bytes}");
        assert!(super::super::service(&service).spec.endpoint_spec == sent.endpoint_spec);
    }
}

#[test]
fn clients_and_managers_agree_on_what_is_periodic() {
    use serde_json::json;
    let minute = 60_000_000_000_i64;
    for (restart, mode, ports, expected) in [
        (json!({"Delay": minute}), "Replicated", json!([]), true),
        (json!({"Delay": minute, "Condition": "any"}), "Global", json!([]), true),
        (json!({"Delay": minute - 1}), "Replicated", json!([]), false),
        (json!({"Delay": minute, "Condition": "on-failure"}), "Replicated", json!([]), false),
        (json!({"Delay": minute}), "ReplicatedJob", json!([]), false),
        (json!({"Delay": minute}), "Replicated", json!([{"TargetPort": 80}]), false),
    ] {
        let template = json!({"RestartPolicy": restart, "ContainerSpec": {"Image": "backup"}});
        let spec = json!({"TaskTemplate": template, "Mode": {mode: {}}, "EndpointSpec": {"Ports": ports}});
        let spec: types::ServiceSpec = serde_json::from_value(spec).unwrap();
        assert_eq!([spec.is_periodic(), service_spec(&spec).unwrap().is_periodic()], [expected; 2], "{spec:?}");
    }
}
