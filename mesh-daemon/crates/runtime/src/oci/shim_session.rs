//! The processes that start a container: its shim, mount(8) and the OCI runtime. They form the session of the shim, by which
//! they are found even after its death. The container and the daemons of FUSE file systems have sessions of their own.

use std::fs;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::state_dir::{self, StateDir};
use crate::RuntimeError;

/// Identifies a shim among all processes that have had its PID.
#[derive(Serialize, Deserialize)]
struct Leader {
    boot: String,
    pid: i32,
    start_ticks: u64,
}

/// The fields of proc_pid_stat(5) that matter here.
struct Process {
    pid: i32,
    is_zombie: bool,
    session: i32,
    start_ticks: u64,
}

pub(super) fn file(directory: &StateDir) -> PathBuf {
    directory.path.join("session.json")
}

/// Records this process as the container's shim.
pub(super) fn record(directory: &StateDir) -> Result<(), RuntimeError> {
    let pid = std::process::id().cast_signed();
    let start_ticks = process(pid).map_or(0, |own| own.start_ticks);
    state_dir::write_volatile(&file(directory), &Leader { boot: boot(), pid, start_ticks })
}

/// The living processes in the session of a container's shim.
pub(super) fn members(directory: &StateDir) -> Vec<i32> {
    let Some(leader) = state_dir::read_if_valid::<Leader>(&file(directory)) else { return Vec::new() };
    // The kernel reuses a PID only once its session is empty.
    if leader.boot != boot() || process(leader.pid).is_some_and(|now| now.start_ticks != leader.start_ticks) {
        return Vec::new();
    }
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let all = entries.filter_map(|entry| process(entry.file_name().to_str()?.parse().ok()?));
    all.filter(|one| one.session == leader.pid && !one.is_zombie).map(|one| one.pid).collect()
}

fn boot() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default()
}

fn process(pid: i32) -> Option<Process> {
    let stat = fs::read(format!("/proc/{pid}/stat")).ok()?;
    let stat = String::from_utf8_lossy(&stat);
    // The second field is a name in parentheses, which may contain anything.
    let fields: Vec<_> = stat.rsplit_once(") ")?.1.split(' ').collect();
    let field = |number: usize| fields.get(number - 3).copied();
    let (session, start_ticks) = (field(6)?.parse().ok()?, field(22)?.parse().ok()?);
    Some(Process { pid, is_zombie: field(3)? == "Z", session, start_ticks })
}
