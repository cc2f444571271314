//! Installs packages of conda-forge below `target`, on machines that have micromamba.

use std::path::PathBuf;

use anyhow::{Context as _, Result};

use crate::{command, workspace};

/// Raise it when conda-forge has a newer one. The oldest CLI that tests run is Debian's.
pub(super) const DOCKER_VERSION: &str = "29.5.2";
pub(super) const DOCKER_PACKAGE: &str = "docker-cli";
const TRAEFIK_VERSION: &str = "3.7.1";

pub(super) fn is_available() -> bool {
    command::find("micromamba").is_some()
}

pub(super) fn program(package: &str, name: &str) -> PathBuf {
    workspace::target().join(package).join("bin").join(name)
}

/// Whether the newest docker CLI is missing or outdated, and can be installed.
pub(super) fn is_docker_due() -> bool {
    let version = command::read(command::program(program(DOCKER_PACKAGE, "docker")).arg("--version"));
    !version.is_ok_and(|version| version.contains(DOCKER_VERSION)) && is_available()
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
