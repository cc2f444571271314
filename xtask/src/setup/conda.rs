//! Installs packages of conda-forge below `target`, on machines that have micromamba.

use std::path::PathBuf;

use anyhow::{Context as _, Result};

use crate::{command, workspace};

/// A program that tests run where it is installed.
pub(super) struct Client {
    pub(super) package: &'static str,
    /// Raise it when conda-forge has a newer one.
    pub(super) version: &'static str,
    pub(super) why: &'static str,
}

const CLIENTS: [Client; 3] = [
    Client { package: "caddy", version: "2.11.2", why: "the proxy for sites, in the version of its default image" },
    Client { package: "docker-cli", version: "29.5.2", why: "the newest CLI that tests run" },
    Client { package: "docker-compose", version: "5.5.1", why: "judges extends and include" },
];
const TRAEFIK_VERSION: &str = "3.7.1";

pub(super) fn is_available() -> bool {
    command::find("micromamba").is_some()
}

pub(super) fn program(package: &str, name: &str) -> PathBuf {
    workspace::target().join(package).join("bin").join(name)
}

/// Those that are missing or outdated, and can be installed.
pub(super) fn due() -> Vec<&'static Client> {
    // Not every program knows its version.
    let is_installed = |Client { package, version, .. }: &Client| {
        let records = std::fs::read_dir(workspace::target().join(package).join("conda-meta")).into_iter().flatten();
        records.flatten().any(|it| it.file_name().to_string_lossy().starts_with(&format!("{package}-{version}-")))
    };
    CLIENTS.iter().filter(|client| !is_installed(client) && is_available()).collect()
}

/// Installs Traefik for the benchmark, if that is possible here.
pub(crate) fn traefik() -> Result<Option<PathBuf>> {
    is_available().then(|| install("traefik", TRAEFIK_VERSION).map(|()| program("traefik", "traefik"))).transpose()
}

pub(super) fn install(package: &str, version: &str) -> Result<()> {
    let mut create = command::program("micromamba");
    create.args(["create", "--quiet", "--yes", "--channel", "conda-forge", "--prefix"]);
    command::run(create.arg(workspace::target().join(package)).arg(format!("{package}={version}")))
        .with_context(|| format!("micromamba failed to install {package}: check that conda-forge is reachable"))
}
