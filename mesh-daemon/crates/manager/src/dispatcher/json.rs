//! The JSON inside the messages of a session.

use bytes::Bytes;
use mesh_cluster::rpc::{Code, RpcError};
use serde::Serialize;

/// Encoding plain data cannot fail; the receiver would reject the empty fallback.
pub(super) fn write(value: &impl Serialize) -> Bytes {
    serde_json::to_vec(value).unwrap_or_default().into()
}

pub(super) fn read<T: serde::de::DeserializeOwned>(body: &[u8], what: &str) -> Result<T, RpcError> {
    serde_json::from_slice(body).map_err(|error| RpcError::new(Code::InvalidArgument, format!("{what}: {error}")))
}
