//! A request's way from a listener through the access rules to its handler.
//!
//! 1. The listener's access rule is applied, and the version prefix is stripped.
//! 2. A manager proxies requests for containers on other nodes.
//! 3. With `--runtime docker`, requests for containers and images are proxied to the engine.
//! 4. Otherwise a read takes a view of the store after a read barrier, and a write is one transaction.
//! 5. Handlers answer as in version 1.47, and `api::server::shape` makes the later versions of that.

pub(crate) mod access;
pub(crate) mod engine_routes;
pub(crate) mod listener;
pub(crate) mod router;
pub(crate) mod shape;
pub(crate) mod tls;
