//! What the daemon and meshctl tell each other about hooks. It is kept beside the pins, so that it needs no API. A bpffs holds no
//! regular files, so each text is the target of a symbolic link.

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::XdpRule;
use crate::Pins;

/// The link in [`Pins::trial`] that has the rules.
const RULES: &str = "rules";

/// The hook that sees an interface's frames first, and why.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Choice {
    /// The interface.
    pub interface: String,
    /// Its MTU.
    pub mtu: u32,
    /// XDP, or else TC.
    pub is_xdp: bool,
    /// Whether the operator has asked for XDP.
    pub is_forced: bool,
    /// Whether XDP is still there only because the driver does not let go of it. `reason` is then that for TC.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_stuck: bool,
    /// Whether a rule of a [`Trial`] has decided.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_on_trial: bool,
    /// One line.
    pub reason: String,
    /// What XDP does to traffic on this interface.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub caveats: Vec<String>,
}

impl Choice {
    /// `xdp` or `tc`.
    pub fn hook(&self) -> &'static str {
        if self.is_xdp { "xdp" } else { "tc" }
    }
}

/// The choices in force, by interface index.
pub fn choices(pins: &Pins) -> BTreeMap<u32, Choice> {
    let read = |entry: fs::DirEntry| {
        let choice = serde_json::from_str(fs::read_link(entry.path()).ok()?.to_str()?).ok()?;
        Some((entry.file_name().to_str()?.parse().ok()?, choice))
    };
    fs::read_dir(pins.hooks()).into_iter().flatten().flatten().filter_map(read).collect()
}

/// Replaces the recorded choices.
pub(super) fn write(pins: &Pins, wanted: &BTreeMap<u32, Choice>) -> io::Result<()> {
    let path = |ifindex: &u32| pins.hooks().join(ifindex.to_string());
    fs::create_dir_all(pins.hooks())?;
    for ifindex in choices(pins).keys().filter(|ifindex| !wanted.contains_key(ifindex)) {
        fs::remove_file(path(ifindex))?;
    }
    wanted.iter().try_for_each(|(ifindex, choice)| replace(&path(ifindex), &serde_json::to_string(choice)?))
}

fn replace(path: &Path, text: &str) -> io::Result<()> {
    let new = path.with_file_name("new");
    let _absent = fs::remove_file(&new);
    std::os::unix::fs::symlink(text, &new)?;
    fs::rename(new, path)
}

/// Overrides the daemon's `--xdp` for as long as this process holds it, so that a crash ends it too.
pub struct Trial {
    directory: PathBuf,
    _lock: File,
}

impl Trial {
    /// Waits for another trial to end.
    ///
    /// # Errors
    /// The pin directory is missing or not writable.
    pub fn begin(pins: &Pins) -> io::Result<Self> {
        let directory = pins.trial();
        // Never removed: a second process may be waiting for its lock.
        fs::create_dir_all(&directory)?;
        let lock = File::open(&directory)?;
        lock.lock()?;
        let _absent = fs::remove_file(directory.join(RULES));
        Ok(Self { directory, _lock: lock })
    }

    /// Sets the rules, as `--xdp` takes them.
    ///
    /// # Errors
    /// The pins are gone.
    pub fn set(&self, rules: &str) -> io::Result<()> {
        replace(&self.directory.join(RULES), rules)
    }
}

impl Drop for Trial {
    fn drop(&mut self) {
        // Without the lock they have no effect.
        let _ = fs::remove_file(self.directory.join(RULES));
    }
}

/// The rules of the trial in progress.
pub(super) fn trial_rules(pins: &Pins) -> Vec<XdpRule> {
    let is_held = |directory: File| matches!(directory.try_lock_shared(), Err(TryLockError::WouldBlock));
    let rules = fs::read_link(pins.trial().join(RULES)).ok().filter(|_| File::open(pins.trial()).is_ok_and(is_held));
    rules.unwrap_or_default().to_string_lossy().split(',').filter_map(|rule| rule.parse().ok()).collect()
}
