//! Converts nodes.

use mesh_model::meta::Annotations;
use mesh_model::node::{
    Availability, ManagerStatus, Node, NodeDescription, NodeSpec, NodeState, Reachability, Role, TlsDescription,
};

use super::{decode_original, encode_original, time, version};
use crate::{Error, types};

/// Converts a node spec to the model.
pub fn node_spec(spec: &types::NodeSpec) -> Result<NodeSpec, Error> {
    let role = match spec.role.as_str() {
        "worker" => Role::Worker,
        "manager" => Role::Manager,
        other => return Err(Error::bad(format!("invalid Role: \"{other}\""))),
    };
    Ok(NodeSpec {
        annotations: Annotations { name: spec.name.clone(), labels: spec.labels.clone() },
        role,
        availability: availability(&spec.availability)?,
        docker: encode_original(spec)?,
    })
}

/// Parses a node availability.
pub fn availability(word: &str) -> Result<Availability, Error> {
    match word {
        "active" => Ok(Availability::Active),
        "pause" => Ok(Availability::Pause),
        "drain" => Ok(Availability::Drain),
        other => Err(Error::bad(format!("invalid Availability: \"{other}\""))),
    }
}

/// Docker's name of a node state.
pub fn node_state(state: NodeState) -> &'static str {
    match state {
        NodeState::Unknown => "unknown",
        NodeState::Down => "down",
        NodeState::Ready => "ready",
        NodeState::Disconnected => "disconnected",
    }
}

/// Converts a node to its API type.
pub fn node(node: &Node) -> types::Node {
    types::Node {
        id: node.id.to_string(),
        version: version(node.meta.version),
        created_at: time(node.meta.created_at),
        updated_at: time(node.meta.updated_at),
        spec: spec(&node.spec),
        description: node.description.as_ref().map(description).unwrap_or_default(),
        status: types::NodeStatus {
            state: node_state(node.status.state).to_owned(),
            message: message(node),
            addr: node.status.addr.clone(),
            ..types::NodeStatus::default()
        },
        manager_status: node.manager.as_ref().map(manager_status),
        ..types::Node::default()
    }
}

/// The node's status message or, if that is empty, the reason why it cannot act as a manager.
fn message(node: &Node) -> String {
    let manager = node.manager.as_ref().map(|manager| &manager.message);
    manager.filter(|_| node.status.message.is_empty()).unwrap_or(&node.status.message).clone()
}

/// Unlike a service spec, a node spec also changes without a client (a promotion, a label). So only unknown fields come from
/// the stored original.
fn spec(spec: &NodeSpec) -> types::NodeSpec {
    types::NodeSpec {
        name: spec.annotations.name.clone(),
        labels: spec.annotations.labels.clone(),
        role: role_name(spec.role).to_owned(),
        availability: availability_name(spec.availability).to_owned(),
        rest: decode_original::<types::NodeSpec>(spec.docker.as_ref()).unwrap_or_default().rest,
    }
}

fn description(description: &NodeDescription) -> types::NodeDescription {
    let plugin = |plugin: &mesh_model::node::Plugin| types::EnginePlugin {
        kind: plugin.kind.clone(),
        name: plugin.name.clone(),
        ..types::EnginePlugin::default()
    };
    types::NodeDescription {
        hostname: description.hostname.clone(),
        platform: types::Platform {
            architecture: description.platform.architecture.clone(),
            os: description.platform.os.clone(),
            ..types::Platform::default()
        },
        resources: types::Resources {
            nano_cpus: description.resources.nano_cpus,
            memory_bytes: description.resources.memory_bytes,
            generic_resources: description.resources.generic.iter().map(super::task::generic).collect(),
            ..types::Resources::default()
        },
        engine: types::EngineDescription {
            engine_version: description.engine.version.clone(),
            labels: description.engine.labels.clone(),
            plugins: description.engine.plugins.iter().map(plugin).collect(),
            ..types::EngineDescription::default()
        },
        tls_info: tls_info(&description.tls),
        ..types::NodeDescription::default()
    }
}

pub(super) fn tls_info(tls: &TlsDescription) -> types::TlsInfo {
    types::TlsInfo {
        trust_root: tls.trust_root.clone(),
        cert_issuer_subject: tls.cert_issuer_subject.clone(),
        cert_issuer_public_key: tls.cert_issuer_public_key.clone(),
        ..types::TlsInfo::default()
    }
}

/// Docker's name of a manager's reachability.
pub fn reachability(reachability: Reachability) -> &'static str {
    match reachability {
        Reachability::Unknown => "unknown",
        Reachability::Unreachable => "unreachable",
        Reachability::Reachable => "reachable",
    }
}

fn manager_status(status: &ManagerStatus) -> types::ManagerStatus {
    types::ManagerStatus {
        leader: status.leader,
        reachability: reachability(status.reachability).to_owned(),
        addr: status.addr.to_string(),
        ..types::ManagerStatus::default()
    }
}

/// Docker's name of a node role.
pub fn role_name(role: Role) -> &'static str {
    match role {
        Role::Worker => "worker",
        Role::Manager => "manager",
    }
}

/// Docker's name of a node availability.
pub fn availability_name(availability: Availability) -> &'static str {
    match availability {
        Availability::Active => "active",
        Availability::Pause => "pause",
        Availability::Drain => "drain",
    }
}
