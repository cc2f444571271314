//! Request bodies: read with size and time limits, and parsed with dockerd's error messages.

use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody as _};
use axum::http::StatusCode;
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use serde::de::DeserializeOwned;

use super::error::Error;

/// Maximum body size. A config of 1000 KiB is 1.4 MB in base64, and SwarmKit accepts 4 MiB.
const MAX_BYTES: usize = 4 << 20;

/// How long a client may take to send a body.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// Bodies up to this size are read before their handler runs.
const MAX_BUFFERED_BYTES: u64 = 64 << 10;

/// Reads a small body ahead. If a handler failed before reading it, the client could get a broken pipe instead of the error.
///
/// # Errors
/// The body times out or is truncated.
pub(crate) async fn buffer(body: &mut Body) -> Result<(), Error> {
    if body.size_hint().exact().is_some_and(|bytes| (1..=MAX_BUFFERED_BYTES).contains(&bytes)) {
        *body = read(std::mem::take(body)).await?.into();
    }
    Ok(())
}

/// Reads a body whole.
///
/// # Errors
/// The body is too large, times out, or is truncated.
pub(crate) async fn read(body: Body) -> Result<Bytes, Error> {
    read_up_to(body, MAX_BYTES).await
}

/// Reads a whole body of at most `max_bytes`.
///
/// # Errors
/// The body is too large, times out, or is truncated.
pub(crate) async fn read_up_to(body: Body, max_bytes: usize) -> Result<Bytes, Error> {
    let refused = |status, message: String| Error::Refused { status, message };
    let whole = tokio::time::timeout(READ_TIMEOUT, Limited::new(body, max_bytes).collect()).await;
    match whole {
        Err(_) => {
            Err(refused(StatusCode::REQUEST_TIMEOUT, format!("the request body took more than {READ_TIMEOUT:?}")))
        }
        Ok(Err(error)) if error.is::<LengthLimitError>() => {
            Err(refused(StatusCode::PAYLOAD_TOO_LARGE, format!("the request body is larger than {max_bytes} bytes")))
        }
        Ok(Err(error)) => Err(Error::bad(format!("failed to read the request body: {error}"))),
        Ok(Ok(whole)) => Ok(whole.to_bytes()),
    }
}

/// Parses a body.
///
/// # Errors
/// The body is empty, not JSON, or not of this type; the message gives the position.
pub(crate) fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, Error> {
    if body.iter().all(u8::is_ascii_whitespace) {
        return Err(Error::bad("got EOF while reading request body"));
    }
    serde_json::from_slice(body).map_err(|error| Error::bad(format!("invalid JSON: {error}")))
}
