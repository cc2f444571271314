//! The certificates of sites, and the keys with which the swarm gets them.

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::Host;
use crate::id::{CertificateId, SecretId};
use crate::meta::Meta;
use crate::payload::Payload;

/// A certificate is expiring in the last quarter of its life, but for no longer than this.
const MAX_EXPIRY_NOTICE: SignedDuration = SignedDuration::from_hours(30 * 24);

/// The keys that a swarm makes for its first site, and keeps.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HttpsKeys {
    /// The key of its account at every authority, PKCS #8.
    pub account_key: Payload,
    /// The thumbprint of that key (RFC 7638).
    pub thumbprint: String,
    /// The root of the certificates for private names, PEM.
    pub root: String,
    /// Its key, PEM.
    pub root_key: Payload,
}

/// Who issues a certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Issuer {
    /// The authority with this directory.
    Acme(String),
    /// The swarm's own root.
    Swarm,
    /// The user, in these secrets with the chain and the key.
    Secrets([SecretId; 2]),
}

/// A certificate with its key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Issued {
    /// Where it comes from.
    pub issuer: Issuer,
    /// The chain, PEM.
    pub chain: String,
    /// The key, PEM.
    pub key: Payload,
    /// The start of its validity.
    pub not_before: Timestamp,
    /// The end of its validity.
    pub not_after: Timestamp,
}

/// The orders for a name at one authority.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Orders {
    /// The directory of the authority.
    pub directory: String,
    /// When the latest ones began, oldest first.
    pub begun_at: Vec<Timestamp>,
    /// Those that have begun since the last certificate. An order counts before it is sent, so a new leader knows of it.
    pub unfinished: u32,
    /// Whether the name led to the swarm's proxies at the last order.
    pub was_reached: bool,
}

/// What the swarm has for one host name.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Certificate {
    /// Its id, which follows from the name.
    pub id: CertificateId,
    /// Version and timestamps.
    #[serde(default)]
    pub meta: Meta,
    /// The name.
    pub host: Host,
    /// The certificate in use. It stays until another replaces it.
    #[serde(default)]
    pub issued: Option<Issued>,
    /// The orders by ACME.
    #[serde(default)]
    pub orders: Orders,
    /// Why it has not got the certificate that it needs; empty if nothing has failed.
    #[serde(default)]
    pub error: String,
}

/// What the node of a proxy gets of a [`Certificate`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServedCertificate {
    /// Its id.
    pub id: CertificateId,
    /// The chain, PEM.
    pub chain: String,
    /// The key, PEM. Empty in assignments that come from a disk.
    pub key: Payload,
}

/// How a name is served.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum CertificateState {
    /// Its first certificate is on its way.
    Pending,
    /// It has none, and an attempt has failed.
    Missing,
    /// Its certificate is valid.
    Valid,
    /// Its certificate should have been replaced by now.
    Expiring,
    /// Its certificate has ended.
    Expired,
}

impl CertificateId {
    /// The id of the record for a name.
    #[must_use]
    pub fn of(host: &Host) -> Self {
        Self::from_u128(u128::from_be_bytes(Sha256::digest(host.as_str()).first_chunk().copied().unwrap_or_default()))
    }
}

impl Issued {
    /// When two thirds of its life are over.
    #[must_use]
    pub fn renewal(&self) -> Timestamp {
        self.not_after.saturating_sub(self.life() / 3).unwrap_or(self.not_after)
    }

    fn life(&self) -> SignedDuration {
        self.not_after.duration_since(self.not_before)
    }
}

impl Certificate {
    /// The record of a name that has had no certificate.
    #[must_use]
    pub fn new(host: Host) -> Self {
        let id = CertificateId::of(&host);
        Self { id, meta: Meta::default(), host, issued: None, orders: Orders::default(), error: String::new() }
    }

    /// Its state at a time.
    #[must_use]
    pub fn state(&self, now: Timestamp) -> CertificateState {
        match &self.issued {
            None if self.error.is_empty() => CertificateState::Pending,
            None => CertificateState::Missing,
            Some(issued) if now > issued.not_after => CertificateState::Expired,
            Some(issued) if issued.not_after.duration_since(now) < MAX_EXPIRY_NOTICE.min(issued.life() / 4) => {
                CertificateState::Expiring
            }
            Some(_) => CertificateState::Valid,
        }
    }

    /// What a user should know of it. None if it is on its way, or all is well.
    #[must_use]
    pub fn trouble(&self, now: Timestamp) -> Option<String> {
        let Self { host, error, .. } = self;
        let end = self.issued.as_ref().map(|issued| issued.not_after).unwrap_or_default();
        let what = match self.state(now) {
            CertificateState::Pending => return None,
            CertificateState::Valid if error.is_empty() => return None,
            CertificateState::Valid => {
                format!("the certificate of {host} lasts until {end:.0}, but cannot be replaced")
            }
            CertificateState::Missing => format!("{host} has no certificate yet"),
            CertificateState::Expiring => format!("the certificate of {host} expires at {end:.0}"),
            CertificateState::Expired => format!("the certificate of {host} has expired at {end:.0}"),
        };
        Some(if error.is_empty() { what } else { format!("{what}: {error}") })
    }
}

#[test]
fn a_certificate_is_renewed_well_before_it_counts_as_expiring() {
    let day = |number: i64| Timestamp::from_second(number * 86_400).unwrap();
    for (life, renewal, first_warning) in [(90, 60, 68), (6, 4, 5), (360, 240, 331)] {
        let (chain, key) = Default::default();
        let issued = Issued { issuer: Issuer::Swarm, chain, key, not_before: day(0), not_after: day(life) };
        assert_eq!(issued.renewal(), day(renewal));
        let certificate = Certificate { issued: Some(issued), ..Certificate::new(Host::parse("a.test").unwrap()) };
        assert_eq!((0..).find(|at| certificate.trouble(day(*at)).is_some()), Some(first_warning), "{life}");
        assert_eq!(certificate.state(day(life + 1)), CertificateState::Expired);
    }
}
