//! The network events that accompany the start and the exit of a container.

use crate::api::containers::endpoints;
use crate::api::{Shared, types};
use crate::model::local_network::LocalNetworks;
use crate::runtime::{ContainerAction, RuntimeEvent};

/// Records `connect` or `disconnect` for each network of a container that starts or exits.
pub(super) fn record(api: &Shared, event: &RuntimeEvent) {
    let (one, action) = match event {
        RuntimeEvent::Container(one, ContainerAction::Started) => (one, "connect"),
        RuntimeEvent::Container(one, ContainerAction::Died(_)) => (one, "disconnect"),
        RuntimeEvent::Container(..) | RuntimeEvent::Image(..) => return,
    };
    let Some(task) = one.task.and_then(|task| api.cluster.local_task(task)) else { return };
    for (name, endpoint) in endpoints::networks(api, &LocalNetworks::default(), &task) {
        let driver = match name.as_str() {
            local @ ("bridge" | "host") => local,
            "none" => "null",
            _ => "overlay",
        };
        let attributes = [("container", one.id.0.as_str()), ("name", name.as_str()), ("type", driver)];
        let attributes = attributes.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        let event = super::describe::local(
            "network",
            action,
            endpoint.network_id,
            String::new(),
            attributes,
            api.cluster.now(),
        );
        api.events.add(types::Event { status: String::new(), id: String::new(), ..event });
    }
}
