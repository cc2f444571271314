//! Finds the daemon as the docker CLI does: by `--host` and `DOCKER_HOST`, or by a context.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use serde_json::Value;
use sha2::{Digest as _, Sha256};

use super::ssh::Ssh;
use super::tls::Tls;
use crate::docker_config;

/// Default socket of meshd.
pub(crate) const DEFAULT_HOST: &str = "unix:///run/mesh/docker.sock";
/// One of them exists on a node.
const NODE_DIRS: [&str; 2] = ["/run/mesh", "/var/lib/mesh"];

/// A way to a daemon.
pub(super) enum Address {
    Unix(PathBuf),
    Tcp(String),
    Tls(Tls),
    Ssh(Box<Ssh>),
}

pub(super) struct Endpoint {
    /// The URL, for messages.
    pub(super) host: String,
    pub(super) address: Address,
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

fn of_context(name: String) -> Option<String> {
    (name != "default").then(|| format!("context://{name}"))
}

/// The daemon that the options and the environment name. On a node, the docker CLI's current context does not count: it may lead to
/// a Docker Engine beside mesh.
pub(crate) fn select(host: Option<String>, context: Option<String>) -> String {
    let is_node = NODE_DIRS.iter().any(|folder| Path::new(folder).exists());
    let selected = match (host, context) {
        (Some(host), _) => Some(host),
        (None, Some(context)) => of_context(context),
        (None, None) if is_node => variable("DOCKER_HOST").or_else(|| of_context(variable("DOCKER_CONTEXT")?)),
        (None, None) => of_docker(),
    };
    selected.unwrap_or_else(|| DEFAULT_HOST.to_owned())
}

/// The daemon that the docker CLI would use, unless that is its default.
pub(crate) fn of_docker() -> Option<String> {
    variable("DOCKER_HOST").or_else(|| of_context(variable("DOCKER_CONTEXT").or_else(docker_config::current_context)?))
}

impl Endpoint {
    pub(super) fn new(selected: &str) -> Result<Self> {
        let (host, certificates) = match selected.strip_prefix("context://") {
            Some(name) => read_context(name)?,
            None => {
                let has_tls = selected.starts_with("https://")
                    || variable("DOCKER_TLS_VERIFY").or_else(|| variable("DOCKER_TLS")).is_some();
                let folder = variable("DOCKER_CERT_PATH").map(PathBuf::from).or_else(docker_config::folder);
                (selected.to_owned(), has_tls.then(|| folder.unwrap_or_default()))
            }
        };
        let address = match (host.split_once("://"), certificates) {
            (Some(("unix", path)), _) => Address::Unix(path.into()),
            (Some(("ssh", target)), _) => {
                Address::Ssh(Box::new(Ssh::new(target).with_context(|| format!("invalid host \"{host}\""))?))
            }
            (Some(("tcp" | "https", address)), Some(folder)) => {
                Address::Tls(Tls::new(address.trim_end_matches('/'), &folder)?)
            }
            (Some(("tcp" | "http", address)), _) => Address::Tcp(address.to_owned()),
            (None, _) if host.split_once(':').is_some_and(|(_, ip)| ip.parse::<std::net::IpAddr>().is_ok()) => {
                bail!(
                    "invalid host \"{host}\": --host names the daemon; a service gets a line in /etc/hosts by --host-add"
                )
            }
            _ => bail!("invalid host \"{host}\": expected unix://PATH, tcp://ADDRESS:PORT or ssh://USER@HOST"),
        };
        Ok(Self { host, address })
    }
}

/// The URL of a context, and the folder of its certificates if it has some.
fn read_context(name: &str) -> Result<(String, Option<PathBuf>)> {
    let (contexts, id) =
        (docker_config::folder().unwrap_or_default().join("contexts"), hex::encode(Sha256::digest(name)));
    let file = contexts.join("meta").join(&id).join("meta.json");
    let bytes =
        std::fs::read(&file).with_context(|| format!("context \"{name}\" not found: see `docker context ls`"))?;
    let meta: Value = serde_json::from_slice(&bytes).with_context(|| format!("read {}", file.display()))?;
    let host =
        meta["Endpoints"]["docker"]["Host"].as_str().with_context(|| format!("context \"{name}\" has no host"))?;
    Ok((host.to_owned(), Some(contexts.join("tls").join(id).join("docker")).filter(|folder| folder.exists())))
}
