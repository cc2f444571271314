//! A minimal Docker API client, with which the testbed inspects a swarm.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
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
    let (status, body) = request(socket, "GET", path, &Value::Null)?;
    let failed = || format!("GET {path} at {}", socket.display());
    if status != 200 {
        bail!("{}: {}", failed(), String::from_utf8_lossy(&body).trim());
    }
    serde_json::from_slice(&body).with_context(failed)
}

/// Sends a request, and returns the status and body of the answer.
///
/// # Errors
/// The node does not answer.
pub fn request(socket: &Path, method: &str, path: &str, body: &Value) -> Result<(u16, Vec<u8>)> {
    let (status, mut stream) = open(socket, method, path, body)?;
    let mut body = Vec::new();
    stream.read_to_end(&mut body).with_context(|| format!("{method} {path} at {}", socket.display()))?;
    Ok((status, body))
}

/// As [`request`], for an answer that is read while it comes.
///
/// # Errors
/// The node does not answer.
pub fn open(socket: &Path, method: &str, path: &str, body: &Value) -> Result<(u16, BufReader<UnixStream>)> {
    let failed = || format!("{method} {path} at {}", socket.display());
    let mut stream = UnixStream::connect(socket).with_context(failed)?;
    stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let headers = format!("Host: meshd\r\nContent-Type: application/json\r\nContent-Length: {}", body.len());
    // HTTP/1.0 (RFC 1945): the answer is not in chunks, and ends with the connection.
    stream.write_all(format!("{method} {path} HTTP/1.0\r\n{headers}\r\n\r\n{body}").as_bytes()).with_context(failed)?;
    let (mut stream, mut head) = (BufReader::new(stream), String::new());
    while !head.ends_with("\r\n\r\n") && stream.read_line(&mut head).with_context(failed)? > 0 {}
    Ok((head.split(' ').nth(1).and_then(|status| status.parse().ok()).with_context(failed)?, stream))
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
