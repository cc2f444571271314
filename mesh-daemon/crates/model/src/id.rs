//! Object ids: 128 random bits, written as 25 base-36 digits, as in Docker.
//!
//! Each kind of object has its own id type, so that they cannot be mixed up.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::base36;

/// How many digits an id has: the fewest of base 36 that hold 128 bits.
pub const DIGITS: usize = 25;

/// Why a text is not an id.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("\"{text}\" is not an id: expected {DIGITS} characters of 0-9 and a-z")]
pub struct InvalidId {
    /// The input.
    pub text: String,
}

macro_rules! ids {
    ($($(#[$doc:meta])* $name:ident;)*) => { $(
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(u128);

        impl $name {
            /// Generates a random id.
            pub fn random(source: &mut (impl rand::Rng + ?Sized)) -> Self {
                Self(u128::from(source.next_u64()) << 64 | u128::from(source.next_u64()))
            }

            /// Builds an id from a number, for tests and derived ids.
            #[must_use]
            pub const fn from_u128(bits: u128) -> Self {
                Self(bits)
            }

            /// The id as a number.
            #[must_use]
            pub const fn to_u128(self) -> u128 {
                self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&digits(self.0))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&digits(self.0))
            }
        }

        impl FromStr for $name {
            type Err = InvalidId;

            fn from_str(text: &str) -> Result<Self, InvalidId> {
                number(text).map(Self).ok_or_else(|| InvalidId { text: text.to_owned() })
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(&digits(self.0))
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let text = std::borrow::Cow::<'de, str>::deserialize(deserializer)?;
                text.parse().map_err(de::Error::custom)
            }
        }
    )* };
}

ids! {
    /// The id of a service.
    ServiceId;
    /// The id of a task.
    TaskId;
    /// The id of a node.
    NodeId;
    /// The id of a network.
    NetworkId;
    /// The id of a secret.
    SecretId;
    /// The id of a config.
    ConfigId;
    /// The id of a cluster.
    ClusterId;
    /// The id of the record of a pushed image.
    PushedImageId;
    /// The id of a stack's revision.
    RevisionId;
    /// The id of a deployment.
    DeploymentId;
    /// The id of a part of a deployment's request.
    DeploymentPartId;
    /// The id of a group of an import.
    ImportGroupId;
    /// The id of a volume.
    VolumeId;
    /// The id of a move of volumes.
    VolumeMoveId;
    /// The id of the certificate of a host name.
    CertificateId;
}

impl TaskId {
    /// Splits the name of a task's container into `SERVICE.SLOT` and the id. None for any other name.
    #[must_use]
    pub fn split_name(container: &str) -> Option<(&str, Self)> {
        let (slot, id) = container.rsplit_once('.').filter(|(slot, _)| slot.contains('.'))?;
        Some((slot, id.parse().ok()?))
    }
}

/// The digits of a number, most significant first; always [`DIGITS`] of them.
fn digits(number: u128) -> String {
    base36::digits(number.to_be_bytes(), DIGITS)
}

fn number(text: &str) -> Option<u128> {
    if text.len() != DIGITS {
        return None;
    }
    base36::number(text).map(u128::from_be_bytes)
}
