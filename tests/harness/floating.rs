//! Finds and moves the holders of floating addresses.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use anyhow::Result;
use serde_json::Value;

use crate::nodes::{Node, Nodes};

/// A free address on the wire.
pub const FLOATING: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 200));
/// The same for IPv6.
pub const FLOATING6: IpAddr = IpAddr::V6(Ipv6Addr::new(0xfd00, 2, 0, 0, 0, 0, 0, 0x200));

impl Nodes {
    /// The nodes that have an address on an interface.
    pub fn having(&self, address: IpAddr) -> Result<Vec<usize>> {
        let has = |(at, node): (usize, &Node)| {
            let listed = node.host.ns.run(["ip", "-o", "address", "show", "to", &address.to_string()]);
            listed.map(|listed| (!listed.stdout.is_empty()).then_some(at)).transpose()
        };
        self.nodes.iter().enumerate().filter_map(has).collect()
    }

    /// Waits until one node has a floating address, and returns it.
    pub fn holder(&self, address: IpAddr) -> Result<usize> {
        let mut holders = Vec::new();
        self.until(&format!("one node holds {address}"), |nodes| {
            holders = nodes.having(address)?;
            Ok(holders.len() == 1)
        })?;
        Ok(holders[0])
    }

    /// Moves a floating address to a node, by a constraint that it then removes.
    pub fn move_address(&self, address: IpAddr, to: usize) -> Result<()> {
        let (listed, constraint) = (address.to_string(), format!("node.hostname=={}", self.nodes[to].host.name));
        // After an outage, gossip and the node's tasks are back before its session is.
        let node = format!("/nodes/{}", self.nodes[to].host.name);
        self.until("the node is ready", |nodes| Ok(nodes.ask(0, &node)?["Status"]["State"] == "ready"))?;
        self.nodes[0].meshctl(&["address", "add", &listed, "--constraint", &constraint])?;
        self.until("it has moved", |nodes| Ok(nodes.having(address)? == [to]))?;
        self.nodes[0].meshctl(&["address", "add", &listed])?;
        self.until_standby(to)
    }

    /// Waits until node `at` knows of one holder for each floating address, and of all other nodes as ready to take it.
    pub fn until_standby(&self, at: usize) -> Result<()> {
        let count = |address: &Value, list: &str| address[list].as_array().map_or(0, Vec::len);
        let is_ready =
            |address: &Value| (count(address, "Holders"), count(address, "Standby")) == (1, self.nodes.len() - 1);
        let are_ready =
            |nodes: &Self| Ok(nodes.ask(at, "/mesh/addresses")?.as_array().into_iter().flatten().all(is_ready));
        self.until("the other nodes are on standby", are_ready).map(drop)
    }
}
