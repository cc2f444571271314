//! The JSON types of the Docker Engine API (moby `api/types`). Docker's field names appear only here.
//!
//! The Engine API reference documents the fields. Every type keeps unknown fields in `rest`, so that they survive a round
//! trip. As in Go, `null` and a missing field decode to the zero value, and names are case-insensitive. `?` marks
//! `omitempty`.
#![expect(missing_docs, reason = "the fields are Docker's, and the Engine API's reference describes them")]

mod audit;
mod case_insensitive;
mod condition;
mod container;
mod deployment;
mod duration;
mod event;
mod firewall;
mod floating;
mod flow;
mod image;
mod import;
mod network;
mod node;
mod node_volumes;
mod payload;
mod pushed_image;
mod revision;
pub mod rules;
mod run;
mod service;
mod site;
mod spec;
mod swarm;
mod system;
mod task;
#[cfg(test)]
mod tests;
mod usage;

pub use audit::*;
pub use condition::*;
pub use container::*;
pub use deployment::*;
pub use duration::human_duration;
pub use event::*;
pub use firewall::*;
pub use floating::*;
pub use flow::*;
pub use image::*;
pub use import::*;
pub use network::*;
pub use node::*;
pub use node_volumes::*;
pub use payload::*;
pub use pushed_image::*;
pub use revision::*;
pub use run::*;
pub use service::*;
pub use site::*;
pub use spec::*;
pub use swarm::*;
pub use system::*;
pub use task::*;
pub use usage::*;

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Labels, options: Go writes maps sorted by key.
pub type Labels = BTreeMap<String, String>;

/// Unknown fields.
pub type Rest = serde_json::Map<String, serde_json::Value>;

/// Declares types of Docker's JSON: `field "Json": Type` is always written, `field "Json"?: Type` only
/// when it is not zero.
macro_rules! wire {
    ($($(#[$meta:meta])* $name:ident { $($body:tt)* })*) => {
        $(wire!(@take [$(#[$meta])*] $name [] [] $($body)*);)*
    };
    (@take [$($meta:tt)*] $name:ident [$($json_done:literal)*] [$($done:tt)*]
        $field:ident $json:literal ?: $kind:ty, $($rest:tt)*) => {
        wire!(@take [$($meta)*] $name [$($json_done)* $json] [
            $($done)*
            #[serde(rename = $json, deserialize_with = "super::null_is_zero", skip_serializing_if = "super::is_zero")]
            pub $field: $kind,
        ] $($rest)*);
    };
    (@take [$($meta:tt)*] $name:ident [$($json_done:literal)*] [$($done:tt)*]
        $field:ident $json:literal : $kind:ty, $($rest:tt)*) => {
        wire!(@take [$($meta)*] $name [$($json_done)* $json] [
            $($done)*
            #[serde(rename = $json, deserialize_with = "super::null_is_zero")]
            pub $field: $kind,
        ] $($rest)*);
    };
    (@take [$($meta:tt)*] $name:ident [$($json:literal)*] [$($done:tt)*]) => {
        $($meta)*
        // `remote` leaves both traits to the impls below, which canonicalise field names first.
        #[derive(Clone, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
        #[serde(default, remote = "Self")]
        pub struct $name {
            $($done)*
            #[serde(flatten)]
            pub rest: super::Rest,
        }

        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                Self::serialize(self, to)
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                Self::deserialize(super::case_insensitive::CaseInsensitive { from, members: &[$($json),*] })
            }
        }
    };
}
pub(crate) use wire;

/// Go decodes `null` as the zero value of any type.
fn null_is_zero<'de, D: Deserializer<'de>, T: Default + Deserialize<'de>>(from: D) -> Result<T, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or_default())
}

/// Go's `omitempty`.
fn is_zero<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// A number with a fraction, written as Go does: `0`, not `0.0`.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Ratio(pub f64);

impl Serialize for Ratio {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        if self.0.fract() == 0.0 && self.0.abs() < 1e15 {
            #[expect(clippy::cast_possible_truncation, reason = "whole and small: nothing is cut")]
            return to.serialize_i64(self.0 as i64);
        }
        to.serialize_f64(self.0)
    }
}

impl<'de> Deserialize<'de> for Ratio {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        f64::deserialize(from).map(Self)
    }
}

/// Bytes as Go writes them: base64 with padding.
pub mod base64 {
    use ::base64::Engine as _;
    use ::base64::alphabet::STANDARD;
    use ::base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};

    const ENGINE: GeneralPurpose = GeneralPurpose::new(
        &STANDARD,
        GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
    );

    /// Encodes with the standard alphabet and padding.
    #[must_use]
    pub fn encode(bytes: &[u8]) -> String {
        ENGINE.encode(bytes)
    }

    /// Decodes the standard or the URL alphabet, with or without padding. Returns None for invalid input.
    #[must_use]
    pub fn decode(text: &str) -> Option<Vec<u8>> {
        ENGINE.decode(text.replace('-', "+").replace('_', "/")).ok()
    }
}
