//! `meshd inside`: reads and writes a container's files from within its root.
//!
//! A separate process enters the container's file system, so that neither a symlink nor a concurrent change can lead to host
//! files. It replies with one line of JSON, before it writes an archive or after it has read one. Synchronous and
//! single-threaded.

use std::ffi::OsStr;
use std::fs::{self, File, FileType, Metadata};
use std::io::{self, Read, Write};
use std::mem::ManuallyDrop;
use std::os::fd::{AsFd, AsRawFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, lchown};
use std::path::{Component, Path, PathBuf};

use mesh_base::report::chain;
use mesh_base::tree::{Visit, Walk};
use nix::sched::{CloneFlags, setns};
use nix::sys::statfs::{CGROUP_SUPER_MAGIC, CGROUP2_SUPER_MAGIC, PROC_SUPER_MAGIC, SYSFS_MAGIC, fstatfs};
use rustix::fs::{CWD, Mode, OFlags, fstat, makedev, mknodat, openat, readlinkat, stat};
use serde::{Deserialize, Serialize};
use tar::{Builder, EntryType, Header};

use super::copy_mounts;
pub use super::copy_request::VolumeSource;
pub use super::copy_request::{CopyAction, CopyRequest, FileOwner};
use crate::PathStat;

/// The name of GNU tar's pseudo-entry for long names.
const LONG_NAME_ENTRY: &[u8] = b"././@LongLink";
/// Size of the name field in a tar header.
const NAME_FIELD_BYTES: usize = 100;

/// The reply of the copy process.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Reply {
    /// The path's metadata.
    Found(PathStat),
    /// The path does not exist.
    Nothing,
    /// The request is invalid.
    Refused(String),
    /// The copy failed.
    Failed(String),
}

/// Executes a JSON-encoded [`CopyRequest`] and writes the reply to stdout.
///
/// # Errors
/// The request is malformed, the reply cannot be written, or the archive after it is incomplete.
pub fn run(request: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    let request: CopyRequest = serde_json::from_str(request)?;
    // The container's /proc does not show this process.
    let descriptors = File::open("/proc/self/fd")?;
    match (enter(&request), request.act) {
        (Err(error), _) => send_reply(&mut out, &error.into()),
        (Ok(()), CopyAction::Read) => read(&request.path, &descriptors, &mut out),
        (Ok(()), CopyAction::Write(owner, user)) => {
            send_reply(&mut out, &write(&request.path, owner, user, io::stdin().lock()).unwrap_or_else(Reply::from))
        }
    }
}

impl From<io::Error> for Reply {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::NotFound { Self::Nothing } else { Self::Failed(chain(&error)) }
    }
}

fn send_reply(out: &mut impl Write, reply: &Reply) -> io::Result<()> {
    serde_json::to_writer(&mut *out, reply)?;
    out.write_all(b"\n")?;
    out.flush()
}

