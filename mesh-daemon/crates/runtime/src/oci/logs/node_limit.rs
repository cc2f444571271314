//! Bounds the sum of a node's container logs. It needs no help from the shims, which may be of an older version.
//!
//! The logs of removed containers go first. Rotated files are deleted. A shim may hold a container's newest file open, so the start of that becomes a hole instead: this
//! frees the space, and all offsets stay valid.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Weak;
use std::time::Duration;

use mesh_base::disk_space::DiskSpace;
use mesh_base::report::chain;
use rustix::fs::{FallocateFlags, fallocate};

use super::open_files::if_present;
use super::{file_path, links, numbers};
use crate::oci::state_dir::{Phase, StateDir};
use crate::oci::{Inner, blocking};
use crate::{LogUsage, RuntimeError, State};

/// A check costs one `stat` per log file. Between checks only each container's own limits apply.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The default limit is this fraction of the file system.
const DEFAULT_DIVISOR: u64 = 10;
/// The logs of removed containers also go while less than this fraction is free, so that they never fill a disk.
const RESERVE_DIVISOR: u64 = 10;
/// The unit in which file systems free space. A container keeps at least this much, because its last lines say why it ended.
const BLOCK_BYTES: u64 = 4096;

#[derive(Debug)]
struct LogFile {
    path: PathBuf,
    /// Without holes.
    bytes: u64,
    /// In Unix seconds and nanoseconds.
    modified: (i64, i64),
    is_newest: bool,
    is_running: bool,
}

