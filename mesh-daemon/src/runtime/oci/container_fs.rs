//! Files of a container, read and written from within: `meshd inside`.
//!
//! A process of its own enters the container's file systems and stays there, so that no link, and nothing that the
//! container changes meanwhile, leads it to a file of the node. It answers by a line of JSON, after which comes the
//! archive that was asked for, or before which it reads the one that was sent. Synchronous, and without a thread.

use std::fs::{self, File, Metadata};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, lchown};
use std::path::{Component, Path, PathBuf};

use nix::sched::{CloneFlags, setns};
use nix::unistd::{chdir, chroot, fchdir};
use rustix::fs::{CWD, Mode, OFlags, fstat, openat, stat};
use serde::{Deserialize, Serialize};
use tar::{Builder, EntryType, Header};

use crate::runtime::PathStat;

/// The name by which an archive has what stands for a longer one (GNU tar).
const LONG: &[u8] = b"././@LongLink";
/// Bytes of a name in a header.
const SHORT: usize = 100;

/// What is to be done.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CopyRequest {
    /// The container's root, as the node sees it.
    pub root: PathBuf,
    /// Its first process; None if it does not run. Then its root is there, and its volumes are not.
    pub pid: Option<u32>,
    /// In the container.
    pub path: PathBuf,
    /// What.
    pub act: CopyAction,
}

/// What is done with files.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum CopyAction {
    /// An archive of them is written to standard output.
    Read,
    /// An archive from standard input is unpacked in a directory, its files owned by this user and group, or else
    /// as it says.
    Write(Option<(u32, u32)>),
}

/// The line that comes back.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Reply {
    /// What is there.
    Found(PathStat),
    /// Nothing is there.
    Nothing,
    /// What was asked for cannot be.
    Refused(String),
    /// It failed.
    Failed(String),
}

/// Does what is ordered, in JSON, and says how it went.
///
/// # Errors
/// Nobody reads the answer.
pub fn run(order: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    let order: CopyRequest = serde_json::from_str(order)?;
    let done = enter(&order).and_then(|()| match order.act {
        CopyAction::Read => read(&order.path, &mut out),
        CopyAction::Write(owner) => write(&order.path, owner, io::stdin().lock()),
    });
    match done {
        Ok(None) => Ok(()),
        Ok(Some(reply)) => send_reply(&mut out, &reply),
        Err(error) if error.kind() == io::ErrorKind::NotFound => send_reply(&mut out, &Reply::Nothing),
        Err(error) => send_reply(&mut out, &Reply::Failed(error.to_string())),
    }
}

fn send_reply(out: &mut impl Write, reply: &Reply) -> io::Result<()> {
    serde_json::to_writer(&mut *out, reply)?;
    out.write_all(b"\n")?;
    out.flush()
}

