//! Validates a layer's tar entry and decides how to extract it. Pure: the image store performs the action.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Component, Path, PathBuf};

use tar::EntryType;

/// Marks a file of a lower layer as removed (image-spec, layer.md).
const WHITEOUT: &[u8] = b".wh.";
/// Marks a directory whose lower content is hidden.
const OPAQUE: &[u8] = b".wh..wh..opq";
/// Prefix of other AUFS metadata, which is ignored.
const AUFS: &[u8] = b".wh..wh.";
/// The kernel's `PATH_MAX`.
const PATH_BYTES: usize = 4096;

/// How to extract an entry.
#[derive(Debug, PartialEq, Eq)]
pub enum Action {
    /// Ignore the entry.
    Skip,
    /// A directory.
    Directory(PathBuf),
    /// A regular file with the entry's bytes.
    File(PathBuf),
    /// A symbolic link. Its target may be anything: it is only ever followed inside a container.
    Symlink(PathBuf, PathBuf),
    /// A hard link to a file of the same layer.
    HardLink(PathBuf, PathBuf),
    /// A FIFO.
    Fifo(PathBuf),
    /// A device node. The device cgroup decides whether a container may open it.
    Device(PathBuf, DeviceKind, u32, u32),
    /// A whiteout, which hides this path in lower layers.
    Whiteout(PathBuf),
    /// An opaque directory, which hides its content in lower layers.
    Opaque(PathBuf),
}

/// The type of a device node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeviceKind {
    /// A character device.
    Character,
    /// A block device.
    Block,
}

/// The relevant fields of a tar header.
#[derive(Debug)]
pub struct LayerEntry<'a> {
    /// The type of the entry.
    pub kind: EntryType,
    /// The path as the archive has it.
    pub path: &'a Path,
    /// The target of a link.
    pub link: Option<&'a Path>,
    /// The major and minor number of a device.
    pub device: Option<(u32, u32)>,
}

/// Decides what to do with an entry.
///
/// # Errors
/// The reason why the layer is refused.
pub fn decide(entry: &LayerEntry<'_>) -> Result<Action, &'static str> {
    // These headers carry names and sizes of other entries, or of the whole archive.
    if matches!(entry.kind, EntryType::XGlobalHeader | EntryType::XHeader | EntryType::GNULongName) {
        return Ok(Action::Skip);
    }
    let path = inside(entry.path)?;
    let Some(name) = path.file_name() else {
        // The root directory: a layer may set its owner and mode.
        return match entry.kind {
            EntryType::Directory => Ok(Action::Directory(path)),
            _ => Err("the root must be a directory"),
        };
    };
    if name.as_bytes().starts_with(WHITEOUT) {
        return whiteout(&path, name.as_bytes());
    }
    match entry.kind {
        EntryType::Directory => Ok(Action::Directory(path)),
        EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => Ok(Action::File(path)),
        EntryType::Symlink => {
            let target = entry.link.ok_or("it is a link without a target")?;
            bounded(target)?;
            Ok(Action::Symlink(path, target.to_owned()))
        }
        EntryType::Link => {
            let target = inside(entry.link.ok_or("it is a link without a target")?)?;
            if target.as_os_str().is_empty() {
                return Err("it is a hard link to the root");
            }
            Ok(Action::HardLink(path, target))
        }
        EntryType::Fifo => Ok(Action::Fifo(path)),
        EntryType::Char => match entry.device.ok_or("it is a device without numbers")? {
            // overlayfs would treat this as a whiteout, for which layers use `.wh.` files.
            (0, 0) => Ok(Action::Skip),
            (major, minor) => Ok(Action::Device(path, DeviceKind::Character, major, minor)),
        },
        EntryType::Block => {
            let (major, minor) = entry.device.ok_or("it is a device without numbers")?;
            Ok(Action::Device(path, DeviceKind::Block, major, minor))
        }
        _ => Err("its type is not allowed in a layer"),
    }
}

fn whiteout(path: &Path, name: &[u8]) -> Result<Action, &'static str> {
    let parent = path.parent().unwrap_or(Path::new(""));
    if name == OPAQUE {
        return Ok(Action::Opaque(parent.to_owned()));
    }
    if name.starts_with(AUFS) {
        return Ok(Action::Skip);
    }
    match &name[WHITEOUT.len()..] {
        b"" | b"." | b".." => Err("it is a whiteout without a file name"),
        hidden => Ok(Action::Whiteout(parent.join(OsStr::from_bytes(hidden)))),
    }
}

