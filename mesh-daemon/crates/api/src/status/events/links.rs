//! The network events that accompany the start and the exit of a container.

use mesh_model::local_network::LocalNetworks;
use mesh_runtime::{ContainerAction, RuntimeEvent};

use crate::ApiContext;
use crate::local::containers::endpoints;

/// Records `connect` or `disconnect` for each network of a container that starts or exits.
pub(super) fn record(api: &ApiContext, event: &RuntimeEvent) {
    let (container, action) = match event {
        RuntimeEvent::Container(container, ContainerAction::Started) => (container, "connect"),
        RuntimeEvent::Container(container, ContainerAction::Died(_)) => (container, "disconnect"),
        RuntimeEvent::Container(..) | RuntimeEvent::Image(..) => return,
    };
    let Some(task) = container.task.and_then(|task| api.agent.local_task(task)) else { return };
    for (name, endpoint) in endpoints::networks(api, &LocalNetworks::default(), &task) {
        api.events.add(crate::convert::event::attachment(
            container,
            action,
            endpoint.network_id,
            &name,
            api.node.now(),
        ));
    }
}
