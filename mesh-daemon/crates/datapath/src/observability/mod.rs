//! Observability: packet events, dry runs, attached programs and statistics. Never affects forwarding.

mod context;
mod decision;
pub mod dissect;
pub mod event_reader;
pub mod explain;
pub mod filter;
pub mod programs;
pub mod sandbox;
pub mod stats;

#[cfg(test)]
mod tests;
