//! Installs tools from PyPI, each in a virtual environment of its own below `target`.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result};

use super::packages::Purpose;
use crate::{command, workspace};

/// Debian's: others may lack venv.
const PYTHON: &str = "/usr/bin/python3";

/// A list of packages, installed together.
pub(crate) struct Environment {
    /// Its folder below `target`.
    folder: &'static str,
    /// What is installed, each at one exact version.
    requirements: &'static str,
    pub(super) name: &'static str,
    pub(super) why: &'static str,
    /// The first purpose that needs it.
    pub(super) purpose: Purpose,
    /// Whether it is mandatory for its purpose.
    pub(super) must: bool,
}

/// The C compiler of `cargo xtask dist`.
pub(crate) const ZIG: Environment = Environment {
    folder: "zig",
    requirements: "xtask/src/dist/requirements.txt",
    name: "ziglang",
    why: "cross-compiles C",
    purpose: Purpose::Dist,
    must: true,
};

/// The clients of the long tests. Only `cargo xtask test --long` installs them, because they take 300 MiB.
pub(crate) const ANSIBLE: Environment = Environment {
    folder: "ansible",
    requirements: "tests/netns/swarm/clients/requirements.txt",
    name: "ansible",
    why: "drives real nodes in the long tests",
    purpose: Purpose::Test,
    must: true,
};

pub(super) const ENVIRONMENTS: &[Environment] = &[
    Environment {
        folder: "clients",
        requirements: "tests/cli/clients/requirements.txt",
        name: "docker-py",
        why: "a client that tests drive a manager with",
        purpose: Purpose::Test,
        // One test needs it, which fails without it and says why.
        must: false,
    },
    ZIG,
];

impl Environment {
    pub(crate) fn folder(&self) -> PathBuf {
        workspace::target().join(self.folder)
    }

    /// Installs it if it is missing or outdated.
    pub(crate) fn ensure(&self) -> Result<()> {
        if self.is_installed()? { Ok(()) } else { self.install() }
    }

    fn wanted(&self) -> Result<String> {
        let path = workspace::root().join(self.requirements);
        fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))
    }

    /// Is it there, at the versions that are asked for?
    pub(super) fn is_installed(&self) -> Result<bool> {
        // The list is put beside what was installed from it, last.
        let installed = fs::read_to_string(self.folder().join("requirements.txt")).unwrap_or_default();
        Ok(installed == self.wanted()?)
    }

    pub(super) fn install(&self) -> Result<()> {
        let folder = self.folder();
        command::run(command::program(PYTHON).args(["-m", "venv", "--clear"]).arg(&folder))
            .with_context(|| format!("make a Python environment in {}", folder.display()))?;
        let mut pip = command::program(folder.join("bin/pip"));
        pip.args(["install", "--quiet", "--no-compile", "--disable-pip-version-check", "--requirement"]);
        command::run(pip.arg(workspace::root().join(self.requirements))).with_context(|| {
            format!("pip failed to install {} (see its output above): check that PyPI is reachable", self.name)
        })?;
        fs::write(folder.join("requirements.txt"), self.wanted()?).context("record the installed versions")
    }
}
