//! What the holder of floating addresses tells the rest of the node.

use mesh_base::cidr::Cidr;
use mesh_datapath::floating::Link;
use mesh_model::floating::HookState;
use mesh_model::id::NodeId;

/// What this node knows of the floating addresses.
#[derive(Clone, Default)]
pub(crate) struct FloatingStatus {
    /// The addresses that any node is eligible for.
    pub(crate) addresses: Vec<AddressStatus>,
    /// Whether the node has just become active, and a port in host mode has no task yet.
    pub(crate) is_starting: bool,
}

/// A floating address as this node sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AddressStatus {
    /// The address.
    pub address: Cidr,
    /// The nodes that answer for the address.
    pub holders: Vec<HolderStatus>,
    /// The other nodes that are ready to take the address.
    pub standby: Vec<NodeId>,
    /// Whether another eligible node is alive and cannot take the address yet, as just after its boot.
    pub has_unready_node: bool,
    /// Whether this node is handing the address over.
    pub is_leaving: bool,
    /// Ports in host mode that other candidates serve, and this node does not.
    pub closed_ports: std::collections::BTreeSet<u16>,
    /// Published ports that this node's firewall closes, and that of another candidate does not.
    pub firewalled_ports: std::collections::BTreeSet<u16>,
    /// This node's interface for the address, if the node is eligible and has one.
    pub link: Option<Link>,
    /// Why this node cannot hold the address although it is eligible.
    pub obstacle: Option<String>,
    /// Why this node's hook has failed lately.
    pub hook_failure: Option<String>,
}

/// A node that holds an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HolderStatus {
    /// The node.
    pub node: NodeId,
    /// The result of the node's hook.
    pub hook: HookState,
    /// Whether the node's daemon is stopped or hangs.
    pub is_absent: bool,
}
