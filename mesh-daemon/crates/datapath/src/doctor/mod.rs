//! Host diagnostics: checks the requirements of a node and suggests fixes.
//!
//! Read-only: nothing is attached or changed. `node` adds the checks between nodes.

pub mod netfilter;

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::Pins;
use crate::features::{self, Feature};
use crate::preflight::{Host, PreflightError};

pub use mesh_base::finding::{Finding, Level};

/// Below this free space a manager may fail to write its Raft log.
const MIN_FREE_BYTES: u64 = 16 << 20;
/// Below this free space an image may not fit.
const LOW_FREE_BYTES: u64 = 512 << 20;

/// Runs the checks that need no daemon. `oci_runtime` is the one that the daemon was given. May block.
pub fn machine(pins: &Pins, oci_runtime: Option<&Path>) -> Vec<Finding> {
    let host = Host::inspect(pins.root());
    let mut findings = kernel(&host, pins);
    findings.push(tc());
    findings.push(match features::missing().join(", ").as_str() {
        "" => Finding::ok("kernel features", "all supported"),
        missing => Finding::ok("kernel features", format!("using fallbacks for {missing}")),
    });
    findings.push(jit(std::fs::read_to_string("/proc/sys/net/core/bpf_jit_enable").ok().as_deref()));
    findings.push(overlay(&std::fs::read_to_string("/proc/filesystems").unwrap_or_default()));
    findings.push(runtime(oci_runtime));
    findings
}

/// Checks the free space of the state directory. Reserved blocks count, since the daemon runs as root.
pub fn disk(folder: &Path) -> Finding {
    let stat = match rustix::fs::statvfs(folder) {
        Ok(stat) => stat,
        Err(errno) => {
            return Finding::warning("disk", format!("failed to stat {}: {errno}", folder.display()), "");
        }
    };
    // ext4 reports up to 4,096 blocks as free that even root cannot use.
    let free = stat.f_bfree.saturating_sub(4096).max(stat.f_bavail);
    // File systems without an inode limit report a total of zero inodes.
    free_space(folder, free.saturating_mul(stat.f_frsize), stat.f_files > 0 && stat.f_ffree == 0)
}

fn free_space(folder: &Path, free: u64, no_files: bool) -> Finding {
    let (found, fix) =
        (format!("{} has {} MiB free", folder.display(), free >> 20), "`docker system df` shows the disk usage");
    match free {
        _ if no_files => {
            let found = format!("{} has no free inodes (`df -i`)", folder.display());
            Finding::broken("disk", found, "remove images and containers")
        }
        ..MIN_FREE_BYTES => {
            Finding::broken("disk", found, format!("remove images (`docker image prune`) or containers; {fix}"))
        }
        MIN_FREE_BYTES..LOW_FREE_BYTES => Finding::warning("disk", found, fix),
        _ => Finding::ok("disk", found),
    }
}

/// Runs the data path's preflight checks, with the same messages as at daemon start-up.
fn kernel(host: &Host, pins: &Pins) -> Vec<Finding> {
    let unfit = host.unfit(pins.root());
    let about = |check: &str, good: String, is: fn(&PreflightError) -> bool| match unfit.iter().find(|it| is(it)) {
        None => Finding::ok(check, good),
        Some(wrong) => {
            let text = wrong.to_string();
            let (found, fix) = text.split_once(": ").unwrap_or((&text, ""));
            Finding::broken(check, found, fix)
        }
    };
    vec![
        about("kernel", host.release.clone(), |it| matches!(it, PreflightError::Kernel { .. })),
        about("capabilities", "sufficient".to_owned(), |it| matches!(it, PreflightError::Capabilities { .. })),
        about("btf", "available".to_owned(), |it| matches!(it, PreflightError::Btf)),
        about("bpffs", pins.root().display().to_string(), |it| matches!(it, PreflightError::Bpffs { .. })),
    ]
}

fn tc() -> Finding {
    if Feature::Tcx.is_present() {
        return Finding::ok("tc", "this kernel has TCX");
    }
    Finding::ok("tc", "clsact: this kernel has no TCX (added in Linux 6.6)")
}

/// Checks the BPF JIT compiler, without which the programs are interpreted.
fn jit(value: Option<&str>) -> Finding {
    match value.map(str::trim) {
        // The sysctl is absent where the JIT cannot be switched.
        None => Finding::ok("bpf jit", "always on"),
        Some("0") => Finding::warning(
            "bpf jit",
            "off: packet processing is many times slower",
            "run `sysctl net.core.bpf_jit_enable=1`",
        ),
        Some(_) => Finding::ok("bpf jit", "on"),
    }
}

fn overlay(filesystems: &str) -> Finding {
    let is_supported = filesystems.lines().any(|line| line.split_whitespace().last() == Some("overlay"));
    if is_supported {
        return Finding::ok("overlayfs", "available");
    }
    Finding::broken(
        "overlayfs",
        "not in /proc/filesystems: container root file systems cannot be mounted",
        "run `modprobe overlay`",
    )
}

/// The given OCI runtime, or the first that is installed.
fn runtime(given: Option<&Path>) -> Finding {
    let found = given.map(Path::to_owned).or_else(|| ["runc", "crun", "youki"].iter().find_map(|name| in_path(name)));
    let Some(program) = found else {
        let fix = "install runc (Debian: `apt-get install runc`), crun or youki";
        return Finding::broken("runtime", "no OCI runtime in PATH: no task can run", fix);
    };
    match Command::new(&program).arg("--version").output() {
        Ok(output) if output.status.success() => {
            let version = String::from_utf8_lossy(&output.stdout).lines().next().unwrap_or_default().to_owned();
            Finding::ok("runtime", format!("{} ({version})", program.display()))
        }
        Ok(output) => Finding::broken(
            "runtime",
            format!("{} --version failed with {}", program.display(), output.status),
            "reinstall the runtime",
        ),
        Err(error) => Finding::broken("runtime", format!("{}: {error}", program.display()), "reinstall the runtime"),
    }
}

fn in_path(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    std::env::split_paths(&path).map(|folder| folder.join(name)).find(|file| is_program(file))
}

fn is_program(file: &Path) -> bool {
    use std::os::unix::fs::PermissionsExt as _;
    file.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.permissions().mode() & 0o111 != 0)
}

#[cfg(test)]
mod tests;
