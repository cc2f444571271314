//! Joining, authorisation of RPCs and certificate lifetimes, on real sockets.

#![expect(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by panicking")]

mod calls;
mod fixtures;
mod join;
mod lifetime;
mod port;
mod rotation;
