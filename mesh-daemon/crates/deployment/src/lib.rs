//! The [`condition`] of a service, and the [`planner`] of deployments, which goes by it. Neither does I/O or reads a clock.
//!
//! The leader drives the planner. meshctl does that itself only for a swarm that stores no deployments.

pub mod condition;
pub mod difference;
pub mod planner;
pub mod spec;
