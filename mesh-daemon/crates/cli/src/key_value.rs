//! Parsers for `KEY=VALUE` options.

use anyhow::{Context as _, Result, bail};

use crate::types::Labels;

/// Parses labels. A bare key has an empty value.
pub(super) fn labels(given: &[String]) -> Labels {
    let pair = |text: &String| {
        let (key, value) = text.split_once('=').unwrap_or((text, ""));
        (key.to_owned(), value.to_owned())
    };
    given.iter().map(pair).collect()
}

/// Adds and removes labels.
pub(super) fn change(labels: &mut Labels, add: &[String], remove: &[String]) -> Result<()> {
    for key in remove {
        labels.remove(key).with_context(|| format!("key {key} doesn't exist in node's labels"))?;
    }
    labels.extend(self::labels(add));
    Ok(())
}

/// Parses `key=value,key=value`. A bare key means `key=true`.
pub(super) fn fields(text: &str) -> Vec<(String, String)> {
    let part = |part: &str| {
        let (key, value) = part.split_once('=').unwrap_or((part, "true"));
        (key.trim().to_lowercase(), value.trim().to_owned())
    };
    text.split(',').map(part).collect()
}

/// Parses the value of a boolean field, in the spellings that the docker CLI takes.
pub(super) fn boolean(key: &str, value: &str) -> Result<bool> {
    match value.to_lowercase().as_str() {
        "1" | "t" | "true" => Ok(true),
        "0" | "f" | "false" => Ok(false),
        _ => bail!("invalid value for {key}: \"{value}\": expected true, 1, false or 0"),
    }
}