/// Switches this process to the container's root.
fn enter(request: &CopyRequest) -> io::Result<()> {
    let Some(pid) = request.pid else { return copy_mounts::enter(request) };
    let root = openat(CWD, &request.root, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    let space = OwnedFd::from(File::open(format!("/proc/{pid}/ns/mnt"))?);
    setns(space.as_fd(), CloneFlags::CLONE_NEWNS)?;
    // The container may have exited and its PID been reused.
    let (wanted, here) = (fstat(&root)?, stat("/")?);
    if (wanted.st_dev, wanted.st_ino) != (here.st_dev, here.st_ino) {
        return Err(io::Error::other("the container has just exited"));
    }
    Ok(())
}

/// Sends the metadata of a path, then an archive of it. `descriptors` is /proc/self/fd.
fn read(path: &Path, descriptors: &File, out: &mut impl Write) -> io::Result<()> {
    let path = Path::new("/").join(path);
    let found = match fs::symlink_metadata(&path) {
        Ok(found) => found,
        Err(error) => return send_reply(out, &error.into()),
    };
    if !found.is_symlink() && is_generated(&path)? {
        let why = format!("the kernel generates {}, so it has no size: read it with exec and cat", path.display());
        return send_reply(out, &Reply::Refused(why));
    }
    // `DIR/.` means the directory's content.
    let is_content = path.as_os_str().as_bytes().ends_with(b"/.");
    let name = match path.components().next_back() {
        Some(Component::Normal(name)) if !is_content => name.as_bytes().to_vec(),
        _ => b".".to_vec(),
    };
    send_reply(out, &Reply::Found(describe(&path, &name, &found)))?;
    // The reply is already sent, so an error can only show as a truncated archive. Dropping the builder would append the
    // end-of-archive marker, at which clients stop reading and report success.
    let mut archive = ManuallyDrop::new(Builder::new(out));
    pack(&path, &name, descriptors, &mut *archive)?;
    archive.get_mut().flush()
}

fn is_generated(path: &Path) -> io::Result<bool> {
    let kind = fstatfs(open_handle(CWD, path)?)?.filesystem_type();
    Ok([PROC_SUPER_MAGIC, SYSFS_MAGIC, CGROUP_SUPER_MAGIC, CGROUP2_SUPER_MAGIC].contains(&kind))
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

fn pack(path: &Path, name: &[u8], descriptors: &File, into: &mut Builder<impl Write>) -> io::Result<()> {
    let top = open_handle(CWD, path)?;
    if pack_entry(&top, name, descriptors, into)?.is_dir() {
        let mut walk = Walk::new(reopen(&top, descriptors)?.into()).sorted();
        while let Some(visit) = walk.advance()? {
            let Visit::Entry(entry) = visit else { continue };
            let handle = match open_handle(walk.directory(), Path::new(&entry.name)) {
                Ok(handle) => handle,
                // Removed since its directory was read.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => return Err(error),
            };
            let below = walk.names().chain([entry.name.as_os_str()]).map(OsStr::as_bytes);
            let name = Vec::from_iter([name].into_iter().chain(below)).join(&b'/');
            if pack_entry(&handle, &name, descriptors, into)?.is_dir() {
                walk.enter(&entry.name)?;
            }
        }
    }
    into.finish()
}

/// Appends a file, or a directory without its content, and returns its type.
fn pack_entry(handle: &File, name: &[u8], descriptors: &File, into: &mut Builder<impl Write>) -> io::Result<FileType> {
    let found = handle.metadata()?;
    let kind = found.file_type();
    // Sockets cannot be archived.
    if kind.is_socket() {
        return Ok(kind);
    }
    let mut header = Header::new_gnu();
    header.set_metadata(&found);
    header.set_size(0);
    if kind.is_symlink() {
        put(into, header, name, Some(readlinkat(handle, "", Vec::new())?.as_bytes()), io::empty())?;
    } else if kind.is_dir() {
        put(into, header, &[name, b"/"].concat(), None, io::empty())?;
    } else if kind.is_file() {
        header.set_size(found.size());
        // Pad or truncate to the size in the header, in case the file changes.
        put(into, header, name, None, reopen(handle, descriptors)?.chain(io::repeat(0)).take(found.size()))?;
    } else {
        if kind.is_char_device() || kind.is_block_device() {
            header.set_device_major(rustix::fs::major(found.rdev()))?;
            header.set_device_minor(rustix::fs::minor(found.rdev()))?;
        }
        put(into, header, name, None, io::empty())?;
    }
    Ok(kind)
}

/// Opens a path without access to its content. The container may replace any file with a device node, whose driver acts
/// when it is opened, and no device cgroup confines this process.
fn open_handle(directory: impl AsFd, path: &Path) -> io::Result<File> {
    Ok(openat(directory, path, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?.into())
}

/// Opens the file of a handle for reading, whatever has its name by now.
fn reopen(handle: &File, descriptors: &File) -> io::Result<File> {
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    Ok(openat(descriptors, handle.as_raw_fd().to_string(), flags, Mode::empty())?.into())
}

/// Appends an entry under exactly this name. The tar crate would normalise it, but docker needs the `.` of `./file`.
fn put(
    into: &mut Builder<impl Write>,
    mut header: Header,
    name: &[u8],
    link: Option<&[u8]>,
    data: impl Read,
) -> io::Result<()> {
    let link = link.unwrap_or_default();
    for (text, kind) in [(name, EntryType::GNULongName), (link, EntryType::GNULongLink)] {
        if text.len() > NAME_FIELD_BYTES {
            let mut long = Header::new_gnu();
            long.as_old_mut().name[..LONG_NAME_ENTRY.len()].copy_from_slice(LONG_NAME_ENTRY);
            long.set_entry_type(kind);
            long.set_mode(0o644);
            long.set_size(text.len() as u64 + 1);
            long.set_cksum();
            into.append(&long, text.chain(&[0][..]))?;
        }
    }
    let old = header.as_old_mut();
    for (text, field) in [(name, &mut old.name), (link, &mut old.linkname)] {
        let length = text.len().min(NAME_FIELD_BYTES);
        field[..length].copy_from_slice(&text[..length]);
    }
    header.set_cksum();
    into.append(&header, data)
}

/// Extracts an archive into an existing directory.
fn write(path: &Path, owner: FileOwner, user: (u32, u32), from: impl Read) -> io::Result<Reply> {
    let path = fs::canonicalize(Path::new("/").join(path))?;
    let found = fs::metadata(&path)?;
    if !found.is_dir() {
        return Ok(Reply::Refused("extraction point is not a directory".to_owned()));
    }
    let mut archive = tar::Archive::new(from);
    archive.set_preserve_permissions(true);
    archive.set_preserve_ownerships(owner == FileOwner::Archive);
    archive.set_unpack_xattrs(true);
    for entry in archive.entries()? {
        let mut entry = entry?;
        let target =
            path.join(PathBuf::from_iter(entry.path()?.components().filter(|part| *part != Component::RootDir)));
        let is_dir = entry.header().entry_type().is_dir();
        let there = fs::symlink_metadata(&target).ok();
        if there.as_ref().is_some_and(|there| there.is_dir() != is_dir) {
            let (a, b) = if is_dir { ("non-directory", "directory") } else { ("directory", "non-directory") };
            let why = format!("cannot overwrite {a} \"{}\" with {b}", target.display());
            return Ok(Reply::Refused(why));
        }
        // The tar crate would skip such an entry.
        if entry.path()?.components().any(|part| part == Component::ParentDir) {
            return Ok(Reply::Refused(format!("\"{}\" escapes {}", target.display(), path.display())));
        }
        let kept = there.filter(|there| owner == FileOwner::Place && !there.is_symlink());
        if is_dir && kept.is_some() {
            continue;
        }
        let give = |path: &Path| give(path, owner, user, kept.as_ref());
        let is_file = entry.header().entry_type().is_file() && !entry.path_bytes().ends_with(b"/");
        match target.parent().filter(|_| is_file) {
            Some(parent) => {
                // An upload that breaks off must leave the former file as it is.
                let partial = parent.join(format!(".mesh-copy-{}", std::process::id()));
                fs::create_dir_all(parent)?;
                let put =
                    entry.unpack(&partial).and_then(|_| give(&partial)).and_then(|()| fs::rename(&partial, &target));
                put.inspect_err(|_| drop(fs::remove_file(&partial)))?;
            }
            None => {
                entry.unpack_in(&path)?;
                make_special(entry.header(), &target).and_then(|()| give(&target))?;
            }
        }
    }
    Ok(Reply::Found(describe(&path, b".", &found)))
}

/// Replaces the empty file that the tar crate makes of a FIFO or a device.
fn make_special(header: &Header, path: &Path) -> io::Result<()> {
    let device = || io::Result::Ok(makedev(header.device_major()?.unwrap_or(0), header.device_minor()?.unwrap_or(0)));
    let (kind, device) = match header.entry_type() {
        EntryType::Fifo => (rustix::fs::FileType::Fifo, 0),
        EntryType::Char => (rustix::fs::FileType::CharacterDevice, device()?),
        EntryType::Block => (rustix::fs::FileType::BlockDevice, device()?),
        _ => return Ok(()),
    };
    let file = fs::symlink_metadata(path)?;
    fs::remove_file(path)?;
    mknodat(CWD, path, kind, Mode::empty(), device)?;
    lchown(path, Some(file.uid()), Some(file.gid())).and_then(|()| fs::set_permissions(path, file.permissions()))
}

/// Sets the owner of a new entry. `kept` is the file whose owner and mode it takes.
fn give(path: &Path, owner: FileOwner, user: (u32, u32), kept: Option<&Metadata>) -> io::Result<()> {
    let (uid, gid) = match (owner, kept, path.parent()) {
        (FileOwner::Archive, ..) => return Ok(()),
        (_, Some(kept), _) => (kept.uid(), kept.gid()),
        (FileOwner::Place, _, Some(parent)) if user.0 == 0 => fs::metadata(parent).map(|it| (it.uid(), it.gid()))?,
        (FileOwner::Place | FileOwner::User, ..) => user,
    };
    lchown(path, Some(uid), Some(gid))?;
    kept.filter(|_| !path.is_symlink()).map_or(Ok(()), |kept| fs::set_permissions(path, kept.permissions()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn descriptors() -> File {
        File::open("/proc/self/fd").unwrap()
    }

    #[test]
    fn the_file_that_was_examined_is_read_although_another_has_taken_its_name() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        fs::write(&path, "hello").unwrap();
        let handle = open_handle(CWD, &path).unwrap();
        fs::remove_file(&path).unwrap();
        nix::unistd::mkfifo(&path, nix::sys::stat::Mode::S_IRWXU).unwrap();
        assert_eq!(io::read_to_string(reopen(&handle, &descriptors()).unwrap()).unwrap(), "hello");
        // Opening the FIFO itself would block, and it would then have a reader.
        let _fifo = open_handle(CWD, &path).unwrap();
        let writer = openat(CWD, &path, OFlags::WRONLY | OFlags::NONBLOCK, Mode::empty());
        assert_eq!(writer.unwrap_err(), rustix::io::Errno::NXIO);
    }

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
            read(&from.path().join(path), &descriptors(), &mut out).unwrap();
            let line = out.iter().position(|byte| *byte == b'\n').unwrap();
            assert!(matches!(serde_json::from_slice(&out[..line]).unwrap(), Reply::Found(_)));
            let archive = &out[line + 1..];
            let mut names: Vec<String> = Vec::new();
            for entry in tar::Archive::new(archive).entries().unwrap() {
                names.push(String::from_utf8(entry.unwrap().path_bytes().into_owned()).unwrap());
            }
            let expected = ["", "file", "link", &long].map(|name| format!("{top}/{name}"));
            assert_eq!(names, expected);
            let destination = to.path().join(top).join("place");
            fs::create_dir_all(&destination).unwrap();
            assert!(matches!(write(&destination, FileOwner::Archive, (0, 0), archive).unwrap(), Reply::Found(_)));
            assert_eq!(fs::read_to_string(destination.join(top).join("file")).unwrap(), "hello");
            assert_eq!(fs::read_to_string(destination.join(top).join(&long)).unwrap(), "long");
            assert_eq!(fs::read_link(destination.join(top).join("link")).unwrap(), Path::new(&format!("/{long}")));
        }
    }

    #[test]
    fn a_file_of_the_kernel_is_refused_and_a_fifo_stays_one() {
        let mut out = Vec::new();
        read(Path::new("/proc/meminfo"), &descriptors(), &mut out).unwrap();
        assert!(matches!(serde_json::from_slice(&out).unwrap(), Reply::Refused(_)));

        let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        nix::unistd::mkfifo(&from.path().join("pipe"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        let mut archive = Builder::new(Vec::new());
        pack(from.path(), b".", &descriptors(), &mut archive).unwrap();
        write(to.path(), FileOwner::Archive, (0, 0), &archive.get_ref()[..]).unwrap();
        let [original, copy] = [from, to].map(|top| fs::metadata(top.path().join("pipe")).unwrap().mode());
        assert_eq!(copy, original);
    }

    #[test]
    fn an_archive_has_files_beyond_the_longest_path() {
        let top = tempfile::tempdir().unwrap();
        let (directory, depth) = ("d".repeat(100), 50);
        let mut walk = Walk::open(top.path()).unwrap();
        for _ in 0..depth {
            fs::create_dir(walk.path_to(directory.as_ref())).unwrap();
            assert!(walk.enter(directory.as_ref()).unwrap());
        }
        fs::write(walk.path_to("file".as_ref()), "hello").unwrap();
        let mut archive = Builder::new(Vec::new());
        pack(top.path(), b"top", &descriptors(), &mut archive).unwrap();

        let mut archive = tar::Archive::new(&archive.get_ref()[..]);
        let file = archive.entries().unwrap().nth(depth + 1).unwrap().unwrap();
        assert_eq!(file.path_bytes(), format!("top/{}file", format!("{directory}/").repeat(depth)).as_bytes());
        assert_eq!(io::read_to_string(file).unwrap(), "hello");
    }

    #[test]
    fn an_archive_that_is_cut_inside_an_entry_is_not_extracted_as_complete() {
        let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        fs::write(from.path().join("file"), [7; 2000]).unwrap();
        let mut archive = Builder::new(Vec::new());
        pack(&from.path().join("file"), b"file", &descriptors(), &mut archive).unwrap();
        fs::write(to.path().join("file"), "former").unwrap();
        for length in [100, 512, 1024, 2511] {
            write(to.path(), FileOwner::Archive, (0, 0), &archive.get_ref()[..length]).unwrap_err();
            assert_eq!(fs::read_to_string(to.path().join("file")).unwrap(), "former");
            assert_eq!(fs::read_dir(to.path()).unwrap().count(), 1);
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
        for (name, why) in [(&b"there"[..], "cannot overwrite directory"), (b"../out", "escapes")] {
            let Reply::Refused(reason) = write(to.path(), FileOwner::Archive, (0, 0), &archive(name)[..]).unwrap()
            else {
                panic!("{name:?} was taken");
            };
            assert!(reason.contains(why), "{reason}");
        }
        fs::write(to.path().join("file"), "").unwrap();
        let Reply::Refused(reason) =
            write(&to.path().join("file"), FileOwner::Archive, (0, 0), &archive(b"a")[..]).unwrap()
        else {
            panic!("a file was taken for a directory");
        };
        assert!(reason.contains("not a directory"), "{reason}");
    }
}
