//! Supported API versions, and the version prefix of paths.

use std::fmt;

/// A version of the Engine API.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version {
    major: u16,
    minor: u16,
}

/// The newest supported version, that of docker 29.5.
pub(crate) const MAX: Version = Version::of(54);

/// The version in whose shape the handlers answer; [`crate::server::shape`] makes the newer ones of it. A path without a version
/// gets it, so that scripts keep their fields, and so does a request to another node, which may run an older release.
pub(crate) const BASE: Version = Version::of(47);

/// The oldest supported version. Traefik up to 3.6.0 uses it without negotiating.
pub(crate) const MIN: Version = Version::of(24);

/// Since this version, log streams have a media type.
pub(crate) const MEDIA_TYPE_OF_STREAMS: Version = Version::of(42);

/// Since this version, named volumes are pruned only with `all`.
pub(crate) const PRUNE_SPARES_NAMED: Version = Version::of(42);

/// Since this version, networks have `EnableIPv4`; older clients assume IPv4.
pub(crate) const NETWORKS_REPORT_IPV4: Version = Version::of(47);

/// Since this version, the list of images counts their containers.
pub(crate) const IMAGES_COUNT_CONTAINERS: Version = Version::of(51);

/// Since this version, events have their own media type, and lack `status`, `id` and `from`.
pub(crate) const EVENTS_ARE_JSON_LINES: Version = Version::of(52);

/// Since this version, a network reports how many of its addresses are in use.
pub(crate) const NETWORKS_REPORT_USAGE: Version = Version::of(52);

/// An unsupported API version. The messages are Docker's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VersionError {
    /// The client's API version is too new.
    #[error("client version {version} is too new. Maximum supported API version is {max}")]
    TooNew {
        /// The requested version.
        version: Version,
        /// The newest supported version.
        max: Version,
    },
    /// The client's API version is too old.
    #[error(
        "client version {version} is too old. Minimum supported API version is {min}, please upgrade your client to a newer version"
    )]
    TooOld {
        /// The requested version.
        version: Version,
        /// The oldest supported version.
        min: Version,
    },
}

impl Version {
    /// Version 1.`minor`.
    pub(crate) const fn of(minor: u16) -> Self {
        Self { major: 1, minor }
    }

    /// Reads `1.41`.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (major, minor) = text.split_once('.')?;
        let number = |text: &str| text.bytes().all(|c| c.is_ascii_digit()).then(|| text.parse().ok()).flatten();
        Some(Self { major: number(major)?, minor: number(minor)? })
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.major, self.minor)
    }
}

/// Splits the version prefix from a path. A path without one selects [`BASE`].
///
/// # Errors
/// The version is not supported.
pub(crate) fn cut(path: &str) -> Result<(Version, &str), VersionError> {
    let Some((version, rest)) = prefix(path) else {
        return Ok((BASE, path));
    };
    if version > MAX {
        return Err(VersionError::TooNew { version, max: MAX });
    }
    if version < MIN {
        return Err(VersionError::TooOld { version, min: MIN });
    }
    Ok((version, if rest.is_empty() { "/" } else { rest }))
}

fn prefix(path: &str) -> Option<(Version, &str)> {
    let path = path.strip_prefix("/v")?;
    let (version, rest) = match path.find('/') {
        Some(at) => path.split_at(at),
        None => (path, ""),
    };
    Some((Version::parse(version)?, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(path: &str, expected: Result<&str, &str>) {
        let cut = cut(path).map(|(_, rest)| rest.to_owned()).map_err(|error| error.to_string());
        assert_eq!(cut.as_deref().map_err(String::as_str), expected, "{path}");
    }

    #[test]
    fn a_path_loses_its_version_and_may_have_none() {
        check("/v1.41/services/web", Ok("/services/web"));
        check("/v1.24/info", Ok("/info"));
        check("/services/web", Ok("/services/web"));
        check("/volumes/v1.41", Ok("/volumes/v1.41"));
        check("/version", Ok("/version"));
        check("/v1.47", Ok("/"));
    }

    #[test]
    fn versions_outside_the_range_are_refused_as_docker_does() {
        check("/v1.99/info", Err("client version 1.99 is too new. Maximum supported API version is 1.54"));
        check(
            "/v1.12/info",
            Err(
                "client version 1.12 is too old. Minimum supported API version is 1.24, please upgrade your client to a newer version",
            ),
        );
    }

    #[test]
    fn what_only_looks_like_a_version_is_a_path() {
        for path in ["/v1.x/info", "/v1/info", "/vx/info", "/v+1.41/info", "/v1.999999/info"] {
            check(path, Ok(path));
        }
    }
}
