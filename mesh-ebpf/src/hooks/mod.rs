//! Step 1 of the slow path: classifies a packet by where it comes from. The result is a decision, or a service for `lb`.

pub(crate) mod container;
pub(crate) mod esp;
pub(crate) mod host;
pub(crate) mod neighbour;
pub(crate) mod overlay;
pub(crate) mod pmtu;
pub(crate) mod resolver;
pub(crate) mod stack;
pub(crate) mod underlay;
