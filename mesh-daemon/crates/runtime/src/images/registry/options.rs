//! Registry settings, and the endpoints that follow from them.

use std::net::IpAddr;
use std::path::PathBuf;
use std::str::FromStr;

use mesh_base::cidr::Cidr;
use reqwest::Url;

use crate::images::ImageError;

/// Docker Hub's name in references.
pub const DOCKER_HUB: &str = "docker.io";
/// The host of Docker Hub's API.
const DOCKER_HUB_HOST: &str = "index.docker.io";

/// How a node reaches registries.
#[derive(Clone, Debug, Default)]
pub struct RegistryOptions {
    /// Registries that may use an unverified certificate or plain HTTP, as `HOST[:PORT]` or CIDR. Loopback registries always may.
    pub insecure: Vec<String>,
    /// Mirrors, in order of preference.
    pub mirrors: Vec<Mirror>,
    /// A directory with the layout of `/etc/docker/certs.d`.
    pub certs_dir: Option<PathBuf>,
}

/// A registry mirror, written `URL` for Docker Hub and `REGISTRY=URL` for another registry.
#[derive(Clone, Debug)]
pub struct Mirror {
    /// The mirrored registry, as references name it.
    pub registry: String,
    /// The mirror's URL, with a trailing slash.
    pub url: Url,
}

impl FromStr for Mirror {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let named = text.split_once('=').filter(|(registry, _)| !registry.is_empty() && !registry.contains('/'));
        let (registry, url) = named.unwrap_or((DOCKER_HUB, text));
        let mut url = address(url).map_err(|_| "expected a URL that starts with https:// or http://")?;
        if url.authority().contains('@') || url.query().is_some() || url.fragment().is_some() {
            return Err("the URL of a mirror cannot have credentials, a query or a fragment");
        }
        url.set_path(&format!("{}/", url.path().trim_end_matches('/')));
        Ok(Self { registry: canonical(registry).to_owned(), url })
    }
}

/// A server that implements the distribution API.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Endpoint {
    /// The API root, which ends in `/v2/`.
    pub(super) url: Url,
    /// The same root over plain HTTP, if the endpoint may fall back to it.
    pub(super) fallback: Option<Url>,
    /// Whether any server certificate is accepted.
    pub(super) is_insecure: bool,
    /// The directory of its CAs and client certificates.
    pub(super) certs_dir: Option<PathBuf>,
}

impl RegistryOptions {
    /// The endpoint of a registry (`HOST` or `HOST:PORT`) itself.
    pub(super) fn origin(&self, registry: &str) -> Result<Endpoint, ImageError> {
        let name = canonical(registry);
        let host = if name == DOCKER_HUB { DOCKER_HUB_HOST } else { name };
        let endpoint = self.endpoint(name, address(&format!("https://{host}/v2/"))?);
        let fallback = endpoint.is_insecure.then(|| address(&format!("http://{host}/v2/"))).transpose()?;
        Ok(Endpoint { fallback, ..endpoint })
    }

    /// The endpoints of a registry's mirrors.
    pub(super) fn mirrors_of(&self, registry: &str) -> Vec<Endpoint> {
        let mirrors = self.mirrors.iter().filter(|mirror| mirror.registry == canonical(registry));
        mirrors.filter_map(|mirror| Some(self.endpoint(mirror.url.authority(), mirror.url.join("v2/").ok()?))).collect()
    }

    fn endpoint(&self, name: &str, url: Url) -> Endpoint {
        let host = url.host_str().unwrap_or_default();
        let ip = host.trim_matches(['[', ']']).parse::<IpAddr>().ok();
        let covers = |listed: &String| match listed.parse::<Cidr>() {
            Ok(range) => ip.is_some_and(|ip| range.contains(ip)),
            Err(_) => canonical(listed.trim_start_matches("http://").trim_start_matches("https://")) == name,
        };
        let is_loopback = host == "localhost" || ip.is_some_and(|ip| ip.is_loopback());
        let is_insecure = is_loopback || self.insecure.iter().any(covers);
        Endpoint { url, fallback: None, is_insecure, certs_dir: self.certs_dir.as_ref().map(|all| all.join(name)) }
    }
}

fn canonical(registry: &str) -> &str {
    if registry == DOCKER_HUB_HOST { DOCKER_HUB } else { registry }
}

/// Parses an HTTP or HTTPS URL.
pub(super) fn address(text: &str) -> Result<Url, ImageError> {
    let url = Url::parse(text).ok().filter(|url| url.has_host() && matches!(url.scheme(), "http" | "https"));
    url.ok_or_else(|| ImageError::Address { address: text.to_owned() })
}
