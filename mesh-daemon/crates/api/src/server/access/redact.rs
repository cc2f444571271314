//! Removes from a reader's responses the fields in which users put credentials. Names and labels stay.
//!
//! It works on the JSON of a response, so it also covers those of a Docker Engine and of nodes with an older version.
//! Every field keeps its type, because clients decode strictly.

use axum::body::{Body, Bytes};
use futures_util::StreamExt as _;
use serde_json::Value;
use serde_json::value::RawValue;

/// Stands for a removed text.
const REDACTED: &str = "<redacted>";
/// In an error, these precede the output of a health check, or a command that runc or crun could not start.
const QUOTE_MARKERS: [&str; 3] = ["unhealthy container: ", "exec: ", "executable file "];
/// Maximum size of an event. A longer one ends the stream.
const MAX_EVENT_BYTES: usize = 4 << 20;

/// Redacts a JSON document.
pub(super) fn document(json: &[u8]) -> serde_json::Result<Vec<u8>> {
    let mut out = Vec::with_capacity(json.len());
    let one = |json: &[u8], out: &mut Vec<u8>| {
        let mut value = serde_json::from_slice(json)?;
        walk(&mut value);
        serde_json::to_writer(out, &value)
    };
    if json.trim_ascii_start().starts_with(b"[") {
        // One element at a time: a decoded list of all tasks takes ten times its size.
        out.push(b'[');
        for (index, element) in serde_json::from_slice::<Vec<&RawValue>>(json)?.into_iter().enumerate() {
            out.extend((index > 0).then_some(b','));
            one(element.get().as_bytes(), &mut out)?;
        }
        out.push(b']');
    } else {
        one(json, &mut out)?;
    }
    Ok(out)
}

fn walk(value: &mut Value) {
    match value {
        Value::Array(elements) => elements.iter_mut().for_each(walk),
        // Go ignores the case of field names, and a spec keeps unknown fields as the client spelt them.
        Value::Object(fields) => fields.iter_mut().for_each(|(name, value)| field(&name.to_ascii_lowercase(), value)),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

fn field(name: &str, value: &mut Value) {
    match (name, value) {
        // The `path` of an OCI runtime is no container's command.
        ("labels" | "runtimes", _) => {}
        // The keys are names of networks.
        ("networks", Value::Object(networks)) => networks.values_mut().for_each(walk),
        ("env", Value::Array(variables)) => variables.iter_mut().for_each(hide_value),
        // Empty is valid base64.
        ("data", Value::String(payload)) => payload.clear(),
        ("err" | "error" | "found" | "fix", Value::String(error)) => {
            if let Some(quote) = QUOTE_MARKERS.iter().filter_map(|marker| Some(error.find(marker)? + marker.len())).min() {
                error.replace_range(quote.., REDACTED);
            }
        }
        ("logconfig", Value::Object(log)) => log.get_mut("Config").into_iter().for_each(hide),
        ("args" | "cmd" | "command" | "entrypoint" | "test" | "onbuild" | "output" | "credentialspec", value)
        | ("options" | "driveropts", value @ Value::Object(_))
        // The first word of a command; a build step in the engine's build cache.
        | ("path" | "description", value @ Value::String(_)) => hide(value),
        (_, value) => walk(value),
    }
}

/// Replaces every text in a value.
fn hide(value: &mut Value) {
    match value {
        Value::String(text) if !text.is_empty() => REDACTED.clone_into(text),
        Value::Array(elements) => elements.iter_mut().for_each(hide),
        Value::Object(fields) => fields.values_mut().for_each(hide),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

/// Keeps the name of `NAME=VALUE`.
fn hide_value(variable: &mut Value) {
    if let Some((name, _)) = variable.as_str().and_then(|text| text.split_once('=')) {
        *variable = format!("{name}={REDACTED}").into();
    }
}

/// Redacts a stream of events, one per line.
pub(super) fn events(body: Body) -> Body {
    let mut pending = Vec::<u8>::new();
    Body::from_stream(body.into_data_stream().map(move |chunk| -> Result<Bytes, axum::BoxError> {
        pending.extend_from_slice(&chunk?);
        let whole = pending.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        let mut out = Vec::new();
        for event in serde_json::Deserializer::from_slice(pending.drain(..whole).as_slice()).into_iter::<Value>() {
            serde_json::to_writer(&mut out, &without_command(event?))?;
            out.push(b'\n');
        }
        if pending.len() > MAX_EVENT_BYTES {
            return Err(format!("an event is larger than {MAX_EVENT_BYTES} bytes").into());
        }
        Ok(out.into())
    }))
}

/// The action of an exec ends with its command line: `exec_start: sh -c ...`.
fn without_command(mut event: Value) -> Value {
    for name in ["Action", "status"] {
        if let Some(Value::String(action)) = event.get_mut(name)
            && let Some((verb, _)) = action.split_once(": ").filter(|_| action.starts_with("exec_"))
        {
            *action = format!("{verb}: {REDACTED}");
        }
    }
    event
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn free_form_text_is_removed_and_the_rest_stays() {
        let with = |secret: &str, data: &str| {
            json!([{"Labels": {"Env": "a=b", "Command": "stays"}, "Description": {"Hostname": "a"}}, {
                "Config": {"Env": [format!("KEY={secret}"), "UNSET"], "Cmd": [secret], "Entrypoint": null},
                "Path": secret,
                "Spec": {"Data": data, "aRGS": [secret], "Healthcheck": {"Test": [secret], "Retries": 3}},
                "Status": {"Err": format!("exit (1): unhealthy container: {secret}"), "Health": {"Log": [{"Output": secret}]}},
                "State": {"Error": format!("unable to start container process: exec: {secret}")},
                "LogConfig": {"Type": "splunk", "Config": {"splunk-token": secret}},
                "DriverConfig": {"Name": "local", "Options": {"o": secret}},
                "DNSConfig": {"Options": ["ndots:1"]},
                "GraphDriver": {"Data": {"UpperDir": "/a"}},
                "Networks": {"test": {"IPAddress": "10.0.0.2", "DriverOpts": {"key": secret}}},
            }])
        };
        let redacted = document(with("pass=word", "cGFzcw==").to_string().as_bytes()).unwrap();
        assert_eq!(serde_json::from_slice::<Value>(&redacted).unwrap(), with(REDACTED, ""));
        assert_eq!(document(b"[]").unwrap(), b"[]");
        assert!(document(b"Env: KEY=value").is_err());
    }

    #[tokio::test]
    async fn an_event_loses_its_command_wherever_chunks_end() {
        let with = |command: &str| {
            let exec = format!("exec_start: {command}");
            format!("{}\n{}\n", json!({"Action": exec, "status": exec}), json!({"Action": "health_status: healthy"}))
        };
        for size in [1, 7, 1000] {
            let chunks: Vec<_> = with("login: pass").as_bytes().chunks(size).map(Bytes::copy_from_slice).collect();
            let body = Body::from_stream(futures_util::stream::iter(chunks).map(Ok::<_, axum::Error>));
            assert_eq!(axum::body::to_bytes(events(body), usize::MAX).await.unwrap(), with(REDACTED));
        }
    }
}
