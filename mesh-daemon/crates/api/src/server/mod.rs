//! A request's way from a listener through the access rules to its handler.

pub(crate) mod access;
pub(crate) mod engine_routes;
pub(crate) mod listener;
pub(crate) mod router;
pub(crate) mod shape;
pub(crate) mod tls;
