//! Compiles eBPF programs. Build scripts include this file as a module.

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::{env, fs, io};

use anyhow::Context as _;
use aya_build::{Package, Toolchain, build_ebpf};

/// Names the pinned toolchain, which aya-build requests from rustup.
const TOOLCHAIN: &str = include_str!("../rust-toolchain.toml");
/// The command that installs bpf-linker, and the packages that it needs.
const LINKER: &str = "LLVM_PREFIX=/usr/lib/llvm-22 cargo install bpf-linker --version 0.13.0 --locked \
    --no-default-features --features llvm-22";
const LLVM: &str = "llvm-22-dev libpolly-22-dev libzstd-dev";
/// `NAME=VALUE` lines for the environment of the cargo that aya-build starts.
const CODEGEN: &str = include_str!("codegen.env");

/// Compiles the programs of a package in this folder, and puts the object into `OUT_DIR`.
pub(crate) fn build(name: &str, root_dir: &str) -> anyhow::Result<()> {
    let channel = TOOLCHAIN
        .lines()
        .find_map(|line| line.strip_prefix("channel = "))
        .context("rust-toolchain.toml names no channel")?
        .trim_matches('"');
    if let Some(missing) = missing(channel) {
        // cargo fails with this one line, without the build script's output.
        println!("cargo::error={missing}");
        return Ok(());
    }
    let codegen = CODEGEN.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.split_once('='));
    for (name, value) in codegen.chain([("RUSTC_BOOTSTRAP", "1")]) {
        #[expect(unsafe_code, reason = "aya-build takes its settings from the environment")]
        // SAFETY: a build script has one thread here.
        unsafe {
            env::set_var(name, value)
        };
    }
    share_folder(name).context("failed to share target/ebpf")?;
    build_ebpf([Package { name, root_dir, ..Default::default() }], Toolchain::Custom(channel))
        .context("building the eBPF programs failed")
}

/// The first missing build tool, with an install command that also works outside a checkout.
fn missing(channel: &str) -> Option<String> {
    let said = |program: &str, arguments: &[&str]| {
        let mut command = Command::new(program);
        let output =
            command.args(arguments).stderr(Stdio::null()).output().ok().filter(|output| output.status.success());
        output.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    let Some(sysroot) = said("rustup", &["run", channel, "rustc", "--print", "sysroot"]) else {
        return Some(format!(
            "the kernel programs need Rust {channel} by rustup: `rustup toolchain install {channel} --component rust-src`"
        ));
    };
    if !PathBuf::from(sysroot).join("lib/rustlib/src/rust/library/core/Cargo.toml").exists() {
        return Some(format!("rust-src is missing: `rustup component add --toolchain {channel} rust-src`"));
    }
    if said("bpf-linker", &["--version"]).is_none() {
        return Some(format!("bpf-linker is missing: `{LINKER}`, after `apt-get install {LLVM}` or the like"));
    }
    None
}

/// Makes aya-build share `target/ebpf` with `cargo xtask build-ebpf`, so that `core` is compiled once for all profiles and packages.
fn share_folder(package: &str) -> anyhow::Result<()> {
    let out = PathBuf::from(env::var_os("OUT_DIR").context("cargo names no OUT_DIR")?);
    // cargo marks the root of its target directory.
    let target = out.ancestors().find(|folder| folder.join("CACHEDIR.TAG").exists());
    let Some(shared) = target.map(|target| target.join("ebpf")) else { return Ok(()) };
    let folders = out.join("aya-build/target");
    let own = folders.join(package);
    if fs::read_link(&own).is_ok_and(|to| to == shared) {
        return Ok(());
    }
    fs::create_dir_all(&shared)?;
    #[expect(clippy::disallowed_methods, reason = "only cargo writes there")]
    match fs::remove_dir_all(&own) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error.into()),
        _ => {}
    }
    fs::create_dir_all(folders)?;
    Ok(std::os::unix::fs::symlink(shared, own)?)
}
