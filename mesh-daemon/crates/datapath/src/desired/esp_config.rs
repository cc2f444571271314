//! A node's settings for ESP, and its X25519 key pair (RFC 7748).

use std::fmt;
use std::net::IpAddr;
use std::num::NonZeroU16;

use aws_lc_rs::agreement::{self, UnparsedPublicKey, X25519};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;

use super::{Desired, LocalNode, Member};

/// Keys for each pair of nodes, and ESP in UDP.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct EspConfig {
    /// Never leaves this node.
    pub private_key: Option<PrivateKey>,
    /// Secrets that yield a key only together with the private key of one of its two nodes. They follow [`LocalNode::secrets`] as
    /// the newer ones.
    pub secrets: Vec<Secret>,
    /// The address that other nodes know as this node's VTEP, if a 1:1 NAT translates it.
    pub public_vtep: Option<IpAddr>,
    /// Sends ESP in UDP (RFC 3948) from and to this port; the same on all nodes.
    pub udp_port: Option<NonZeroU16>,
    /// Whether ESP to a node with [`PairEncryption`] travels like any other. Otherwise it travels in UDP to the VXLAN port.
    pub has_one_transport: bool,
}

/// The stages by which two nodes come to encrypt all their traffic. Encrypted networks do not depend on it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum PairEncryption {
    /// It is clear.
    #[default]
    Off,
    /// It is clear, and they have keys for probes.
    Probing,
    /// This node encrypts, and still accepts clear frames.
    Sending,
    /// It drops them.
    Required,
}

impl LocalNode {
    /// The UDP port that carries ESP to a node.
    pub(crate) fn esp_port(&self, member: &Member) -> Option<NonZeroU16> {
        let is_shared = member.encryption != PairEncryption::Off && !self.esp.has_one_transport;
        if is_shared { NonZeroU16::new(self.vxlan_port) } else { self.esp.udp_port }
    }
}

impl Desired {
    /// Whether all traffic with some node is encrypted, or is about to be.
    pub(crate) fn has_encrypted_pairs(&self) -> bool {
        self.nodes.iter().any(|member| member.encryption != PairEncryption::Off)
    }
}

/// A private key; in a file, base64.
#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct PrivateKey(pub [u8; 32]);

/// A public key; in a file, base64.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(try_from = "String")]
pub struct PublicKey(pub [u8; 32]);

impl EspConfig {
    pub(crate) fn check(&self, node: &LocalNode) -> Result<(), &'static str> {
        if self.secrets.iter().any(Secret::is_short) {
            Err("has a secret shorter than 32 characters")
        } else if !self.secrets.is_empty() && self.private_key.is_none() {
            Err("has secrets, which need a private_key")
        } else if self.udp_port.is_some_and(|port| port.get() == node.vxlan_port) {
            Err("udp_port must differ from vxlan_port")
        } else {
            Ok(())
        }
    }
}

impl PrivateKey {
    /// The key that other nodes get.
    pub fn public_key(&self) -> Option<PublicKey> {
        Some(PublicKey(self.parsed()?.compute_public_key().ok()?.as_ref().try_into().ok()?))
    }

    /// The secret that only this node and the other can compute. None for a key of small order (RFC 7748 section 6.1).
    pub(crate) fn agree(&self, other: &PublicKey) -> Option<Secret> {
        let other = UnparsedPublicKey::new(&X25519, other.0);
        agreement::agree(&self.parsed()?, other, (), |agreed| Ok(Secret::from(agreed.to_vec()))).ok()
    }

    fn parsed(&self) -> Option<agreement::PrivateKey> {
        agreement::PrivateKey::from_private_key(&X25519, &self.0).ok()
    }
}

fn decode(text: &str) -> Result<[u8; 32], &'static str> {
    STANDARD.decode(text).ok().and_then(|bytes| bytes.try_into().ok()).ok_or("a key is 32 bytes in base64")
}

impl TryFrom<String> for PrivateKey {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        decode(&text).map(Self)
    }
}

impl TryFrom<String> for PublicKey {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        decode(&text).map(Self)
    }
}

impl fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PrivateKey")
    }
}

/// A secret of the cluster that keys are made of.
#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(from = "String")]
pub struct Secret(pub(crate) Vec<u8>);

impl Secret {
    /// Is it too short to be one?
    pub fn is_short(&self) -> bool {
        self.0.len() < MIN_SECRET_LEN
    }
}

impl From<Vec<u8>> for Secret {
    fn from(bytes: Vec<u8>) -> Self {
        Self(bytes)
    }
}

impl From<String> for Secret {
    fn from(text: String) -> Self {
        Self(text.into_bytes())
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

/// Minimum length of a secret in bytes.
const MIN_SECRET_LEN: usize = 32;
