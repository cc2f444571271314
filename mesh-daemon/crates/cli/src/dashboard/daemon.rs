//! The dashboard's way to the daemon, and the words for its failures.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Error, Result};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::time::error::Elapsed;

use crate::client::{ApiError, Client, is_refusal};

/// `doctor` takes up to 16 s if a node hangs, and the sizes of volumes take 15 s.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) struct Daemon(Mutex<Arc<Client>>);

impl Daemon {
    pub(super) fn new(client: Client) -> Self {
        Self(Mutex::new(client.with_timeout(ANSWER_TIMEOUT).into()))
    }

    pub(super) fn client(&self) -> Arc<Client> {
        Arc::clone(&self.0.lock())
    }

    /// Gives up the SSH session after a request without an answer, because a stalled one may never end by itself.
    pub(super) fn reconnect_after(&self, error: &Error) {
        // If the context or a certificate can no longer be read, the former client goes on.
        if error.is::<Elapsed>()
            && let Ok(client) = Client::new(&self.client().selected)
        {
            *self.0.lock() = client.with_timeout(ANSWER_TIMEOUT).into();
        }
    }

    /// A sentence for a daemon that keeps the dashboard waiting.
    pub(super) fn silence(&self) -> String {
        let host = &self.client().selected;
        let link = if host.starts_with("unix://") { "" } else { ", or the connection to it has stalled" };
        format!("meshd at {host} does not answer{link}.")
    }

    /// A sentence for a failed request. It holds no text of a library.
    pub(super) fn explain(&self, error: &Error) -> String {
        let host = &self.client().selected;
        match error.downcast_ref::<ApiError>() {
            Some(refusal) => format!("meshd at {host} says: {}.", refusal.message.trim_end_matches('.')),
            None if error.is::<Elapsed>() => self.silence(),
            None if error.is::<serde_json::Error>() => format!("The answer of meshd at {host} cannot be read."),
            None => format!("meshd at {host} cannot be reached."),
        }
    }
}

/// Reads what dockerd, an older meshd and the read-only API may refuse. Their answer counts as empty.
pub(super) fn get_if_served<T: DeserializeOwned + Default>(client: &Client, path: &str) -> Result<T> {
    client.get(path).or_else(|error| if is_refusal(&error) { Ok(T::default()) } else { Err(error) })
}
