//! Joins a cluster: fetches its root, checks it against the join token, and requests a certificate over a connection
//! verified by that root.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh_model::clock::Clock;
use thiserror::Error;

use crate::ca::{InvalidToken, JoinToken, KeyFileError, Keys, RootDigest, UnlockKey, root_digest};
use crate::rpc::{Code, ManagerClient, Network, RpcError};

/// Errors of joining. The messages follow Docker's.
#[derive(Debug, Error)]
pub enum JoinError {
    /// The token is malformed; no manager was contacted.
    #[error(transparent)]
    Token(#[from] InvalidToken),
    /// The cluster is not the one that the token is for.
    #[error("remote CA does not match fingerprint. Expected: {0}")]
    Fingerprint(RootDigest),
    /// The manager refused or did not answer.
    #[error(transparent)]
    Refused(#[from] RpcError),
    /// The manager's reply is invalid.
    #[error("the manager at {address} answered with {what}")]
    Answer {
        /// The manager's address.
        address: String,
        /// A description of the reply.
        what: &'static str,
    },
    /// Key generation failed.
    #[error(transparent)]
    Key(KeyFileError),
    /// No address was given.
    #[error("no manager address to join")]
    NoAddress,
}

impl JoinError {
    /// Whether a retry or another manager may succeed.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Refused(rpc_error) => {
                matches!(rpc_error.code, Code::Unavailable | Code::DeadlineExceeded | Code::Aborted | Code::Cancelled)
            }
            Self::Answer { .. } => true,
            Self::Token(_) | Self::Fingerprint(_) | Self::Key(_) | Self::NoAddress => false,
        }
    }
}

/// The credentials of a node that has joined.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Joined {
    /// The certificate and key.
    pub keys: Keys,
    /// The trusted roots, PEM.
    pub roots: String,
    /// The key that seals them on disk, for a manager under autolock.
    pub lock: Option<UnlockKey>,
}

/// Joins through the first of `addresses` (`host:port`) that answers. `deadline` applies to each of the two calls per
/// address. `data_path` is this node's VTEP address. Writes nothing to disk.
///
/// # Errors
/// If the token is malformed or for another cluster, or no manager issues a certificate. Returns the error of the last
/// address tried.
pub async fn join(
    network: &Arc<dyn Network>,
    addresses: &[String],
    token: &str,
    availability: &str,
    data_path: Option<IpAddr>,
    clock: &Clock,
    deadline: Duration,
) -> Result<Joined, JoinError> {
    let parsed: JoinToken = token.parse()?;
    let (key, csr) = Keys::request().map_err(JoinError::Key)?;
    let mut last = JoinError::NoAddress;
    for address in addresses {
        let attempt =
            JoinAttempt { address, token, expected: parsed.digest(), availability, data_path, csr: &csr, key: &key };
        match attempt.request_cert(network, clock, deadline).await {
            Ok(joined) => return Ok(joined),
            Err(error) if error.is_transient() => last = error,
            Err(error) => return Err(error),
        }
    }
    Err(last)
}

struct JoinAttempt<'a> {
    address: &'a str,
    token: &'a str,
    expected: RootDigest,
    availability: &'a str,
    data_path: Option<IpAddr>,
    csr: &'a str,
    key: &'a str,
}

impl JoinAttempt<'_> {
    async fn request_cert(
        &self,
        network: &Arc<dyn Network>,
        clock: &Clock,
        deadline: Duration,
    ) -> Result<Joined, JoinError> {
        let wrong = |what| JoinError::Answer { address: self.address.to_owned(), what };
        let roots = ManagerClient::insecure(network, self.address, clock)?.root(deadline).await?;
        let roots = std::str::from_utf8(&roots).map_err(|_| wrong("roots that are not PEM"))?;
        let root = self.root_matching_token(roots)?;
        // This connection verifies the server against that root, so it is safe to send the token's secret.
        let link = ManagerClient::anonymous(network, self.address, &root, clock)?;
        let issued = link.join(self.csr, self.token, self.availability, self.data_path, deadline).await?;
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).map_err(|_| wrong("certificates that are not PEM"));
        let keys = Keys { chain: text(&issued.chain)?, key: self.key.to_owned(), data_keys: Vec::new() };
        if !keys.key_matches_certificate() || keys.identity().map(|own| own.node) != Ok(issued.node) {
            return Err(wrong("a certificate of another key or node"));
        }
        Ok(Joined { keys, roots: text(&issued.roots)?, lock: issued.lock })
    }

    /// Selects the root with the token's digest. Other roots are accepted only later, from the verified manager.
    fn root_matching_token(&self, roots: &str) -> Result<String, JoinError> {
        let blocks = pem::parse_many(roots).unwrap_or_default();
        let config = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
        let mut texts = blocks.iter().map(|block| pem::encode_config(block, config));
        texts.find(|text| root_digest(text) == self.expected).ok_or(JoinError::Fingerprint(self.expected))
    }
}
