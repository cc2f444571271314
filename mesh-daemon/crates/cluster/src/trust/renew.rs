//! Renews a node's certificate at 50 to 80 % of its validity period, or immediately on a manager's request. Retries
//! until it succeeds.

use std::sync::Arc;
use std::time::Duration;

use mesh_model::clock::Clock;
use thiserror::Error;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::join::Joined;
use super::key_store::{KeyStore, KeyStoreError};
use crate::ca::{KeyFileError, Keys, renew_at, retry_after};
use crate::rpc::{IssuedCert, ManagerAddr, Peers, RpcError};

/// Timeout of a call to one manager.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The wall clock may jump, so it is polled at this interval.
const POLL_INTERVAL: Duration = Duration::from_secs(60);

/// Why a certificate was not renewed.
#[derive(Debug, Error)]
pub enum RenewError {
    /// No manager is known.
    #[error("cannot renew the certificate: no manager is known")]
    NoManager,
    /// All managers failed.
    #[error("renew the certificate at {address}")]
    Refused {
        /// The last manager tried.
        address: String,
        /// That manager's error.
        #[source]
        source: RpcError,
    },
    /// Key generation failed.
    #[error(transparent)]
    Key(#[from] KeyFileError),
    /// The new certificate is invalid or cannot be written.
    #[error("install the new certificate")]
    Keep(#[source] KeyStoreError),
    /// The reply is not text.
    #[error("the certificate from {address} is not PEM")]
    Answer {
        /// The manager's address.
        address: String,
    },
}

/// The renewal loop of a node's certificate.
pub struct Renewal {
    key_store: Arc<KeyStore>,
    peers: Arc<Peers>,
    managers: Box<dyn Fn() -> Vec<ManagerAddr> + Send + Sync>,
    jitter: Box<dyn Fn() -> f64 + Send + Sync>,
    clock: Clock,
    now: Notify,
}

impl Renewal {
    /// Renews the certificate in `key_store`. `managers` lists the managers to try; `jitter` returns a random number
    /// from 0 to 1.
    pub fn new(
        key_store: Arc<KeyStore>,
        peers: Arc<Peers>,
        clock: Clock,
        managers: impl Fn() -> Vec<ManagerAddr> + Send + Sync + 'static,
        jitter: impl Fn() -> f64 + Send + Sync + 'static,
    ) -> Self {
        Self { key_store, peers, managers: Box::new(managers), jitter: Box::new(jitter), clock, now: Notify::new() }
    }

    /// Triggers an immediate renewal.
    pub fn renew_now(&self) {
        self.now.notify_one();
    }

    /// Renews until `stop`.
    pub async fn run(&self, stop: CancellationToken) {
        let mut failed = 0;
        let mut jitter = (self.jitter)();
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = self.now.notified(), if failed == 0 => {}
                () = self.due(jitter), if failed == 0 => {}
                () = tokio::time::sleep(retry_after(failed)), if failed > 0 => {}
            }
            match self.renew().await {
                Ok(()) if !self.key_store.credentials().identity().is_valid_at(self.clock.system_time()) => {
                    failed += 1;
                    tracing::warn!(
                        failed,
                        "the renewed certificate is not valid now: this node's clock or the manager's is wrong"
                    );
                }
                Ok(()) => {
                    failed = 0;
                    jitter = (self.jitter)();
                    tracing::info!("certificate renewed");
                }
                Err(error) => {
                    failed += 1;
                    tracing::warn!(error = &error as &dyn std::error::Error, failed, "failed to renew the certificate");
                }
            }
        }
    }

    async fn due(&self, jitter: f64) {
        while let Some(left) = self.time_left(jitter) {
            tokio::time::sleep(left.min(POLL_INTERVAL)).await;
        }
    }

    /// None if the renewal is due. So it is for a certificate from a clock that was ahead.
    fn time_left(&self, jitter: f64) -> Option<Duration> {
        let (own, now) = (self.key_store.credentials().identity(), self.clock.system_time());
        renew_at(&own, jitter).duration_since(now).ok().filter(|_| own.is_valid_at(now))
    }

    /// Renews now, at the first manager that answers. The leader is asked first: another may not know yet that the
    /// root is being rotated.
    ///
    /// # Errors
    /// If no manager issues a certificate or it cannot be installed; the old one stays in use.
    pub async fn renew(&self) -> Result<(), RenewError> {
        let (key, csr) = Keys::request()?;
        let mut last = RenewError::NoManager;
        let mut managers = (self.managers)();
        managers.sort_by_key(|manager| !manager.leader);
        for ManagerAddr { node, address, .. } in managers {
            let asked = async { self.peers.to(&address, Some(node))?.renew(&csr, CALL_TIMEOUT).await };
            match asked.await {
                Ok(issued) => return self.install(key, issued, address).await,
                Err(source) => last = RenewError::Refused { address, source },
            }
        }
        Err(last)
    }

    async fn install(&self, key: String, issued: IssuedCert, address: String) -> Result<(), RenewError> {
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec());
        let (Ok(chain), Ok(roots)) = (text(&issued.chain), text(&issued.roots)) else {
            return Err(RenewError::Answer { address });
        };
        let key_store = self.key_store.clone();
        let renewed = Joined { keys: Keys { key, chain, data_keys: Vec::new() }, roots, lock: issued.lock };
        let taken = tokio::task::spawn_blocking(move || key_store.renewed(renewed)).await;
        match taken {
            Ok(taken) => taken.map_err(RenewError::Keep),
            // The runtime is shutting down: the next start renews.
            Err(_) => Ok(()),
        }
    }
}
