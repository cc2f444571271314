//! A sequential API client over a unix socket, with polling for conditions.

use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::Value;

/// A request that takes longer has failed: managers give up a write after 20 s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Between two looks for something.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// What is waited for comes within this time, or the benchmark fails.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// One request; its status and its body.
pub(super) fn call(socket: &Path, method: &str, path: &str, body: Option<&Value>) -> Result<(u16, String)> {
    let mut stream = UnixStream::connect(socket).with_context(|| format!("connecting to {}", socket.display()))?;
    stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    let body = body.map(Value::to_string).unwrap_or_default();
    // HTTP/1.0 knows no chunks.
    let head = format!("{method} /v1.41{path} HTTP/1.0\r\nHost: d\r\nContent-Type: application/json\r\n");
    stream.write_all(format!("{head}Content-Length: {}\r\n\r\n{body}", body.len()).as_bytes())?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).with_context(|| format!("{method} {path}"))?;
    let (head, body) = answer.split_once("\r\n\r\n").with_context(|| format!("{method} {path}: no answer"))?;
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
    Ok((status.with_context(|| format!("{method} {path}: {head}"))?, body.to_owned()))
}

/// One request that must be done; what it says.
pub(crate) fn ask(socket: &Path, method: &str, path: &str, body: Option<&Value>) -> Result<Value> {
    let (status, said) = call(socket, method, path, body)?;
    ensure!((200..300).contains(&status), "{method} {path}: {status} {said}");
    if said.is_empty() { Ok(Value::Null) } else { Ok(serde_json::from_str(&said)?) }
}

/// A list.
pub(super) fn list(socket: &Path, path: &str) -> Result<Vec<Value>> {
    match ask(socket, "GET", path, None)? {
        Value::Array(all) => Ok(all),
        other => bail!("{path} is no list: {other}"),
    }
}

/// Writes something: a config of this name.
pub(super) fn write(socket: &Path, name: &str) -> Result<()> {
    ask(socket, "POST", "/configs/create", Some(&serde_json::json!({ "Name": name, "Data": "eA==" }))).map(drop)
}

/// Looks again and again; how long after `since` it was so.
pub(super) fn until(since: Instant, what: &str, mut so: impl FnMut() -> Result<bool>) -> Result<Duration> {
    let mut last = None;
    while since.elapsed() < WAIT_TIMEOUT {
        match so() {
            Ok(true) => return Ok(since.elapsed()),
            Ok(false) => {}
            Err(error) => last = Some(error),
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    bail!("not within {WAIT_TIMEOUT:?}: {what}; last error: {last:?}")
}
