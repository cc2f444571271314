//! Checks the [extensions](mesh_model::extension) of a spec against its networks and the swarm.

use mesh_model::extension::{self, Namespace, label};
use mesh_model::network::HOST_ID;
use mesh_model::service::ServiceSpec;

use crate::Error;

pub(super) fn check(spec: &ServiceSpec) -> Result<(), Error> {
    let container = &spec.task.container;
    let networks = spec.networks();
    if !container.labels.keys().any(|name| name.starts_with(extension::PREFIX)) {
        return Ok(());
    }
    let own = &container.extensions;
    let mode = label("network_mode");
    let has_ports = !spec.endpoint.ports.is_empty() || !own.loopback_ports.is_empty();
    let is_on_host = networks.iter().any(|network| network.network_id == HOST_ID);
    let fault = match () {
        () if own.has_no_network && (has_ports || !networks.is_empty()) => {
            format!("{mode}=none excludes networks and ports")
        }
        () if own.shares(Namespace::Network) && !is_on_host => format!("{mode}=host needs the network host"),
        () if is_on_host && !own.loopback_ports.is_empty() => {
            format!("{} has no effect in the network host", label("ports"))
        }
        () => return Ok(()),
    };
    Err(Error::invalid(format!("container label {fault}")))
}
