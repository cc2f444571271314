//! A packet's verdict, and what the daemon learns of it.

pub(crate) mod events;
pub(crate) mod incident;
pub(crate) mod sightings;
pub(crate) mod verdict;
