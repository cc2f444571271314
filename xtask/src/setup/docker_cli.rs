//! Installs the newest docker CLI from conda-forge, below `target`. The oldest is Debian's.

use std::path::PathBuf;

use anyhow::{Context as _, Result};

use crate::{command, workspace};

/// Raise it when conda-forge has a newer one.
pub(super) const VERSION: &str = "29.5.2";

fn prefix() -> PathBuf {
    workspace::target().join("docker-cli")
}

/// Whether it is missing or outdated, and micromamba is there to install it.
pub(super) fn is_due() -> bool {
    let version = command::read(command::program(prefix().join("bin/docker")).arg("--version"));
    !version.is_ok_and(|version| version.contains(VERSION)) && command::find("micromamba").is_some()
}

pub(super) fn install() -> Result<()> {
    let mut create = command::program("micromamba");
    create.args(["create", "--quiet", "--yes", "--channel", "conda-forge", "--prefix"]).arg(prefix());
    command::run(create.arg(format!("docker-cli={VERSION}")))
        .context("micromamba failed to install the docker CLI: check that conda-forge is reachable")
}
