//! Reads the mount table of a process (proc_pid_mountinfo(5)).

use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

/// A file's place in its file system, which is the same in every mount namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Source {
    /// `MAJOR:MINOR`.
    device: String,
    path: PathBuf,
}

/// One mount.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct MountEntry {
    id: u64,
    pub(super) source: Source,
    /// Whether the source has been removed or replaced since.
    pub(super) is_deleted: bool,
    pub(super) target: PathBuf,
    pub(super) is_read_only: bool,
}

impl Source {
    /// What a mount of this file would show. None if it does not exist.
    pub(super) fn of(file: &Path) -> Option<Self> {
        let file = file.canonicalize().ok()?;
        let id = statx(CWD, &file, AtFlags::empty(), StatxFlags::MNT_ID).ok()?.stx_mnt_id;
        let MountEntry { source, target, .. } = read("self").into_iter().find(|entry| entry.id == id)?;
        Some(Self { path: source.path.join(file.strip_prefix(target).ok()?), ..source })
    }
}

/// The mounts of a process; none if it has exited.
pub(super) fn read(process: &str) -> Vec<MountEntry> {
    let table = std::fs::read(format!("/proc/{process}/mountinfo")).unwrap_or_default();
    String::from_utf8_lossy(&table).lines().filter_map(parse).collect()
}

fn parse(line: &str) -> Option<MountEntry> {
    let [id, _parent, device, root, target, options] = line.split(' ').take(6).collect::<Vec<_>>()[..] else {
        return None;
    };
    let deleted = root.strip_suffix("//deleted");
    Some(MountEntry {
        id: id.parse().ok()?,
        source: Source { device: device.to_owned(), path: unescape(deleted.unwrap_or(root)) },
        is_deleted: deleted.is_some(),
        target: unescape(target),
        is_read_only: options.split(',').any(|option| option == "ro"),
    })
}

fn unescape(path: &str) -> PathBuf {
    path.replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n").replace("\\134", "\\").into()
}

#[test]
fn a_replaced_source_and_escaped_paths_are_read() {
    let entry = parse(r"91 80 0:25 /my\040mesh/docker.sock//deleted /a\134040 ro,nosuid - tmpfs tmpfs rw").unwrap();
    let source = Source { device: "0:25".to_owned(), path: "/my mesh/docker.sock".into() };
    assert_eq!(entry, MountEntry { id: 91, source, is_deleted: true, target: r"/a\040".into(), is_read_only: true });
}
