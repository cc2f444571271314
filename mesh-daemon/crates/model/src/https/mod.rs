//! HTTPS by a label: the sites of a service, and the proxy and the network that the swarm keeps for them. See docs/design/https.md.

pub mod certificate;
pub mod snippet;
pub mod status;

use std::fmt;
use std::time::Duration;

use super::id::{NetworkId, ServiceId};
use super::meta::Labels;
use super::short_hash;

/// Service label with the sites, each as `HOST[/PREFIX]:PORT`.
pub const SITES_LABEL: &str = "mesh.https";
/// Service label with directives of a Caddyfile for its sites.
pub const SNIPPET_LABEL: &str = "mesh.https.snippet";
/// Service labels that name the secrets with a certificate chain and with its key.
pub const SECRET_LABELS: [&str; 2] = ["mesh.https.certificate", "mesh.https.key"];
/// Cluster label with the image of the proxy.
pub const PROXY_IMAGE_LABEL: &str = "mesh.proxy-image";
/// Cluster label with the URL of an ACME directory (RFC 8555 section 7.1.1).
pub const ACME_DIRECTORY_LABEL: &str = "mesh.acme-directory";

/// The image of the proxy, unless the swarm names another.
pub const DEFAULT_PROXY_IMAGE: &str = "caddy:2.11.2-alpine";
/// The directory of Let's Encrypt.
pub const DEFAULT_ACME_DIRECTORY: &str = "https://acme-v02.api.letsencrypt.org/directory";

/// The name of the proxy's service, and of its network.
pub const PROXY_NAME: &str = "mesh-https";
/// The id of that service, the same in every cluster.
pub const PROXY_ID: ServiceId = ServiceId::from_u128(0x6d65_7368_2d68_7474_7073_0000_0000_0001);
/// The id of the network in which the proxies reach the tasks of sites.
pub const PROXY_NETWORK_ID: NetworkId = NetworkId::from_u128(0x6e65_7368_2d68_7474_7073_0000_0000_0002);
/// The proxy's port for redirects and for the challenges of ACME.
pub const HTTP_PORT: u16 = 80;
/// The proxy's port for sites.
pub const HTTPS_PORT: u16 = 443;
/// The proxy's only writable directory, a tmpfs.
pub const PROXY_DIRECTORY: &str = "/run/https";
/// The proxy's admin socket in that directory.
pub const ADMIN_SOCKET: &str = "admin.sock";
/// The variable of the proxy with the thumbprint of the swarm's account key (RFC 8555 section 8.1).
pub const THUMBPRINT_VARIABLE: &str = "ACME_THUMBPRINT";
/// The path below which an authority asks for a token (RFC 8555 section 8.3).
pub const CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";
/// A site that moves leaves one service before it comes to the other. So a site, and the proxy, stay for so long after their label.
pub const MOVE_DELAY: Duration = Duration::from_secs(2);
/// The first cluster format with sites.
pub const FORMAT: u32 = 9;

/// The top-level domains for which no public authority issues certificates (RFC 6761, and ICANN's `internal`).
pub const PRIVATE_DOMAINS: [&str; 3] = ["test", "internal", "localhost"];

/// The sites of one service.
const MAX_SITES: usize = 100;
/// RFC 1035 section 2.3.4.
const MAX_HOST_LEN: usize = 253;
const MAX_PART_LEN: usize = 63;
const MAX_PREFIX_LEN: usize = 200;
/// The characters of an entry that an error quotes.
const MAX_QUOTED_LEN: usize = 100;

/// A host name in lower case, whose first part may be `*`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub struct Host(String);

/// One entry of [`SITES_LABEL`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Site {
    /// The name that clients ask for.
    pub host: Host,
    /// The start of its paths in lower case, without a final slash. Empty for all paths.
    pub prefix: String,
    /// The port on which the tasks speak HTTP.
    pub port: u16,
}

