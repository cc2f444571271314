//! Tests on several nodes in one process.
//!
//! `agreement`: nodes, each on its own, come to the same decisions; no sockets, no time. A failing case is printed and
//! kept by proptest, and runs first the next time. `raft`: consensus under faults. `membership`: failure detection.
//! `trust`: managers and nodes on real sockets of the loopback, on a wall clock that the test moves. `released`: what
//! released versions have stored.

mod agreement;
mod membership;
#[cfg(test)]
mod raft;
#[cfg(test)]
mod released;
mod trust;
