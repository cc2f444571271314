//! Makes what is installed on machines without a compiler, in `target/dist`: for each kind of machine static programs in a
//! `.deb`, an `.rpm` and a tarball, and the checksums of all.
//!
//! What lies where is said once, in the manifest of mesh-daemon, for cargo-deb; the other two have the same files.

mod rpm;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow};
use clap::{Args, ValueEnum};

use crate::{command, folder, setup, workspace};

/// Arguments of `cargo xtask dist`.
#[derive(Args)]
pub(crate) struct Dist {
    /// Architectures to build for (default: all).
    #[arg(value_enum)]
    machines: Vec<Machine>,
}

/// A CPU architecture, named as by `uname -m`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Machine {
    #[value(name = "x86_64", alias = "amd64", alias = "x86-64")]
    X86_64,
    #[value(name = "aarch64", alias = "arm64")]
    Aarch64,
}

impl Machine {
    /// musl, linked statically: such a program runs on every distribution.
    fn target(self) -> &'static str {
        match self {
            Self::X86_64 => "x86_64-unknown-linux-musl",
            Self::Aarch64 => "aarch64-unknown-linux-musl",
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::X86_64 => "x86_64",
            Self::Aarch64 => "aarch64",
        }
    }

    /// The host's architecture.
    fn here() -> Result<Self> {
        let all = Self::value_variants();
        let here = all.iter().find(|machine| machine.name() == std::env::consts::ARCH);
        here.copied().with_context(|| {
            format!(
                "packages are made on {}",
                all.iter().map(|machine| machine.name()).collect::<Vec<_>>().join(" and ")
            )
        })
    }
}

impl Dist {
    /// Builds the packages for the host's architecture and returns the path of the `.deb`.
    pub(crate) fn for_this_machine() -> Result<PathBuf> {
        Self { machines: vec![Machine::here()?] }.run()?;
        let made =
            files(&folder())?.into_iter().find(|file| file.extension().is_some_and(|extension| extension == "deb"));
        made.context("no .deb was made")
    }

    pub(crate) fn run(self) -> Result<()> {
        setup::ensure(setup::Purpose::Dist)?;
        let here = Machine::here()?;
        let machines = if self.machines.is_empty() { Machine::value_variants().to_vec() } else { self.machines };
        let dist = folder();
        folder::remove(&dist)?;
        // The manual pages come from a program that runs here.
        let others = machines.iter().copied().filter(|machine| *machine != here);
        build(std::iter::once(here).chain(others))?;
        let pages = dist.join("pages");
        command::run(command::program(programs(here).join("meshd")).arg("pages").arg(&pages))?;
        for machine in machines {
            package(machine, &dist)?;
        }
        folder::remove(&pages)?;
        sum(&dist)
    }
}

/// The output directory, which mesh-daemon's manifest also names.
fn folder() -> PathBuf {
    workspace::root().join("target/dist")
}

/// cargo's output directory for an architecture.
fn programs(machine: Machine) -> PathBuf {
    workspace::target().join(machine.target()).join("release")
}

/// Compiles both programs without symbols and debug information.
fn build(machines: impl Iterator<Item = Machine>) -> Result<()> {
    let zig = setup::ZIG.folder().join("lib");
    let zig = fs::read_dir(&zig).with_context(|| format!("look into {}", zig.display()))?;
    let mut zig = zig.flatten().map(|python| python.path().join("site-packages/ziglang/zig"));
    let zig = zig
        .find(|program| program.exists())
        .context("zig is missing from its virtual environment: remove target/zig")?;
    let mut cargo = command::cargo();
    cargo.args(["zigbuild", "--release", "--locked", "--package", "mesh-daemon", "--bins"]);
    machines.for_each(|machine| {
        cargo.args(["--target", machine.target()]);
    });
    command::run(cargo.env("CARGO_ZIGBUILD_ZIG_PATH", zig).env("CARGO_PROFILE_RELEASE_STRIP", "symbols"))
}

/// Builds the `.deb`, the `.rpm` and the tarball for an architecture.
fn package(machine: Machine, dist: &Path) -> Result<()> {
    let made = dist.join("made");
    let mut deb = command::cargo();
    deb.args(["deb", "--no-build", "--no-strip", "--package", "mesh-daemon", "--target", machine.target(), "--output"]);
    command::run(deb.arg(&made))?;
    let [deb] = files(&made)?.try_into().map_err(|found| anyhow!("cargo-deb left {found:?}, not one package"))?;
    let tree = dist.join("tree");
    command::run(command::program("dpkg-deb").arg("--extract").arg(&deb).arg(&tree))?;
    rpm::make(machine.target(), &tree, &made)?;
    let tarball = made.join(format!("mesh-{}-{}.tar.gz", env!("CARGO_PKG_VERSION"), machine.name()));
    let mut tar = command::program("tar");
    // tar would write over what the administrator has set.
    tar.arg(r"--transform=s,/meshd\.toml$,&.example,");
    // Equal files make an equal tarball, whoever packs them.
    tar.args(["--create", "--gzip", "--sort=name", "--owner=0", "--group=0", "--numeric-owner", "--file"]);
    command::run(tar.arg(tarball).arg("--directory").arg(&tree).arg("."))?;
    for file in files(&made)? {
        let to = dist.join(file.file_name().unwrap_or_default());
        fs::rename(&file, &to).with_context(|| format!("move {}", file.display()))?;
    }
    folder::remove(&made)?;
    folder::remove(&tree)
}

/// Writes the checksums and lists the artefacts.
fn sum(dist: &Path) -> Result<()> {
    let packages = files(dist)?;
    let names = packages.iter().filter_map(|file| file.file_name());
    let sums = command::read(command::program("sha256sum").current_dir(dist).args(names))?;
    fs::write(dist.join("SHA256SUMS"), sums).context("write SHA256SUMS")?;
    println!("packages in {}", dist.display());
    for file in packages {
        let size = fs::metadata(&file).with_context(|| format!("look at {}", file.display()))?.len();
        println!("  {:>5.1} MB  {}", size as f64 / 1e6, file.file_name().unwrap_or_default().display());
    }
    Ok(())
}

/// The entries of a directory, by name.
fn files(folder: &Path) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(folder).with_context(|| format!("look into {}", folder.display()))?;
    let mut files: Vec<_> = entries.flatten().map(|entry| entry.path()).collect();
    files.sort();
    Ok(files)
}
