//! This node's side of the requests of managers, and a manager's way to the other nodes.

pub(crate) mod flows;
pub(crate) mod inspection;
pub(crate) mod logs;
pub(crate) mod relay;
pub(crate) mod usage;
