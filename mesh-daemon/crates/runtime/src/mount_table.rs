//! Reads a process's table of mounts: proc_pid_mountinfo(5).

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The table of this process.
pub const OWN: &str = "/proc/self/mountinfo";

/// The types of file systems whose files several hosts have at once.
const NETWORK_KINDS: &[&str] = &[
    "afs",
    "beegfs",
    "ceph",
    "cifs",
    "fuse.ceph",
    "fuse.ceph-fuse",
    "fuse.gcsfuse",
    "fuse.glusterfs",
    "fuse.juicefs",
    "fuse.lizardfs",
    "fuse.mfs",
    "fuse.moosefs",
    "fuse.rclone",
    "fuse.s3fs",
    "fuse.seaweedfs",
    "fuse.sshfs",
    "gfs2",
    "glusterfs",
    "gpfs",
    "lustre",
    "nfs",
    "nfs4",
    "ocfs2",
    "smb3",
];

/// A line of the table.
#[derive(Debug, PartialEq, Eq)]
pub struct MountEntry {
    /// Its number, as statx(2) gives it.
    pub id: u64,
    /// `MAJOR:MINOR` of the file system.
    pub device: String,
    /// The path in the file system that is mounted.
    pub root: PathBuf,
    /// Whether that has been removed or replaced since.
    pub is_deleted: bool,
    /// The mount point.
    pub point: PathBuf,
    /// Whether the mount is read-only.
    pub is_read_only: bool,
    /// Whether it is neither shared nor a slave.
    pub(crate) is_private: bool,
    /// The type of the file system.
    pub(crate) kind: String,
    /// The device, or what the file system takes for one.
    pub(crate) source: PathBuf,
    /// The options of the file system.
    pub(crate) options: String,
}

/// Reads a file in the format of `/proc/PID/mountinfo`.
pub fn read(path: &str) -> io::Result<Vec<MountEntry>> {
    Ok(parse(&fs::read(path)?))
}

/// Whether this is the type of a network file system.
#[must_use]
pub fn is_network_kind(kind: &str) -> bool {
    NETWORK_KINDS.contains(&kind)
}

/// Whether a path without symbolic links is on a network file system. A host that boots from one has it for itself.
#[must_use]
pub fn is_on_network(table: &[MountEntry], path: &Path) -> bool {
    let above = table.iter().filter(|mount| path.starts_with(&mount.point));
    let innermost = above.max_by_key(|mount| mount.point.components().count());
    innermost.is_some_and(|mount| mount.point.parent().is_some() && is_network_kind(&mount.kind))
}

pub(crate) fn parse(table: &[u8]) -> Vec<MountEntry> {
    table.split(|byte| *byte == b'\n').filter_map(entry).collect()
}

fn entry(line: &[u8]) -> Option<MountEntry> {
    let fields = Vec::from_iter(line.split(|byte| *byte == b' '));
    let [id, _parent, device, root, point, access, rest @ ..] = &fields[..] else { return None };
    let (optional, [_separator, kind, source, options, ..]) = rest.split_at(rest.iter().position(|it| *it == b"-")?)
    else {
        return None;
    };
    let (text, deleted) = (|field| String::from_utf8_lossy(field).into_owned(), root.strip_suffix(b"//deleted"));
    Some(MountEntry {
        id: text(id).parse().ok()?,
        device: text(device),
        root: unescape(deleted.unwrap_or(root)),
        is_deleted: deleted.is_some(),
        point: unescape(point),
        is_read_only: access.split(|byte| *byte == b',').any(|it| it == b"ro"),
        is_private: !optional.iter().any(|it| it.starts_with(b"shared:") || it.starts_with(b"master:")),
        kind: text(kind),
        source: unescape(source),
        options: text(options),
    })
}

/// The kernel writes white space and backslashes as a backslash and three octal digits.
fn unescape(field: &[u8]) -> PathBuf {
    let mut parts = field.split(|byte| *byte == b'\\');
    let mut bytes = parts.next().unwrap_or_default().to_vec();
    for (digits, rest) in parts.filter_map(|part| part.split_at_checked(3)) {
        bytes.extend(str::from_utf8(digits).ok().and_then(|digits| u8::from_str_radix(digits, 8).ok()));
        bytes.extend(rest);
    }
    OsString::from_vec(bytes).into()
}

#[test]
fn paths_are_unescaped_and_a_replaced_root_is_told() {
    let shared =
        entry(br"36 35 98:0 /my\040mesh/socket//deleted /a\134040 ro,nosuid master:1 shared:2 - ext4 /dev/sda rw,sync");
    let expected = MountEntry {
        id: 36,
        device: "98:0".to_owned(),
        root: "/my mesh/socket".into(),
        is_deleted: true,
        point: r"/a\040".into(),
        is_read_only: true,
        is_private: false,
        kind: "ext4".to_owned(),
        source: "/dev/sda".into(),
        options: "rw,sync".to_owned(),
    };
    assert_eq!(shared, Some(expected));
    let private = entry(b"36 35 98:0 / /a rw - tmpfs  rw").unwrap();
    assert!(private.is_private && !private.is_read_only && !private.is_deleted);
    assert_eq!(entry(b""), None);
}

#[test]
fn the_innermost_mount_says_whether_a_path_is_on_the_network() {
    let line = |(point, kind)| format!("1 1 0:1 / {point} rw - {kind} source rw\n");
    let mounts = [("/", "nfs"), ("/mnt/share", "autofs"), ("/mnt/share", "nfs4"), ("/mnt/share/disk", "ext4")];
    let table = parse(String::from_iter(mounts.map(line)).as_bytes());
    for (path, expected) in
        [("/srv", false), ("/mnt/share/a", true), ("/mnt/shared", false), ("/mnt/share/disk/a", false)]
    {
        assert_eq!(is_on_network(&table, Path::new(path)), expected, "{path}");
    }
}
