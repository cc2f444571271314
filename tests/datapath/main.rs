//! Packets run through the loaded programs, one table of rows for each thing they do: bytes, verdict,
//! drop reason and counters of every row.
#![expect(clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]

mod access;
mod acl;
mod avoidance;
mod balancing;
mod check;
mod container;
mod drain;
mod edge_cases;
mod encap;
mod encrypted;
mod events;
mod fixtures;
mod flow_cache;
mod flows;
mod fragments;
mod fuzz;
mod hosts;
mod icmp_errors;
mod ingress;
mod jumbo;
mod masquerade;
mod mss;
mod parity;
mod published;
mod regressions;
mod reject;
mod retarget;
mod routing;
mod sleep;
mod snat_histories;
mod snat_ports;
mod stats;
mod tunnel;
mod tunnel_tso;
mod verifier_complexity;
mod vip;
