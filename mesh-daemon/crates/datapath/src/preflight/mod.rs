//! Preflight checks of the host, run before anything is loaded. Each check names the cause and the fix.

use std::fs;
use std::path::{Path, PathBuf};

use nix::sys::statfs::{BPF_FS_MAGIC, statfs};

use super::features::Feature;

/// Capabilities needed, by the number that `linux/capability.h` gives them.
const CAPABILITIES: &[(&str, u32)] = &[("CAP_NET_ADMIN", 12), ("CAP_PERFMON", 38), ("CAP_BPF", 39)];
/// Stands for CAP_BPF and CAP_PERFMON too.
const CAP_SYS_ADMIN: u32 = 21;

/// A host that cannot run the programs.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum PreflightError {
    /// Too little privilege.
    #[error("missing {missing}: run meshd as root, or give it these capabilities")]
    Capabilities {
        /// Their names.
        missing: String,
    },
    /// Too old.
    #[error(
        "kernel {release} loads no BPF program with compare-and-swap: run 5.15 or newer, on arm64 5.18 (Ubuntu 22.04 has it as \
         linux-generic-hwe-22.04)"
    )]
    Kernel {
        /// What `uname -r` says.
        release: String,
    },
    /// No type information.
    #[error(
        "no BTF at {BTF}: run a kernel built with CONFIG_DEBUG_INFO_BTF=y. Raspberry Pi OS has none, but Ubuntu and Debian for that board have"
    )]
    Btf,
    /// No bpffs.
    #[error("{} is not on a bpffs: mount one with `mount -t bpf bpf /sys/fs/bpf`", path.display())]
    Bpffs {
        /// Where the pins should go.
        path: PathBuf,
    },
}

const BTF: &str = "/sys/kernel/btf/vmlinux";

/// What the checks look at.
#[derive(Clone, Debug)]
pub struct Host {
    /// Effective capabilities as a bit set.
    pub capabilities: u64,
    /// `uname -r`.
    pub release: String,
    /// Does it load programs with compare-and-swap, the newest of what all of ours need?
    pub atomics: bool,
    /// Is there kernel type information?
    pub btf: bool,
    /// Is the pin directory, or its nearest existing parent, on a bpffs?
    pub bpffs: bool,
}

impl Host {
    /// Inspects this host; pins will go below `pins`.
    pub fn inspect(pins: &Path) -> Self {
        Self {
            capabilities: effective_capabilities().unwrap_or(0),
            release: release(),
            atomics: Feature::Atomics.is_present(),
            btf: Path::new(BTF).exists(),
            bpffs: on_bpffs(pins),
        }
    }

    /// Can the programs run here?
    ///
    /// # Errors
    /// The first thing that is missing.
    pub fn check(&self, pins: &Path) -> Result<(), PreflightError> {
        self.unfit(pins).into_iter().next().map_or(Ok(()), Err)
    }

    /// Everything that is missing.
    pub fn unfit(&self, pins: &Path) -> Vec<PreflightError> {
        let mut unfit = Vec::new();
        let has = |bit: u32| self.capabilities & (1 << bit) != 0;
        let missing: Vec<_> = CAPABILITIES
            .iter()
            .filter(|(name, bit)| !has(*bit) && (*name == "CAP_NET_ADMIN" || !has(CAP_SYS_ADMIN)))
            .map(|(name, _)| *name)
            .collect();
        if !missing.is_empty() {
            unfit.push(PreflightError::Capabilities { missing: missing.join(", ") });
        } else if !self.atomics {
            unfit.push(PreflightError::Kernel { release: self.release.clone() });
        }
        if !self.btf {
            unfit.push(PreflightError::Btf);
        }
        if !self.bpffs {
            unfit.push(PreflightError::Bpffs { path: pins.to_owned() });
        }
        unfit
    }
}

fn release() -> String {
    nix::sys::utsname::uname().map(|name| name.release().to_string_lossy().into_owned()).unwrap_or_default()
}

fn effective_capabilities() -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("CapEff:"))?;
    u64::from_str_radix(line.trim(), 16).ok()
}

fn on_bpffs(path: &Path) -> bool {
    path.ancestors()
        .find(|ancestor| ancestor.exists())
        .and_then(|existing| statfs(existing).ok())
        .is_some_and(|fs| fs.filesystem_type() == BPF_FS_MAGIC)
}

#[cfg(test)]
mod tests;
