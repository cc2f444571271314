//! Which pairs of nodes encrypt all their traffic. Encrypted networks do not depend on that.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::meta::Labels;
use super::node::{Node, NodeState};

/// The cluster label with the value of `--encrypt`.
pub const ENCRYPT_LABEL: &str = "mesh.encrypt";

/// The first cluster format whose nodes can encrypt in pairs.
pub const PAIRS_FORMAT: u32 = 9;

/// The pairs of nodes that encrypt.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Encrypt {
    /// Those in which either node has a public data path address.
    #[default]
    Auto,
    /// All.
    Always,
    /// None.
    Never,
}

/// When a node begins to encrypt. A pair follows the later variant, unless either node is unable.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Onset {
    /// Its daemon or that of the leader is too old.
    #[default]
    Unable,
    /// Once a probe has passed both ways: the node may have had clear traffic.
    AfterProbe,
    /// From its first packet.
    AtOnce,
}

impl Encrypt {
    /// Parses the cluster label.
    ///
    /// # Errors
    ///
    /// If its value is invalid.
    pub fn of(labels: &Labels) -> Result<Self, String> {
        let Some(text) = labels.get(ENCRYPT_LABEL) else { return Ok(Self::Auto) };
        let parsed = <Self as clap::ValueEnum>::from_str(text, true);
        parsed.map_err(|_| format!("label {ENCRYPT_LABEL} must be auto, always or never, not {text:?}"))
    }

    /// Whether it is the default.
    #[must_use]
    pub fn is_auto(&self) -> bool {
        *self == Self::Auto
    }

    /// Whether two nodes with these tunnel endpoints encrypt.
    #[must_use]
    pub fn applies(self, one: &[IpAddr], other: &[IpAddr]) -> bool {
        match self {
            Self::Auto => one.iter().chain(other).any(|address| is_public(*address)),
            Self::Always => true,
            Self::Never => false,
        }
    }

    /// Checks that each of these nodes can encrypt if it has to with one that has the `other` endpoints.
    ///
    /// # Errors
    ///
    /// The message names those that cannot, and why.
    pub fn check<'a>(self, nodes: impl Iterator<Item = &'a Node>, other: &[IpAddr]) -> Result<(), String> {
        let unable = unable(nodes.filter(|node| self.applies(&node.vteps, other)));
        unable.map_or(Ok(()), |causes| Err(self.refusal(&causes)))
    }

    /// Says that traffic must be encrypted and cannot be.
    #[must_use]
    pub fn refusal(self, causes: &str) -> String {
        let (why, or) = match self {
            Self::Auto => ("a public data path address", "give the nodes private ones with --data-path-addr, "),
            Self::Always | Self::Never => ("--encrypt always", ""),
        };
        format!(
            "traffic between the nodes must be encrypted because of {why}, but {causes}: install the modules and restart meshd, \
             {or}or accept clear text with `meshctl swarm update --encrypt never`"
        )
    }
}

impl Node {
    /// When it begins to encrypt.
    #[must_use]
    pub fn onset(&self) -> Onset {
        match self.encrypts_at_once {
            true => Onset::AtOnce,
            false if self.format() >= PAIRS_FORMAT => Onset::AfterProbe,
            false => Onset::Unable,
        }
    }
}

/// Names the nodes among these whose kernels cannot encrypt, with the causes. Those that are down do not count.
pub fn unable<'a>(nodes: impl Iterator<Item = &'a Node>) -> Option<String> {
    let mut unable: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for node in nodes.filter(|node| node.salt.is_none() && node.status.state != NodeState::Down) {
        let Some(description) = &node.description else { continue };
        unable.entry(&description.cannot_encrypt).or_default().insert(node.name());
    }
    let causes = unable.into_iter().map(|(why, nodes)| format!("on {}, {why}", Vec::from_iter(nodes).join(", ")));
    Some(Vec::from_iter(causes).join("; ")).filter(|causes| !causes.is_empty())
}

/// Whether an address lies outside those of RFC 1918, RFC 6598 and RFC 4193, loopback, link-local, and the ranges for documentation.
pub(crate) fn is_public(address: IpAddr) -> bool {
    let is_private = match address.to_canonical() {
        IpAddr::V4(v4) => {
            let is_shared = matches!(v4.octets(), [100, 64..128, ..]);
            v4.is_private() || is_shared || v4.is_link_local() || v4.is_documentation()
        }
        IpAddr::V6(v6) => {
            // RFC 3849 and RFC 9637.
            let is_documentation = matches!(v6.segments(), [0x2001, 0xdb8, ..] | [0x3fff, 0..0x1000, ..]);
            v6.is_unique_local() || v6.is_unicast_link_local() || is_documentation
        }
    };
    !is_private && !address.to_canonical().is_loopback()
}

#[test]
fn a_pair_encrypts_if_either_address_is_public() {
    let private = "10.0.0.1 172.31.0.1 192.168.0.1 100.64.0.1 100.127.0.1 127.0.0.1 169.254.0.1 192.0.2.1 198.51.100.1 \
                   203.0.113.1 ::1 fd00::1 fe80::1 2001:db8::1 3fff:fff::1 ::ffff:10.0.0.1";
    let public = "198.18.0.1 198.19.0.1 172.32.0.1 100.128.0.1 100.63.0.1 2001:2::1 3fff:1000::1 ::ffff:198.18.0.1";
    let own = ["10.0.0.9".parse().unwrap()];
    for (addresses, expected) in [(private, false), (public, true)] {
        for address in addresses.split_whitespace() {
            let other = [address.parse().unwrap()];
            assert_eq!(
                [Encrypt::Auto.applies(&own, &other), Encrypt::Auto.applies(&other, &own)],
                [expected; 2],
                "{address}"
            );
            assert!(Encrypt::Always.applies(&own, &other) && !Encrypt::Never.applies(&own, &other));
        }
    }
}