/// Makes a path relative to the layer root. Leading slashes and dots are stripped, as in other runtimes.
fn inside(path: &Path) -> Result<PathBuf, &'static str> {
    bounded(path)?;
    let mut cut = PathBuf::new();
    for part in path.components() {
        match part {
            Component::Normal(name) => cut.push(name),
            Component::RootDir | Component::CurDir => {}
            Component::ParentDir | Component::Prefix(_) => return Err("it escapes the layer"),
        }
    }
    Ok(cut)
}

fn bounded(path: &Path) -> Result<(), &'static str> {
    let bytes = path.as_os_str().as_bytes();
    match bytes {
        _ if bytes.len() >= PATH_BYTES => Err("its name is too long"),
        _ if bytes.contains(&0) => Err("its name has a zero byte"),
        _ => Ok(()),
    }
}

#[test]
fn a_whiteout_hides_a_name_that_is_not_utf8() {
    let path = |bytes| Path::new(OsStr::from_bytes(bytes));
    let entry = LayerEntry { kind: EntryType::Regular, path: path(b"a/.wh.caf\xe9"), link: None, device: None };
    assert_eq!(decide(&entry), Ok(Action::Whiteout(path(b"a/caf\xe9").to_owned())));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry<'a>(kind: EntryType, path: &'a str, link: Option<&'a str>) -> LayerEntry<'a> {
        LayerEntry { kind, path: Path::new(path), link: link.map(Path::new), device: None }
    }

    #[test]
    fn what_leads_out_of_a_layer_is_refused() {
        let long = "a/".repeat(2048);
        for (kind, path, link) in [
            (EntryType::Regular, "../etc/passwd", None),
            (EntryType::Regular, "a/../../etc/passwd", None),
            (EntryType::Regular, "/../x", None),
            (EntryType::Directory, "..", None),
            (EntryType::Symlink, "a/..", Some("b")),
            (EntryType::Regular, "", None),
            (EntryType::Regular, "./", None),
            (EntryType::Regular, "a\0b", None),
            (EntryType::Regular, long.as_str(), None),
            (EntryType::Link, "a", Some("../b")),
            (EntryType::Link, "a", Some("/")),
            (EntryType::Link, "a", None),
            (EntryType::Symlink, "a", None),
            (EntryType::Char, "a", None),
            (EntryType::Regular, "a/.wh.", None),
            (EntryType::Regular, "a/.wh...", None),
            (EntryType::new(b'?'), "a", None),
        ] {
            assert!(decide(&entry(kind, path, link)).is_err(), "{kind:?} {path:?} {link:?}");
        }
    }

    #[test]
    fn each_entry_becomes_what_it_is() {
        let path = PathBuf::from;
        for (kind, name, link, action) in [
            (EntryType::Regular, "/a/./b", None, Action::File(path("a/b"))),
            (EntryType::Directory, "./", None, Action::Directory(path(""))),
            // A symbolic link may name anything: it is followed in the container only.
            (EntryType::Symlink, "a", Some("../../etc"), Action::Symlink(path("a"), path("../../etc"))),
            (EntryType::Link, "a", Some("/b/c"), Action::HardLink(path("a"), path("b/c"))),
            (EntryType::Fifo, "a", None, Action::Fifo(path("a"))),
            (EntryType::Regular, "a/.wh.b", None, Action::Whiteout(path("a/b"))),
            (EntryType::Regular, "a/.wh..wh..opq", None, Action::Opaque(path("a"))),
            (EntryType::Regular, ".wh..wh.plnk", None, Action::Skip),
            (EntryType::XGlobalHeader, "pax", None, Action::Skip),
        ] {
            assert_eq!(decide(&entry(kind, name, link)), Ok(action), "{name}");
        }
        let device = |numbers| LayerEntry { device: Some(numbers), ..entry(EntryType::Char, "a", None) };
        assert_eq!(decide(&device((1, 3))), Ok(Action::Device(path("a"), DeviceKind::Character, 1, 3)));
        // To overlayfs this is a whiteout.
        assert_eq!(decide(&device((0, 0))), Ok(Action::Skip));
    }
}
