//! The programs that come from crates.io, each at one exact version.

use super::conda;
use super::packages::Purpose;
use crate::build_ebpf::LLVM;
use crate::command;
use anyhow::{Context as _, Result};
use std::env;
use std::path::PathBuf;
use std::process::Command;

/// A program installed with `cargo install`.
pub(super) struct CargoTool {
    pub(super) name: &'static str,
    pub(super) version: &'static str,
    pub(super) why: &'static str,
    /// The first purpose that needs it.
    pub(super) purpose: Purpose,
    features: &'static [&'static str],
    /// conda-forge has this version, which saves minutes where there is micromamba.
    on_conda: bool,
    /// Built against the LLVM of Debian.
    llvm: bool,
    /// cargo's `opt-level`. Most tools run for seconds and would take minutes to optimise.
    opt_level: &'static str,
}

pub(super) const CARGO_TOOLS: &[CargoTool] = &[
    CargoTool {
        name: "bpf-linker",
        version: "0.13.0",
        why: "links the kernel programs; must read the bitcode of rustc 1.95, LLVM 22",
        purpose: Purpose::Build,
        features: &["--no-default-features", "--features", "llvm-22"],
        on_conda: false,
        llvm: true,
        opt_level: "0",
    },
    CargoTool {
        name: "cargo-deny",
        version: "0.19.0",
        why: "checks licences, sources and advisories of dependencies",
        purpose: Purpose::All,
        features: &[],
        on_conda: true,
        llvm: false,
        opt_level: "0",
    },
    CargoTool {
        name: "cargo-zigbuild",
        version: "0.25.0",
        why: "cross-compiles and links",
        purpose: Purpose::Dist,
        features: &[],
        on_conda: false,
        llvm: false,
        opt_level: "0",
    },
    CargoTool {
        name: "cargo-deb",
        version: "3.8.0",
        why: "makes the .deb",
        purpose: Purpose::Dist,
        features: &[],
        on_conda: false,
        llvm: false,
        opt_level: "0",
    },
    CargoTool {
        name: "cargo-generate-rpm",
        version: "0.21.1",
        why: "makes the .rpm",
        purpose: Purpose::Dist,
        features: &[],
        on_conda: false,
        llvm: false,
        // It compresses.
        opt_level: "2",
    },
];

impl CargoTool {
    /// Is exactly this version there?
    pub(super) fn is_installed(&self) -> bool {
        // cargo-deny prints its version only as a subcommand or by itself; both take --version.
        let printed = command::read(command::program(program(self.name)).arg("--version"));
        printed.is_ok_and(|printed| names_version(&printed, self.version))
    }

    pub(super) fn install(&self) -> Result<()> {
        if self.on_conda && conda::is_available() {
            match conda::install(self.name, self.version) {
                Ok(()) => return Ok(()),
                Err(error) => println!("setup: compiles {} instead: {error:#}", self.name),
            }
        }
        command::run(&mut self.install_command()).with_context(|| {
            let hint =
                if self.llvm { "it needs llvm-22-dev, libpolly-22-dev and libzstd-dev, and " } else { "it needs " };
            format!("{} {} does not install; {hint}a network to fetch crates", self.name, self.version)
        })?;
        if !self.is_installed() {
            let at = command::find(self.name).map_or("nowhere".to_owned(), |path| path.display().to_string());
            anyhow::bail!(
                "{} {} is installed, but the search path finds {at}: put cargo's bin folder first in PATH",
                self.name,
                self.version
            );
        }
        Ok(())
    }

    fn install_command(&self) -> Command {
        let mut cargo = command::cargo();
        cargo.args(["install", self.name, "--version", self.version, "--locked", "--force"]);
        cargo.args(self.features);
        for (key, value) in [("OPT_LEVEL", self.opt_level), ("LTO", "off"), ("CODEGEN_UNITS", "16")] {
            cargo.env(format!("CARGO_PROFILE_RELEASE_{key}"), value);
        }
        if self.llvm {
            let path = env::var("PATH").unwrap_or_default();
            cargo.env("LLVM_PREFIX", LLVM).env("PATH", format!("{LLVM}/bin:{path}"));
        }
        cargo
    }
}

/// The tool from conda-forge, else the one in the search path.
pub(crate) fn program(name: &str) -> PathBuf {
    Some(conda::program(name, name)).filter(|path| path.exists()).unwrap_or_else(|| name.into())
}

/// Whether a program's version output contains this version.
fn names_version(printed: &str, version: &str) -> bool {
    printed.split_whitespace().any(|word| word == version)
}

#[cfg(test)]
mod tests {
    use super::{CARGO_TOOLS, names_version};

    #[test]
    fn only_the_exact_version_counts() {
        assert!(names_version("bpf-linker 0.13.0\n", "0.13.0"));
        assert!(!names_version("bpf-linker 0.13.01\n", "0.13.0"));
        assert!(!names_version("bpf-linker 0.10.3\n", "0.13.0"));
        assert!(!names_version("", "0.13.0"));
    }

    /// Who builds without xtask is told how to install it.
    #[test]
    fn the_build_names_the_same_linker() {
        let recipe = include_str!("../../../mesh-ebpf/recipe.rs");
        let linker = CARGO_TOOLS.iter().find(|tool| tool.name == "bpf-linker").unwrap();
        assert!(recipe.contains(&format!("bpf-linker --version {} ", linker.version)));
    }
}
