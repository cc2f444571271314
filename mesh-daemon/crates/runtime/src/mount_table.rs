//! Reads a process's table of mounts: proc_pid_mountinfo(5).

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::path::PathBuf;
use std::{fs, io};

/// The table of this process.
pub const OWN: &str = "/proc/self/mountinfo";

/// A line of the table.
#[derive(Debug, PartialEq, Eq)]
pub struct MountEntry {
    /// The mount point.
    pub point: PathBuf,
    /// The device, or what the file system takes for one.
    pub(super) source: PathBuf,
    /// Whether it is neither shared nor a slave.
    pub(crate) is_private: bool,
}

/// Reads a file in the format of `/proc/PID/mountinfo`.
pub fn read(path: &str) -> io::Result<Vec<MountEntry>> {
    Ok(fs::read(path)?.split(|byte| *byte == b'\n').filter_map(parse).collect())
}

fn parse(line: &[u8]) -> Option<MountEntry> {
    let mut fields = line.split(|byte| *byte == b' ');
    let point = unescape(fields.nth(4)?);
    let optional = fields.by_ref().take_while(|field| *field != b"-");
    let is_private = optional.filter(|it| it.starts_with(b"shared:") || it.starts_with(b"master:")).count() == 0;
    Some(MountEntry { point, source: unescape(fields.nth(1)?), is_private })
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
fn mount_point_and_source_are_unescaped() {
    let entry = parse(br"36 35 98:0 / /a\040b\134c rw master:1 shared:2 - ext4 /dev/sda rw");
    assert_eq!(entry, Some(MountEntry { point: r"/a b\c".into(), source: "/dev/sda".into(), is_private: false }));
    assert!(parse(b"36 35 98:0 / /a rw - ext4 /dev/sda rw").unwrap().is_private);
    assert_eq!(parse(b""), None);
}
