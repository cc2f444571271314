//! Reads a node's backends from its BPF maps.

use std::net::Ipv4Addr;

use anyhow::Result;
use aya::maps::{Array, HashMap, Map, MapData};
use harness::nodes::Node;
use mesh_common::addr::Addr;
use mesh_common::node;
use mesh_common::service::{Backend, Service, ServiceKey, Slot};
use mesh_daemon::datapath::Pins;

/// The maps by which a node chooses a task.
pub(super) struct Choices {
    services: HashMap<MapData, ServiceKey, Service>,
    slots: Array<MapData, Slot>,
    backends: Array<MapData, Backend>,
    nodes: Array<MapData, node::Node>,
}

impl Choices {
    /// Those of this node.
    pub(super) fn of(node: &Node) -> Result<Self> {
        let pins = Pins::new(node.pins.clone());
        let data = |name: &str| MapData::from_pin(pins.map(name));
        Ok(Self {
            services: HashMap::try_from(Map::HashMap(data("SERVICES")?))?,
            slots: Array::try_from(Map::Array(data("SLOTS")?))?,
            backends: Array::try_from(Map::Array(data("BACKENDS")?))?,
            nodes: Array::try_from(Map::Array(data("NODES")?))?,
        })
    }

    /// Whether any new connection may be sent to the node at this address.
    pub(super) fn lead_to(&self, address: Ipv4Addr) -> Result<bool> {
        let vtep = Addr::v4(address.octets());
        for service in self.services.iter() {
            let (_, service) = service?;
            for at in service.slots_at..service.slots_at + service.slots {
                let current = self.slots.get(&at, 0)?.current;
                if current == 0 {
                    continue;
                }
                let backend = self.backends.get(&current, 0)?;
                if self.nodes.get(&backend.node, 0)?.vtep == vtep {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }
}
