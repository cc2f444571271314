//! A minimal Docker API client, with which the testbed inspects a swarm.

use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use serde_json::Value;

/// Turns a hung node into an error.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Reads an object or a list at a node's socket.
///
/// # Errors
/// The node does not answer, refuses, or answers with something else.
pub fn get(socket: &Path, path: &str) -> Result<Value> {
    let failed = || format!("GET {path} at {}", socket.display());
    let mut stream = UnixStream::connect(socket).with_context(failed)?;
    stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    // HTTP/1.0 (RFC 1945): the answer is not in chunks, and ends with the connection.
    write!(stream, "GET {path} HTTP/1.0\r\nHost: meshd\r\n\r\n").with_context(failed)?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).with_context(failed)?;
    let (head, body) = answer.split_once("\r\n\r\n").with_context(failed)?;
    if head.split(' ').nth(1) != Some("200") {
        bail!("{}: {}", failed(), body.trim());
    }
    serde_json::from_str(body).with_context(failed)
}

/// Encodes the `filters` query parameter.
#[must_use]
pub fn filters(wanted: &[(&str, &str)]) -> String {
    let mut filters = serde_json::Map::new();
    for (key, value) in wanted {
        filters.insert((*key).to_owned(), serde_json::json!([value]));
    }
    let bytes = Value::Object(filters).to_string().into_bytes();
    let escaped = bytes.iter().map(|byte| match byte {
        byte if byte.is_ascii_alphanumeric() || b"-._~".contains(byte) => char::from(*byte).to_string(),
        byte => format!("%{byte:02X}"),
    });
    format!("filters={}", escaped.collect::<String>())
}
