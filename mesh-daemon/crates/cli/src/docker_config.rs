//! The docker CLI's own settings: logins and contexts.

use std::path::PathBuf;

use anyhow::{Context as _, Result};
use serde_json::Value;

/// `~/.docker`, or what replaces it.
pub(super) fn folder() -> Option<PathBuf> {
    let folder = std::env::var_os("DOCKER_CONFIG").map(PathBuf::from);
    folder.or_else(|| Some(PathBuf::from(std::env::var_os("HOME")?).join(".docker")))
}

/// Its `config.json`; null if there is none.
pub(super) fn read() -> Result<Value> {
    let Some(path) = folder().map(|folder| folder.join("config.json")) else { return Ok(Value::Null) };
    match std::fs::read(&path) {
        Ok(bytes) => serde_json::from_slice(&bytes).with_context(|| format!("read {}", path.display())),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Value::Null),
        Err(error) => Err(error).with_context(|| format!("read {}", path.display())),
    }
}

/// The context of `docker context use`.
pub(super) fn current_context() -> Option<String> {
    Some(read().ok()?["currentContext"].as_str()?.to_owned()).filter(|name| !name.is_empty())
}