/// Enforces the limit until the runtime is dropped.
pub(in crate::oci) async fn enforce_node_limit(runtime: Weak<Inner>) {
    let mut has_failed = false;
    while let Some(inner) = runtime.upgrade() {
        let checked = blocking(move || check(&inner)).await;
        if let (false, Err(error)) = (std::mem::replace(&mut has_failed, checked.is_err()), checked) {
            tracing::warn!(error = chain(&error), "failed to keep container logs linked and within --log-limit");
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

fn check(inner: &Inner) -> Result<(), RuntimeError> {
    let root = &inner.options.root;
    let disk = DiskSpace::of(root).map_err(RuntimeError::file("stat", root))?;
    // A file system may have no size.
    let default = if disk.total == 0 { u64::MAX } else { disk.total / DEFAULT_DIVISOR };
    let limit = inner.options.log_limit.unwrap_or(default);
    let containers = inner.directories()?;
    let mut by_container: Vec<_> = containers.iter().map(files_of).collect();
    let bytes: u64 = by_container.iter().flatten().map(|file| file.bytes).sum();
    let lacking = (disk.total / RESERVE_DIVISOR).saturating_sub(disk.free);
    let room = limit.saturating_sub(bytes).min(inner.kept_logs.bytes().saturating_sub(lacking));
    let kept = inner.kept_logs.shrink_to(room);
    let (mut freed, mut result) = (0, Ok(()));
    if bytes > limit {
        for (container, files) in containers.iter().zip(&mut by_container) {
            let has_ended = matches!(container.phase(), Ok(Phase::Is(State::Exited(_))));
            files.iter_mut().for_each(|file| file.is_running = !has_ended);
        }
        for (file, kept) in plan(by_container.into_iter().flatten().collect(), limit) {
            match if_present(trim(&file, kept)) {
                Ok(_) => freed += file.bytes - kept,
                Err(error) => result = Err(RuntimeError::file("trim", &file.path)(error)),
            }
        }
    }
    inner.log_usage.send_modify(|usage| {
        if usage.trimmed_bytes == 0 && freed > 0 {
            tracing::warn!(limit, "container logs exceed --log-limit; removing the oldest from now on");
        }
        *usage = LogUsage { bytes: bytes - freed + kept, trimmed_bytes: usage.trimmed_bytes + freed };
    });
    result.and(links::renew_all(root, &containers).map_err(RuntimeError::file("link the logs below", root)))
}

fn files_of(container: &StateDir) -> Vec<LogFile> {
    let directory = container.logs();
    let all = numbers(&directory).unwrap_or_default();
    let file = |number: &u64| {
        let path = file_path(&directory, *number);
        let of = fs::metadata(&path).ok()?;
        let (bytes, modified) = (of.len().min(of.blocks() * 512), (of.mtime(), of.mtime_nsec()));
        Some(LogFile { path, bytes, modified, is_newest: all.last() == Some(number), is_running: true })
    };
    all.iter().filter_map(file).collect()
}

/// The files to trim, each with the bytes that it keeps. Those of ended containers go first, then rotated ones, each oldest
/// first. Last, the newest files of running containers share the limit equally.
fn plan(files: Vec<LogFile>, limit: u64) -> Vec<(LogFile, u64)> {
    let mut total: u64 = files.iter().map(|file| file.bytes).sum();
    let (mut open, mut closed): (Vec<_>, Vec<_>) =
        files.into_iter().partition(|file| file.is_newest && file.is_running);
    closed.sort_by_key(|file| (file.is_running, file.modified));
    let mut trimmed = Vec::new();
    for file in closed {
        let kept =
            if file.is_newest { file.bytes.saturating_sub(total.saturating_sub(limit)).max(BLOCK_BYTES) } else { 0 };
        if total > limit && (!file.is_newest || is_worth_trimming(&file, kept)) {
            total -= file.bytes - kept;
            trimmed.push((file, kept));
        }
    }
    open.sort_by_key(|file| std::cmp::Reverse(file.bytes));
    let mut room = limit.saturating_sub(total - open.iter().map(|file| file.bytes).sum::<u64>());
    while let Some(file) = open.pop() {
        let kept = file.bytes.min((room / (open.len() as u64 + 1)).max(BLOCK_BYTES));
        room = room.saturating_sub(kept);
        if is_worth_trimming(&file, kept) {
            trimmed.push((file, kept));
        }
    }
    trimmed
}

/// A hole ends at a block boundary, so a file that was trimmed to `kept` has up to two blocks more.
const fn is_worth_trimming(file: &LogFile, kept: u64) -> bool {
    file.bytes > kept + 2 * BLOCK_BYTES
}

fn trim(file: &LogFile, kept: u64) -> io::Result<()> {
    if !file.is_newest {
        return fs::remove_file(&file.path);
    }
    let open = File::options().write(true).open(&file.path)?;
    let before = open.metadata()?;
    let hole = before.len().saturating_sub(kept) / BLOCK_BYTES * BLOCK_BYTES;
    fallocate(&open, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 0, hole)?;
    // The file keeps its place among the oldest.
    open.set_modified(before.modified()?)
}

#[test]
fn logs_of_ended_containers_go_first_then_rotated_ones_and_then_the_largest() {
    const MIB: u64 = 1 << 20;
    let trimmed = |limit| {
        let files = [
            ("rotated", 10, 1, false, true),
            ("loud", 30, 9, true, true),
            ("quiet", 2, 0, true, true),
            ("ended-2", 10, 6, true, false),
            ("ended-1", 10, 5, false, false),
        ];
        let files = files.map(|(name, mib, second, is_newest, is_running)| LogFile {
            path: name.into(),
            bytes: mib * MIB,
            modified: (second, 0),
            is_newest,
            is_running,
        });
        let all = plan(files.into(), limit * MIB).into_iter();
        all.map(|(file, kept)| format!("{} {}", file.path.display(), kept >> 10)).collect::<Vec<_>>().join(", ")
    };
    for (limit, kept_kib) in [
        (62, ""),
        (55, "ended-1 0"),
        (45, "ended-1 0, ended-2 3072"),
        (40, "ended-1 0, ended-2 4, rotated 0"),
        (10, "ended-1 0, ended-2 4, rotated 0, loud 8188"),
        (2, "ended-1 0, ended-2 4, rotated 0, quiet 1022, loud 1022"),
        (0, "ended-1 0, ended-2 4, rotated 0, quiet 4, loud 4"),
    ] {
        assert_eq!(trimmed(limit), kept_kib, "{limit} MiB");
    }
}
