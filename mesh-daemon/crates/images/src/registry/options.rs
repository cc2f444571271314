//! Registry settings, and the endpoints that follow from them.

use std::net::IpAddr;
use std::path::PathBuf;
use std::str::FromStr;

use mesh_base::cidr::Cidr;
use reqwest::Url;

use crate::ImageError;

/// Docker Hub's name in references.
pub const DOCKER_HUB: &str = "docker.io";
/// The host from which Docker pulls. Proxies that admit Docker Hub know it by this name.
const DOCKER_HUB_HOST: &str = "registry-1.docker.io";
/// Docker Hub's name in logins.
const DOCKER_HUB_INDEX: &str = "index.docker.io";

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
    /// The API root over plain HTTP, if the endpoint may fall back to it.
    pub(super) fallback: Option<Url>,
    /// Whether any server certificate is accepted.
    pub(super) is_insecure: bool,
    /// The directory of its CAs and client certificates.
    pub(super) certs_dir: Option<PathBuf>,
}

impl RegistryOptions {
    /// The endpoint of a registry (`HOST` or `HOST:PORT`) itself.
    pub(super) async fn origin(&self, registry: &str) -> Result<Endpoint, ImageError> {
        let name = canonical(registry);
        let host = if name == DOCKER_HUB { DOCKER_HUB_HOST } else { name };
        let endpoint = self.endpoint(name, address(&format!("https://{host}/v2/"))?).await;
        let fallback = endpoint.is_insecure.then(|| address(&format!("http://{host}/v2/"))).transpose()?;
        Ok(Endpoint { fallback, ..endpoint })
    }

    /// The endpoints of a registry's mirrors.
    pub(super) async fn mirrors_of(&self, registry: &str) -> Vec<Endpoint> {
        let mut endpoints = Vec::new();
        for mirror in self.mirrors.iter().filter(|mirror| mirror.registry == canonical(registry)) {
            if let Ok(root) = mirror.url.join("v2/") {
                endpoints.push(self.endpoint(mirror.url.authority(), root).await);
            }
        }
        endpoints
    }

    async fn endpoint(&self, name: &str, url: Url) -> Endpoint {
        let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
        let is_loopback = host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
        // As for Docker, a range covers the names that lead into it.
        let has_range = self.insecure.iter().any(|listed| listed.parse::<Cidr>().is_ok());
        let addresses = if has_range { resolve(host).await } else { Vec::new() };
        let covers = |listed: &String| match listed.parse::<Cidr>() {
            Ok(range) => addresses.iter().any(|ip| range.contains(*ip)),
            Err(_) => canonical(listed.trim_start_matches("http://").trim_start_matches("https://")) == name,
        };
        let is_insecure = is_loopback || self.insecure.iter().any(covers);
        Endpoint { url, fallback: None, is_insecure, certs_dir: self.certs_dir.as_ref().map(|all| all.join(name)) }
    }
}

/// Nothing if the lookup fails: the registry then needs a valid certificate.
async fn resolve(host: &str) -> Vec<IpAddr> {
    tokio::net::lookup_host((host, 0)).await.into_iter().flatten().map(|found| found.ip()).collect()
}

fn canonical(registry: &str) -> &str {
    if [DOCKER_HUB_HOST, DOCKER_HUB_INDEX].contains(&registry) { DOCKER_HUB } else { registry }
}

/// Parses an HTTP or HTTPS URL.
pub(super) fn address(text: &str) -> Result<Url, ImageError> {
    let url = Url::parse(text).ok().filter(|url| url.has_host() && matches!(url.scheme(), "http" | "https"));
    url.ok_or_else(|| ImageError::Address { address: text.to_owned() })
}
