//! Conversion between Docker's API types and this node's containers and events. `mesh_control::convert` converts the objects of the
//! swarm, and handlers get both from here.

pub(super) mod details;
pub(crate) mod event;

pub(super) use mesh_control::convert::*;
