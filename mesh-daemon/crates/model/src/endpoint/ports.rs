//! Serialises long port lists as ranges.
//!
//! A service stores its ports three times (spec, endpoint spec, endpoint), and ten thousand single entries would exceed
//! the transaction limit. A range is a port with an end number. Short lists are written port by port.

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{Port, Protocol, PublishMode};

/// The longest list that is written port by port.
const MAX_UNCOMPRESSED: usize = 2048;
/// Maximum length of a list: every port of every protocol.
const MAX_PORTS: usize = 3 << 16;

/// Whether a list is so long that it is written as ranges.
#[must_use]
pub const fn are_many<T>(ports: &[T]) -> bool {
    ports.len() > MAX_UNCOMPRESSED
}

/// Consecutive ports with the same name, protocol and mode.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct Range {
    #[serde(skip_serializing_if = "String::is_empty")]
    name: String,
    protocol: Protocol,
    target_port: u16,
    /// The last target port, if it increments.
    #[serde(skip_serializing_if = "Option::is_none")]
    target_end: Option<u16>,
    published_port: u16,
    /// The last published port, if it increments.
    #[serde(skip_serializing_if = "Option::is_none")]
    published_end: Option<u16>,
    publish_mode: PublishMode,
    #[serde(skip_serializing_if = "Option::is_none")]
    host_ip: Option<std::net::IpAddr>,
}

impl Range {
    fn of(port: &Port) -> Self {
        Self {
            name: port.name.clone(),
            protocol: port.protocol,
            target_port: port.target_port,
            target_end: None,
            published_port: port.published_port,
            published_end: None,
            publish_mode: port.publish_mode,
            host_ip: port.host_ip,
        }
    }

    /// Extends the range by `port`, if that is the next one.
    fn with(&self, port: &Port) -> Option<Self> {
        let more = self.more()?.checked_add(1)?;
        // The second port decides which numbers increment. At least one must, to encode the length.
        let grows = match (self.target_end.is_some(), self.published_end.is_some()) {
            (false, false) => [(true, true), (true, false), (false, true)],
            both => [both; 3],
        };
        let longer = |(target, published): (bool, bool)| {
            let mut longer = self.clone();
            if target {
                longer.target_end = Some(self.target_port.checked_add(more)?);
            }
            if published {
                longer.published_end = Some(self.published_port.checked_add(more)?);
            }
            Some(longer)
        };
        grows.into_iter().filter_map(longer).find(|longer| longer.port(more) == *port)
    }

    /// The number of ports after the first; None if the bounds are inconsistent.
    fn more(&self) -> Option<u16> {
        let target = self.target_end.map(|end| end.checked_sub(self.target_port));
        let published = self.published_end.map(|end| end.checked_sub(self.published_port));
        match (target, published) {
            (None, None) => Some(0),
            (Some(more), None) | (None, Some(more)) => more,
            (Some(target), Some(published)) => target.filter(|more| published == Some(*more)),
        }
    }

    fn port(&self, nth: u16) -> Port {
        let at = |first: u16, end: Option<u16>| if end.is_some() { first.saturating_add(nth) } else { first };
        Port {
            name: self.name.clone(),
            protocol: self.protocol,
            target_port: at(self.target_port, self.target_end),
            published_port: at(self.published_port, self.published_end),
            publish_mode: self.publish_mode,
            host_ip: self.host_ip,
        }
    }
}

pub(crate) fn serialize<S: Serializer>(ports: &[Port], serializer: S) -> Result<S::Ok, S::Error> {
    if !are_many(ports) {
        return ports.serialize(serializer);
    }
    let (mut ranges, mut last) = (Vec::new(), None::<Range>);
    for port in ports {
        let longer = last.as_ref().and_then(|last| last.with(port));
        if longer.is_none() {
            ranges.extend(last.take());
        }
        last = longer.or_else(|| Some(Range::of(port)));
    }
    ranges.extend(last);
    ranges.serialize(serializer)
}

pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Port>, D::Error> {
    let ranges = Vec::<Range>::deserialize(deserializer)?;
    let mut ports = Vec::with_capacity(ranges.len());
    for range in ranges {
        let Some(more) = range.more() else {
            return Err(D::Error::custom("invalid port range: the bounds do not match"));
        };
        if ports.len() + usize::from(more) >= MAX_PORTS {
            return Err(D::Error::custom(format_args!("a list has more than {MAX_PORTS} ports")));
        }
        ports.extend((0..=more).map(|nth| range.port(nth)));
    }
    Ok(ports)
}
