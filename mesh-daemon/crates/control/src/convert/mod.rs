//! Conversion between Docker's API types and the model. Incoming specs are validated; outgoing objects have Docker's format.
//!
//! Each model spec keeps the client's original JSON in its `docker` field. Responses are built from it, so fields that the
//! model does not know survive a round trip.

mod cluster;
mod container;
pub mod name_generator;
mod network;
mod node;
mod payload;
mod service;
mod spec;
mod standalone;
mod task;

use std::time::Duration;

use jiff::Timestamp;
use mesh_model::meta::Version;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::types;
use crate::Error;

pub use self::cluster::{Tokens, cluster, cluster_spec};
pub use self::network::{network, network_spec};
pub use self::node::{availability, availability_name, node, node_spec, node_state, reachability, role_name};
pub use self::payload::{config, payload_spec, secret};
pub use self::service::{service, update_state};
pub(crate) use self::spec::service_spec;
pub use self::standalone::{container_attachment, container_options, container_update, ignored_options, standalone};
pub use self::task::task;

/// Converts nanoseconds to a duration. `what` names the field in the error for a negative value.
fn duration(what: &str, nanos: i64) -> Result<Duration, Error> {
    u64::try_from(nanos).map(Duration::from_nanos).map_err(|_| Error::invalid(format!("{what} cannot be negative")))
}

/// Docker encodes durations as nanoseconds.
fn nanos(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX)
}

/// Formats a time as Docker does: RFC 3339 with up to nine fractional digits.
pub fn time(at: Timestamp) -> String {
    at.to_string()
}

fn version(version: Version) -> types::Version {
    types::Version { index: version.0, ..types::Version::default() }
}

/// Encodes the client's original spec for the `docker` field.
fn encode_original(spec: &impl Serialize) -> Result<Option<Value>, Error> {
    serde_json::to_value(spec).map(Some).map_err(|error| Error::Encoding(format!("failed to encode the spec: {error}")))
}

/// Decodes the client's original spec. Returns None if this version cannot parse it.
pub fn decode_original<T: DeserializeOwned>(docker: Option<&Value>) -> Option<T> {
    T::deserialize(docker?).ok()
}
