//! How packets are seen: what the programs tell of single packets, what they would do with one, and
//! how full and how busy they are. Changes nothing that decides about packets.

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
