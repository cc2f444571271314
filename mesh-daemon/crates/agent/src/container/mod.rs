//! Converts an assigned task into a container for the runtime, expanding templates.

pub(crate) mod host_names;
pub(crate) mod pushed_image;
pub(crate) mod throttle;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

use mesh_base::cidr::Cidr;
use mesh_images::Credentials;
use mesh_model::assignment::AssignedTask;
use mesh_model::container::ContainerSpec;
use mesh_model::expansion::{expand_payload, expand_spec};
use mesh_model::meta::Labels;
use mesh_model::payload::PayloadId;
use mesh_model::resources::GenericResource;
use mesh_model::standalone::Bridge;
use mesh_model::template::TemplateContext;
use mesh_runtime::{Container, FileContent, HostNames, PullPolicy};

use crate::assignments::payloads::{Content, Contents};

/// Address of the embedded DNS resolver in a task's namespace, as in Docker.
pub(super) const RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);

/// Why a task cannot be converted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum SpecError {
    #[error("secret {0} not found on this node")]
    Secret(String),
    #[error("config {0} not found on this node")]
    Config(String),
    #[error("template: {0}")]
    Template(String),
}

/// `own` holds the task's addresses in the bridge network, if any.
pub(super) fn container(
    assigned: &AssignedTask,
    contents: &Contents,
    facts: &TemplateContext,
    own: &[Cidr],
    netns: Option<PathBuf>,
    host_names: HostNames,
) -> Result<Container, SpecError> {
    let task = &assigned.task;
    let mut spec = task.spec.container.clone();
    // Templates are not expanded for `docker run`.
    if task.acts_as().is_some() {
        expand_spec(&mut spec, facts).map_err(SpecError::Template)?;
    }
    spec.env.extend(generic_resource_env(&task.generic_resources));
    let payload = |content: &Content| match content.is_template {
        true => expand_payload(&content.data, &spec, facts, |id| contents.get(&id).map(|other| &other.data)),
        false => Ok(content.data.clone()),
    };
    let secrets = spec
        .secrets
        .iter()
        .map(|reference| {
            let content = contents.get(&PayloadId::Secret(reference.secret_id));
            let content = content.ok_or_else(|| SpecError::Secret(reference.secret_name.clone()))?;
            let data = payload(content).map_err(SpecError::Template)?;
            Ok(FileContent { target: reference.file.clone(), data })
        })
        .collect::<Result<_, _>>()?;
    let configs = spec
        .configs
        .iter()
        .filter_map(|reference| Some((reference, reference.file.clone()?)))
        .map(|(reference, target)| {
            let content = contents.get(&PayloadId::Config(reference.config_id));
            let content = content.ok_or_else(|| SpecError::Config(reference.config_name.clone()))?;
            let data = payload(content).map_err(SpecError::Template)?;
            Ok(FileContent { target, data })
        })
        .collect::<Result<_, _>>()?;
    // A program that connects to its own name must reach a server that listens on 0.0.0.0.
    let own = own.iter().filter(|cidr| cidr.address.is_ipv4());
    let addresses: Vec<IpAddr> =
        task.own_networks().iter().flat_map(|network| &network.addresses).chain(own).map(|cidr| cidr.address).collect();
    // A task with a network uses the embedded resolver, which forwards to the servers of the spec.
    let nameservers = if addresses.is_empty() && task.options.bridge == Bridge::Fallback {
        custom_nameservers(&spec)
    } else {
        vec![RESOLVER.into()]
    };
    Ok(Container {
        task: task.id,
        name: task.name(),
        labels: labels(assigned),
        resources: task.spec.resources.clone(),
        log: task.spec.log_driver.clone(),
        spec,
        secrets,
        configs,
        netns,
        addresses,
        nameservers,
        host_names,
        credentials: credentials(assigned),
        predecessor: task.predecessor.map(|predecessor| predecessor.task),
        pull: if task.service_id.is_some() { PullPolicy::Newer } else { PullPolicy::Missing },
    })
}

/// Docker's `DOCKER_RESOURCE_*` variables: the count or the names of each kind of generic resource.
fn generic_resource_env(resources: &[GenericResource]) -> Vec<String> {
    let mut kinds: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for resource in resources {
        let (kind, value) = match resource {
            GenericResource::Discrete { kind, value } => (kind, value.to_string()),
            GenericResource::Named { kind, value } => (kind, value.clone()),
        };
        kinds.entry(kind).or_default().push(value);
    }
    let variable =
        |(kind, values): (&str, Vec<String>)| format!("DOCKER_RESOURCE_{}={}", kind.to_uppercase(), values.join(","));
    kinds.into_iter().map(variable).collect()
}

/// The upstream DNS servers set in the spec.
pub(super) fn custom_nameservers(spec: &ContainerSpec) -> Vec<IpAddr> {
    spec.dns.nameservers.iter().filter_map(|server| server.parse().ok()).collect()
}

/// Registry credentials for the task's image. They were validated when they were stored.
fn credentials(assigned: &AssignedTask) -> Credentials {
    let auth = assigned.task.spec.registry_auth.as_ref();
    auth.and_then(|auth| Credentials::of_docker(&auth.0).ok()).unwrap_or_default()
}

/// The user's labels, plus `com.docker.swarm.*` for the task of a service.
fn labels(assigned: &AssignedTask) -> Labels {
    let task = &assigned.task;
    let mut labels = task.spec.container.labels.clone();
    let Some(service) = task.service_id else { return labels };
    let mut put = |name: &str, value: String| drop(labels.insert(format!("com.docker.swarm.{name}"), value));
    put("task", String::new());
    put("task.id", task.id.to_string());
    put("task.name", task.name());
    if let Some(node) = task.node_id {
        put("node.id", node.to_string());
    }
    put("service.id", service.to_string());
    put("service.name", task.service_name.clone());
    labels
}