/// From here on `/` is the container's.
fn enter(order: &CopyRequest) -> io::Result<()> {
    let root = openat(CWD, &order.root, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    let Some(pid) = order.pid else {
        fchdir(&root)?;
        chroot(".")?;
        return Ok(chdir("/")?);
    };
    let space = OwnedFd::from(File::open(format!("/proc/{pid}/ns/mnt"))?);
    setns(space.as_fd(), CloneFlags::CLONE_NEWNS)?;
    // It may have ended, and another process have its number.
    let (wanted, here) = (fstat(&root)?, stat("/")?);
    if (wanted.st_dev, wanted.st_ino) != (here.st_dev, here.st_ino) {
        return Err(io::Error::other("the container has just ended"));
    }
    Ok(())
}

/// Tells what is at a path, and then writes an archive of it.
fn read(path: &Path, out: &mut impl Write) -> io::Result<Option<Reply>> {
    let path = Path::new("/").join(path);
    let found = fs::symlink_metadata(&path)?;
    // `DIR/.` means what is in it.
    let is_content = path.as_os_str().as_bytes().ends_with(b"/.");
    let name = match path.components().next_back() {
        Some(Component::Normal(name)) if !is_content => name.as_bytes().to_vec(),
        _ => b".".to_vec(),
    };
    send_reply(out, &Reply::Found(describe(&path, &name, &found)))?;
    // Whoever reads sees an archive that breaks off: there is no other way to say it now.
    pack(path, name, &mut Builder::new(out)).map(|()| None)
}

fn describe(path: &Path, name: &[u8], found: &Metadata) -> PathStat {
    let link = found.file_type().is_symlink().then(|| fs::read_link(path).ok()).flatten();
    PathStat {
        name: if name == b"." { "/".to_owned() } else { String::from_utf8_lossy(name).into_owned() },
        size: found.size(),
        mode: found.mode(),
        modified: (found.mtime(), u32::try_from(found.mtime_nsec()).unwrap_or(0)),
        link: link.map(|link| link.to_string_lossy().into_owned()).unwrap_or_default(),
    }
}

fn pack(path: PathBuf, name: Vec<u8>, into: &mut Builder<impl Write>) -> io::Result<()> {
    let mut left = vec![(path, name)];
    while let Some((path, name)) = left.pop() {
        let found = match fs::symlink_metadata(&path) {
            Ok(found) => found,
            // Removed since its directory was read.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(error),
        };
        let kind = found.file_type();
        // A socket is nothing without who listens.
        if kind.is_socket() {
            continue;
        }
        let mut header = Header::new_gnu();
        header.set_metadata(&found);
        header.set_size(0);
        if kind.is_symlink() {
            put(into, header, &name, Some(fs::read_link(&path)?.as_os_str().as_bytes()), io::empty())?;
        } else if kind.is_dir() {
            put(into, header, &[&name[..], b"/"].concat(), None, io::empty())?;
            let mut inside: Vec<_> = fs::read_dir(&path)?.collect::<Result<_, _>>()?;
            inside.sort_by_key(|entry| std::cmp::Reverse(entry.file_name()));
            let named = |entry: fs::DirEntry| (entry.path(), [&name[..], b"/", entry.file_name().as_bytes()].concat());
            left.extend(inside.into_iter().map(named));
        } else if kind.is_file() {
            header.set_size(found.size());
            // As long as it was announced, whatever happens to it meanwhile.
            put(into, header, &name, None, File::open(&path)?.chain(io::repeat(0)).take(found.size()))?;
        } else {
            if kind.is_char_device() || kind.is_block_device() {
                header.set_device_major(rustix::fs::major(found.rdev()))?;
                header.set_device_minor(rustix::fs::minor(found.rdev()))?;
            }
            put(into, header, &name, None, io::empty())?;
        }
    }
    into.finish()
}

/// Appends an entry under exactly this name, which the library would tidy up: docker looks for the `.` of `./file`.
fn put(
    into: &mut Builder<impl Write>,
    mut header: Header,
    name: &[u8],
    link: Option<&[u8]>,
    data: impl Read,
) -> io::Result<()> {
    let link = link.unwrap_or_default();
    for (text, kind) in [(name, EntryType::GNULongName), (link, EntryType::GNULongLink)] {
        if text.len() > SHORT {
            let mut long = Header::new_gnu();
            long.as_old_mut().name[..LONG.len()].copy_from_slice(LONG);
            long.set_entry_type(kind);
            long.set_mode(0o644);
            long.set_size(text.len() as u64 + 1);
            long.set_cksum();
            into.append(&long, text.chain(&[0][..]))?;
        }
    }
    let old = header.as_old_mut();
    for (text, field) in [(name, &mut old.name), (link, &mut old.linkname)] {
        let length = text.len().min(SHORT);
        field[..length].copy_from_slice(&text[..length]);
    }
    header.set_cksum();
    into.append(&header, data)
}

/// Unpacks an archive in a directory that is there.
fn write(path: &Path, owner: Option<(u32, u32)>, from: impl Read) -> io::Result<Option<Reply>> {
    let path = fs::canonicalize(Path::new("/").join(path))?;
    let found = fs::metadata(&path)?;
    if !found.is_dir() {
        return Ok(Some(Reply::Refused("extraction point is not a directory".to_owned())));
    }
    let mut archive = tar::Archive::new(from);
    archive.set_preserve_permissions(true);
    archive.set_preserve_ownerships(owner.is_none());
    archive.set_unpack_xattrs(true);
    for entry in archive.entries()? {
        let mut entry = entry?;
        let target = path.join(entry.path()?);
        let is_dir = entry.header().entry_type().is_dir();
        if let Ok(there) = fs::symlink_metadata(&target)
            && there.is_dir() != is_dir
        {
            let (a, b) = if is_dir { ("non-directory", "directory") } else { ("directory", "non-directory") };
            let why = format!("cannot overwrite {a} \"{}\" with {b}", target.display());
            return Ok(Some(Reply::Refused(why)));
        }
        // What would lead out of the directory is passed over by the library, and told here.
        if !entry.unpack_in(&path)? {
            return Ok(Some(Reply::Refused(format!("\"{}\" leads out of {}", target.display(), path.display()))));
        }
        if let Some((user, group)) = owner {
            lchown(&target, Some(user), Some(group))?;
        }
    }
    Ok(Some(Reply::Found(describe(&path, b".", &found))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_archive_has_files_as_they_are_named_and_comes_out_as_it_went_in() {
        let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let long = "x".repeat(140);
        fs::create_dir(from.path().join("dir")).unwrap();
        fs::write(from.path().join("dir/file"), "hello").unwrap();
        fs::write(from.path().join("dir").join(&long), "long").unwrap();
        std::os::unix::fs::symlink(format!("/{long}"), from.path().join("dir/link")).unwrap();
        for (path, top) in [("dir", "dir"), ("dir/.", ".")] {
            let mut out = Vec::new();
            assert!(read(&from.path().join(path), &mut out).unwrap().is_none());
            let line = out.iter().position(|byte| *byte == b'\n').unwrap();
            assert!(matches!(serde_json::from_slice(&out[..line]).unwrap(), Reply::Found(_)));
            let archive = &out[line + 1..];
            let mut names: Vec<String> = Vec::new();
            for entry in tar::Archive::new(archive).entries().unwrap() {
                names.push(String::from_utf8(entry.unwrap().path_bytes().into_owned()).unwrap());
            }
            let expected = ["", "file", "link", &long].map(|name| format!("{top}/{name}"));
            assert_eq!(names, expected);
            let place = to.path().join(top).join("place");
            fs::create_dir_all(&place).unwrap();
            assert!(matches!(write(&place, None, archive).unwrap(), Some(Reply::Found(_))));
            assert_eq!(fs::read_to_string(place.join(top).join("file")).unwrap(), "hello");
            assert_eq!(fs::read_to_string(place.join(top).join(&long)).unwrap(), "long");
            assert_eq!(fs::read_link(place.join(top).join("link")).unwrap(), Path::new(&format!("/{long}")));
        }
    }

    #[test]
    fn a_directory_is_not_replaced_by_a_file_nor_left_by_an_entry() {
        let to = tempfile::tempdir().unwrap();
        fs::create_dir(to.path().join("there")).unwrap();
        let archive = |name: &[u8]| {
            let mut into = Builder::new(Vec::new());
            let mut header = Header::new_gnu();
            header.set_size(2);
            header.set_mode(0o644);
            put(&mut into, header, name, None, &b"hi"[..]).unwrap();
            into.into_inner().unwrap()
        };
        for (name, why) in [(&b"there"[..], "cannot overwrite directory"), (b"../out", "leads out of")] {
            let Some(Reply::Refused(said)) = write(to.path(), None, &archive(name)[..]).unwrap() else {
                panic!("{name:?} was taken");
            };
            assert!(said.contains(why), "{said}");
        }
        fs::write(to.path().join("file"), "").unwrap();
        let Some(Reply::Refused(said)) = write(&to.path().join("file"), None, &archive(b"a")[..]).unwrap() else {
            panic!("a file was taken for a directory");
        };
        assert!(said.contains("not a directory"), "{said}");
    }
}
