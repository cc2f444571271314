//! Says what is wrong with a swarm, and what to do: pure checks from a view of the store and the nodes' reports to findings.
//!
//! [`doctor`] checks everything, [`explain`] follows one connection, and [`cut_off`] tells whom a change would cut off. None of them
//! asks a node. Each names the nodes that it needs, and takes their answers as [`Evidence`]. What a node finds out about its own
//! machine is in `mesh_datapath::doctor`.

pub mod cut_off;
mod denial;
pub mod doctor;
mod earlier_calls;
pub mod explain;
mod flow_findings;
mod listeners;
mod party;
mod service_findings;
pub mod shutdown;
mod update_findings;
mod wrong_addresses;

use std::sync::Arc;

use mesh_api_types as types;
use mesh_model::inspection::Inspections;
use mesh_model::node::Node;
use mesh_model::task::Task;

pub use self::denial::Remedy;
pub use self::service_findings::Examined;

/// `doctor` and `explain` report the drops of so many seconds.
const RECENT_SECONDS: u64 = 60;
/// How far back the nodes know when they have counted something.
pub const MAX_SECONDS: u64 = 900;
/// The reason for which a flow names the nodes that have dropped it. Its port is then the published one.
pub const HOST_FIREWALL: &str = "HostFirewall";

/// The nodes whose answers a check needs.
#[derive(Default)]
pub struct Witnesses {
    /// The nodes that are to look into their tasks.
    pub inspected: Vec<Arc<Node>>,
    /// The tasks that matter there. None stands for all.
    pub only: Option<Vec<Arc<Task>>>,
    /// The nodes that are to tell their flows.
    pub senders: Vec<Arc<Node>>,
    /// How far back the flows go. None stands for all that the nodes remember.
    pub seconds: Option<u64>,
}

/// What the [`Witnesses`] have answered.
#[derive(Default)]
pub struct Evidence {
    /// The tasks of a node that has not answered are left out.
    pub inspections: Inspections,
    /// The sum of the flows, and the nodes that have not answered.
    pub flows: types::Flows,
}