impl Host {
    /// Parses a name.
    ///
    /// # Errors
    ///
    /// What is wrong with it.
    pub fn parse(text: &str) -> Result<Self, &'static str> {
        if !text.is_ascii() {
            return Err("write an international name in Punycode, which begins with xn--");
        }
        let name = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
        let parts = Vec::from_iter(name.strip_prefix("*.").unwrap_or(&name).split('.'));
        let is_valid = |part: &&str| {
            (1..=MAX_PART_LEN).contains(&part.len())
                && !part.starts_with('-')
                && !part.ends_with('-')
                && part.bytes().all(|letter| letter.is_ascii_alphanumeric() || letter == b'-')
        };
        if name.len() > MAX_HOST_LEN || !parts.iter().all(is_valid) {
            return Err("a host name has letters, digits and hyphens between its dots");
        }
        if parts.last().is_some_and(|last| last.bytes().all(|letter| letter.is_ascii_digit())) {
            return Err("an address is no host name");
        }
        if parts.len() == 1 && name != "localhost" {
            return Err("a host name needs its domain, as in shop.example.com or shop.test");
        }
        Ok(Self(name))
    }

    /// The name.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether it stands for any name in its first part.
    #[must_use]
    pub fn is_wildcard(&self) -> bool {
        self.0.starts_with('*')
    }

    /// Whether it is in one of the [`PRIVATE_DOMAINS`].
    #[must_use]
    pub fn is_private(&self) -> bool {
        self.0.rsplit('.').next().is_some_and(|domain| PRIVATE_DOMAINS.contains(&domain))
    }

    /// Whether a name in a certificate is valid for it (RFC 9525 section 6.3).
    #[must_use]
    pub fn is_covered_by(&self, name: &str) -> bool {
        let domain = self.0.split_once('.').map(|(_, domain)| domain);
        name.eq_ignore_ascii_case(&self.0)
            || name.strip_prefix("*.").zip(domain).is_some_and(|(theirs, ours)| theirs.eq_ignore_ascii_case(ours))
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl Site {
    fn parse(text: &str) -> Result<Self, &'static str> {
        if text.contains("://") {
            return Err("leave the scheme out");
        }
        let (name, port) = text.rsplit_once(':').ok_or("it lacks the port on which the tasks speak HTTP")?;
        let port = port.parse().ok().filter(|port| *port != 0).ok_or("it must end with a port from 1 to 65535")?;
        let (host, prefix) = name.split_at(name.find('/').unwrap_or(name.len()));
        let prefix = prefix.trim_end_matches('/').to_ascii_lowercase();
        let is_valid = |part: &str| {
            !["", ".", ".."].contains(&part)
                && part.bytes().all(|letter| letter.is_ascii_alphanumeric() || b"-._~".contains(&letter))
        };
        if prefix.len() > MAX_PREFIX_LEN || !prefix.split('/').skip(1).all(is_valid) {
            return Err("a prefix has letters, digits and the signs - . _ ~ between its slashes");
        }
        Ok(Self { host: Host::parse(host)?, prefix, port })
    }

    /// `HOST[/PREFIX]`, which only one service can have.
    #[must_use]
    pub fn name(&self) -> String {
        format!("{}{}", self.host, self.prefix)
    }
}

/// Parses [`SITES_LABEL`]. Commas and white space both separate, so the list may span lines.
///
/// # Errors
///
/// A sentence for the user.
pub fn parse(labels: &Labels) -> Result<Vec<Site>, String> {
    let Some(list) = labels.get(SITES_LABEL) else { return Ok(Vec::new()) };
    let mut sites = Vec::<Site>::new();
    for entry in list.split(|letter: char| letter == ',' || letter.is_whitespace()).filter(|entry| !entry.is_empty()) {
        let site = Site::parse(entry).map_err(|why| {
            let entry = String::from_iter(entry.chars().take(MAX_QUOTED_LEN));
            format!("label {SITES_LABEL} takes entries like shop.example.com/api:8000, not {entry:?}: {why}")
        })?;
        if sites.iter().any(|other| (&other.host, &other.prefix) == (&site.host, &site.prefix)) {
            return Err(format!("label {SITES_LABEL} names {} twice", site.name()));
        }
        if sites.len() == MAX_SITES {
            return Err(format!("label {SITES_LABEL} can have at most {MAX_SITES} entries"));
        }
        sites.push(site);
    }
    if sites.is_empty() {
        return Err(format!("label {SITES_LABEL} is empty: give it an entry like shop.example.com:8000, or remove it"));
    }
    Ok(sites)
}

