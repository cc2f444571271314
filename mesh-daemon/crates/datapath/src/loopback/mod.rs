//! Sysctls of `lo` that let replies of services reach host processes. It must accept packets from the node's own
//! addresses and from 127.0.0.1; no external traffic arrives there.
//!
//! The previous values are saved beside the pins as directory names, since a bpffs holds no regular files. A reboot
//! clears them, as it does the sysctls.

use std::path::{Path, PathBuf};
use std::{fs, io};

use tracing::warn;

/// Settings of `lo` (kernel: networking/ip-sysctl), by name.
const SETTINGS: [&str; 2] = ["accept_local", "route_localnet"];
const SYSCTL: &str = "/proc/sys/net/ipv4/conf/lo";

/// Sets the sysctls. A failure is only logged: it affects host processes alone.
pub(super) fn open(memory: &Path) {
    open_in(Path::new(SYSCTL), memory);
}

/// Restores the sysctls.
pub(super) fn close(memory: &Path) {
    close_in(Path::new(SYSCTL), memory);
}

fn open_in(sysctl: &Path, memory: &Path) {
    for setting in SETTINGS {
        if let Err(error) = save_sysctl(sysctl, memory, setting).and_then(|()| fs::write(sysctl.join(setting), "1")) {
            warn!("failed to set {setting} of lo to 1: {error}; host processes cannot reach published ports");
        }
    }
}

fn close_in(sysctl: &Path, memory: &Path) {
    for setting in SETTINGS {
        let Some(value) = saved_value(memory, setting) else { continue };
        if let Err(error) = fs::write(sysctl.join(setting), &value) {
            warn!("failed to restore {setting} of lo to {value}: {error}");
        }
    }
}

/// Saves a sysctl's value, unless one is saved: then the current value is ours.
fn save_sysctl(sysctl: &Path, memory: &Path, setting: &str) -> io::Result<()> {
    if saved_value(memory, setting).is_some() {
        return Ok(());
    }
    let value = fs::read_to_string(sysctl.join(setting))?;
    fs::create_dir_all(saved_path(memory, setting, value.trim()))
}

fn saved_value(memory: &Path, setting: &str) -> Option<String> {
    let values = ["0", "1"].into_iter();
    values.map(str::to_owned).find(|value| saved_path(memory, setting, value).exists())
}

fn saved_path(memory: &Path, setting: &str, value: &str) -> PathBuf {
    memory.join(format!("{setting}-{value}"))
}

#[cfg(test)]
mod tests;
