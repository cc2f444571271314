//! Observability: packet events, dry runs, attached programs and statistics. Never affects forwarding.

mod context;
mod decision;
pub mod dissect;
pub mod event_reader;
pub mod explain;
pub mod filter;
pub mod programs;
pub mod sandbox;
pub use crate::traffic_stats as stats;

#[cfg(test)]
mod tests;