/// The sites of a stored service. An invalid label, which only an earlier version can have stored, has none.
#[must_use]
pub fn sites(labels: &Labels) -> Vec<Site> {
    parse(labels).unwrap_or_default()
}

/// Whether a service has sites.
#[must_use]
pub fn has_sites(labels: &Labels) -> bool {
    !sites(labels).is_empty()
}

/// Identifies what a proxy must have loaded for a service: its labels, and the certificate chain of each host.
pub fn fingerprint<'a>(labels: &Labels, chain_of: impl Fn(&Host) -> Option<&'a str>) -> u64 {
    let own = [SITES_LABEL, SNIPPET_LABEL].map(|label| labels.get(label).map_or("", String::as_str));
    let chains = Vec::from_iter(sites(labels).iter().map(|site| chain_of(&site.host).unwrap_or_default()));
    short_hash::of([own.join("\0"), chains.join("\0")].join("\0").as_bytes())
}

/// The image of the proxy, by the labels of the cluster.
#[must_use]
pub fn proxy_image(labels: &Labels) -> &str {
    setting(labels, PROXY_IMAGE_LABEL).unwrap_or(DEFAULT_PROXY_IMAGE)
}

/// The ACME directory, by the labels of the cluster.
#[must_use]
pub fn acme_directory(labels: &Labels) -> &str {
    setting(labels, ACME_DIRECTORY_LABEL).unwrap_or(DEFAULT_ACME_DIRECTORY)
}

fn setting<'a>(labels: &'a Labels, label: &str) -> Option<&'a str> {
    labels.get(label).map(|value| value.trim()).filter(|value| !value.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(list: &str) -> Result<Vec<String>, String> {
        let sites = parse(&[(SITES_LABEL.to_owned(), list.to_owned())].into())?;
        Ok(sites.iter().map(|site| format!("{} {}", site.name(), site.port)).collect())
    }

    #[test]
    fn a_list_means_the_same_however_it_is_spelt() {
        let expected = ["shop.example.com 8000", "shop.example.com/api/v1 8001", "*.a.test 80"].map(str::to_owned);
        for list in [
            "shop.example.com:8000,shop.example.com/api/v1:8001,*.a.test:80",
            " Shop.Example.COM.:8000,\r\n\tshop.example.com/API/v1/:8001\u{a0}*.a.test/:80,",
        ] {
            assert_eq!(parsed(list).unwrap(), expected, "{list}");
        }
    }

    #[test]
    fn a_wrong_entry_is_refused_with_its_cause() {
        let many = Vec::from_iter((0..=MAX_SITES).map(|number| format!("a{number}.test:80"))).join(",");
        for (list, cause) in [
            ("shop.example.com", "lacks the port"),
            ("https://shop.example.com:80", "scheme"),
            ("shop.example.com:8000/api", "end with a port"),
            ("shop.example.com:0", "end with a port"),
            (":8000", "between its dots"),
            ("shop:8000", "needs its domain"),
            ("192.0.2.1:80", "an address"),
            ("bücher.example:80", "Punycode"),
            ("a.*.test:80", "between its dots"),
            ("{env.HOME}.test:80", "between its dots"),
            ("a_b.test:80", "between its dots"),
            ("a.test/*:80", "between its slashes"),
            ("a.test/a/../b:80", "between its slashes"),
            ("a.test/{file.x}:80", "between its slashes"),
            ("a.test:80,A.test/:81", "names a.test twice"),
            (" , ", "is empty"),
            (&many, "at most 100"),
        ] {
            let why = parsed(list).unwrap_err();
            assert!(why.contains(cause), "{list}: {why}");
        }
    }

    #[test]
    fn a_wildcard_covers_one_part() {
        for (host, name, expected) in [
            ("a.example.com", "A.example.com", true),
            ("a.example.com", "*.example.com", true),
            ("*.example.com", "*.example.com", true),
            ("*.example.com", "a.example.com", false),
            ("a.b.example.com", "*.example.com", false),
            ("example.com", "*.example.com", false),
        ] {
            assert_eq!(Host::parse(host).unwrap().is_covered_by(name), expected, "{host} {name}");
        }
    }
}
