//! Resolves the names in a spec, and converts it.

use mesh_model::https::{PROXY_NAME, PROXY_NETWORK_ID, SITES_LABEL};
use mesh_model::network::{HOST, HOST_ID, Network};
use mesh_model::service::ServiceSpec;
use mesh_store::Tx;

use crate::{Error, convert, find, pushed_images, types};

/// Resolves network names to ids and converts the spec.
pub(super) fn resolve(tx: &mut Tx, spec: &types::ServiceSpec) -> Result<ServiceSpec, Error> {
    check_host(spec)?;
    let mut spec = spec.clone();
    let networks = spec.task_template.networks.iter_mut().chain(&mut spec.networks);
    for attachment in networks {
        if is_host(&attachment.target) {
            let host = Network::host();
            attachment.target = host.id.to_string();
            if tx.networks().get(host.id).is_none() {
                tx.create(host)?;
            }
            continue;
        }
        let network = find::<Network>(tx, &attachment.target)?;
        if network.spec.ingress {
            return Err(Error::invalid(format!(
                "Service cannot be explicitly attached to the ingress network \"{}\"",
                network.spec.annotations.name
            )));
        }
        if network.id == PROXY_NETWORK_ID {
            let why =
                format!("network {PROXY_NAME} cannot be joined: the label {SITES_LABEL} leads the proxy to a service");
            return Err(Error::invalid(why));
        }
        attachment.target = network.id.to_string();
    }
    let mut spec = convert::service_spec(&spec)?;
    let image = &spec.task.container.image;
    spec.task.has_pushed_image = image.contains('@') && pushed_images::find(tx, image).is_some();
    Ok(spec)
}

/// Tasks in the `host` network have only the node's interfaces.
pub(super) fn check_host(spec: &types::ServiceSpec) -> Result<(), Error> {
    if !spec.task_template.networks.iter().chain(&spec.networks).any(|attachment| is_host(&attachment.target)) {
        return Ok(());
    }
    let networks = spec.task_template.networks.len().max(spec.networks.len());
    let publishes = spec.endpoint_spec.iter().flat_map(|of| &of.ports).any(|port| port.publish_mode != "host");
    if networks > 1 {
        return Err(Error::invalid("a service in the host network cannot join other networks"));
    }
    if publishes {
        return Err(Error::invalid(
            "a service in the host network cannot publish ports: its tasks listen directly on their nodes' addresses",
        ));
    }
    Ok(())
}

/// The spec without its secrets and configs. In a dry run, those may have no ID yet.
pub(crate) fn without_payloads(mut spec: types::ServiceSpec) -> types::ServiceSpec {
    if let Some(container) = &mut spec.task_template.container_spec {
        container.secrets.clear();
        container.configs.clear();
    }
    spec
}

/// Whether `name` refers to the `host` network.
pub fn is_host(name: &str) -> bool {
    name == HOST || name == HOST_ID.to_string()
}
