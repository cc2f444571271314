//! Extracts a layer into a directory in overlayfs format.
//!
//! Extraction runs on a dedicated thread chrooted to that directory, so no path or symlink can escape. Paths that try are
//! rejected anyway.

use std::fs::{self, File, Permissions};
use std::io::{self, BufReader, Read};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use mesh_archive::layer_entry::{Action, DeviceKind, LayerEntry, decide};
use mesh_archive::{TarEntry, TarReader, decompress};
use nix::sched::{CloneFlags, unshare};
use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use nix::unistd::{chroot, mkfifo};
use rustix::fs::{
    AtFlags, CWD, OFlags, ResolveFlags, Stat, Timespec, Timestamps, UTIME_OMIT, XattrFlags, lsetxattr, utimensat,
};
use serde::{Deserialize, Serialize};

use super::ImageError;
use super::digest::Digest;

/// How many entries a layer may have.
const MAX_ENTRIES: u64 = 4_000_000;
/// Memory for the paths of directories whose mtime is pending. At the limit they are set early, and later entries may change them.
const MAX_PENDING_BYTES: usize = 16 << 20;
/// The mode of a directory that no layer has an entry for, the same as in Docker.
const IMPLIED_MODE: u32 = 0o755;
/// The xattr that makes overlayfs hide a directory's content in lower layers.
const OPAQUE: &str = "trusted.overlay.opaque";

/// The digests and file of a layer's blob.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct LayerBlob {
    pub(super) blob: Digest,
    pub(super) diff: Digest,
    pub(super) file: PathBuf,
}

/// Unpacks into an empty directory; returns how many bytes its files have. `lower` are the layers below, topmost first.
pub(super) fn unpack(packed: &LayerBlob, directory: &Path, lower: &[PathBuf], limit: u64) -> Result<u64, ImageError> {
    let file = File::open(&packed.file).map_err(ImageError::file("open", &packed.file))?;
    let lower = lower.iter().map(|path| File::open(path).map_err(ImageError::file("open", path)));
    let lower = lower.collect::<Result<_, _>>()?;
    let confined =
        |source: nix::Error| ImageError::File { what: "chroot to", path: directory.to_owned(), source: source.into() };
    let work = || {
        // Gives this thread a private root and working directory.
        unshare(CloneFlags::CLONE_FS).map_err(confined)?;
        chroot(directory).map_err(confined)?;
        nix::unistd::chdir("/").map_err(confined)?;
        nix::sys::stat::umask(Mode::empty());
        Layer { packed, lower, left: limit, limit, directories: Vec::new(), pending_bytes: 0 }.read(file)
    };
    std::thread::scope(|scope| scope.spawn(work).join()).map_err(|_| ImageError::Thread)?
}

struct Layer<'a> {
    packed: &'a LayerBlob,
    lower: Vec<File>,
    left: u64,
    limit: u64,
    /// Directory mtimes are set last, because creating entries changes them.
    directories: Vec<(PathBuf, u64)>,
    pending_bytes: usize,
}

impl Layer<'_> {
    fn read(mut self, file: File) -> Result<u64, ImageError> {
        let plain = decompress(BufReader::new(file)).map_err(|source| self.failed("", source))?;
        let mut archive = TarReader::new(Hashing::new(plain));
        let mut count = 0;
        while let Some(entry) = archive.next_entry().map_err(|source| self.failed("", source))? {
            count += 1;
            if count > MAX_ENTRIES {
                return Err(ImageError::Limit {
                    what: "the number of files of a layer",
                    found: count,
                    limit: MAX_ENTRIES,
                });
            }
            self.entry(&entry, &mut archive)?;
            if self.pending_bytes > MAX_PENDING_BYTES {
                self.set_directory_times()?;
            }
        }
        let found = archive.into_inner().finish().map_err(|source| self.failed("", source))?;
        if found != self.packed.diff {
            let what = format!("layer {} unpacked", self.packed.blob);
            return Err(ImageError::Mismatch { what, expected: self.packed.diff.clone(), found });
        }
        self.set_directory_times()?;
        Ok(self.limit - self.left)
    }

    fn set_directory_times(&mut self) -> Result<(), ImageError> {
        self.pending_bytes = 0;
        while let Some((path, mtime)) = self.directories.pop() {
            set_time(&path, mtime).map_err(|source| self.failed(&path.to_string_lossy(), source))?;
        }
        Ok(())
    }

    fn entry(&mut self, entry: &TarEntry, content: &mut impl Read) -> Result<(), ImageError> {
        let name = entry.path.to_string_lossy().chars().take(200).collect::<String>();
        let parts =
            LayerEntry { kind: entry.kind, path: &entry.path, link: entry.link.as_deref(), device: entry.device };
        let refused = |why| ImageError::Entry { layer: self.packed.blob.clone(), entry: name.clone(), why };
        let action = decide(&parts).map_err(refused)?;
        if let Action::File(_) = action {
            let size = entry.size;
            self.left = self.left.checked_sub(size).ok_or(ImageError::Limit {
                what: "the unpacked size of a layer",
                found: self.limit.saturating_add(size - self.left.min(size)),
                limit: self.limit,
            })?;
        }
        self.execute(&action, entry, content).map_err(|source| self.failed(&name, source))
    }

    fn execute(&mut self, action: &Action, entry: &TarEntry, content: &mut impl Read) -> io::Result<()> {
        match action {
            Action::Skip => Ok(()),
            Action::Directory(path) => {
                let path = rooted(path);
                if !fs::symlink_metadata(&path).is_ok_and(|there| there.is_dir()) {
                    let was_whiteout = is_whiteout(&path);
                    self.prepare_path(&path)?;
                    fs::create_dir(&path)?;
                    was_whiteout.then(|| make_opaque(&path)).transpose()?;
                }
                let mtime = set_attributes(&path, entry, FileKind::File)?;
                self.pending_bytes += path.capacity() + size_of::<(PathBuf, u64)>();
                self.directories.push((path, mtime));
                Ok(())
            }
            Action::File(path) => {
                let path = rooted(path);
                self.prepare_path(&path)?;
                io::copy(content, &mut File::create_new(&path)?)?;
                set_attributes(&path, entry, FileKind::File).and_then(|mtime| set_time(&path, mtime))
            }
            Action::Symlink(path, target) => {
                let path = rooted(path);
                self.prepare_path(&path)?;
                std::os::unix::fs::symlink(target, &path)?;
                set_attributes(&path, entry, FileKind::Link).and_then(|mtime| set_time(&path, mtime))
            }
            Action::HardLink(path, target) => {
                let (path, target) = (rooted(path), rooted(target));
                if path == target {
                    return Ok(());
                }
                self.prepare_path(&path)?;
                fs::hard_link(target, path)
            }
            Action::Fifo(path) => {
                let path = rooted(path);
                self.prepare_path(&path)?;
                mkfifo(&path, Mode::from_bits_truncate(0o600))?;
                set_attributes(&path, entry, FileKind::File).and_then(|mtime| set_time(&path, mtime))
            }
            Action::Device(path, kind, major, minor) => {
                let path = rooted(path);
                self.prepare_path(&path)?;
                let kind = match kind {
                    DeviceKind::Character => SFlag::S_IFCHR,
                    DeviceKind::Block => SFlag::S_IFBLK,
                };
                mknod(&path, kind, Mode::from_bits_truncate(0o600), makedev(u64::from(*major), u64::from(*minor)))?;
                set_attributes(&path, entry, FileKind::File).and_then(|mtime| set_time(&path, mtime))
            }
            Action::Whiteout(path) => {
                let path = rooted(path);
                // A whiteout applies only to lower layers (image-spec, layer.md).
                match fs::symlink_metadata(&path) {
                    Ok(there) if there.is_dir() => make_opaque(&path),
                    Ok(_) => Ok(()),
                    Err(_) => {
                        self.prepare_path(&path).and_then(|()| Ok(mknod(&path, SFlag::S_IFCHR, Mode::empty(), 0)?))
                    }
                }
            }
            Action::Opaque(path) => {
                let path = rooted(path);
                self.create_implied(&path)?;
                make_opaque(&path)
            }
        }
    }

    /// Creates the parent directory, and removes an earlier entry at the same path.
    fn prepare_path(&self, path: &Path) -> io::Result<()> {
        if let Some(parent) = path.parent() {
            self.create_implied(parent)?;
        }
        match fs::symlink_metadata(path) {
            Ok(_) => mesh_base::tree::remove(path),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Creates directories that have no entry of their own. overlayfs shows the mode and owner of the topmost directory, so they
    /// are copied from the layers below, as in containerd.
    fn create_implied(&self, path: &Path) -> io::Result<()> {
        let missing: Vec<_> = path.ancestors().take_while(|ancestor| !ancestor.is_dir()).collect();
        for path in missing.into_iter().rev() {
            let below = self.lower_directory(path);
            let (uid, gid, mode) = below.map_or((0, 0, IMPLIED_MODE), |of| (of.st_uid, of.st_gid, of.st_mode & 0o7777));
            let was_whiteout = is_whiteout(path) && fs::remove_file(path).is_ok();
            fs::create_dir(path)?;
            was_whiteout.then(|| make_opaque(path)).transpose()?;
            std::os::unix::fs::lchown(path, Some(uid), Some(gid))?;
            fs::set_permissions(path, Permissions::from_mode(mode))?;
        }
        Ok(())
    }

    /// Looks a path up in the topmost lower layer that has it. None unless it is a directory there.
    fn lower_directory(&self, path: &Path) -> Option<Stat> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        // The lower layers are outside the chroot.
        let confined = ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS;
        let open = |layer| rustix::fs::openat2(layer, path, flags, rustix::fs::Mode::empty(), confined);
        let found = self.lower.iter().map(open).find(|opened| !matches!(opened, Err(rustix::io::Errno::NOENT)))?;
        found.and_then(rustix::fs::fstat).ok()
    }

    fn failed(&self, entry: &str, source: io::Error) -> ImageError {
        match source.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                ImageError::Full { path: self.packed.file.clone() }
            }
            _ => ImageError::Unpack { layer: self.packed.blob.clone(), entry: entry.to_owned(), source },
        }
    }
}

fn is_whiteout(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|there| there.file_type().is_char_device() && there.rdev() == 0)
}

fn make_opaque(directory: &Path) -> io::Result<()> {
    Ok(lsetxattr(directory, OPAQUE, b"y", XattrFlags::empty())?)
}

fn rooted(path: &Path) -> PathBuf {
    Path::new("/").join(path)
}

/// A symbolic link has no permissions of its own.
#[derive(PartialEq, Eq)]
enum FileKind {
    File,
    Link,
}

/// Sets owner, mode and xattrs, in this order so that none clears another. Returns the mtime.
fn set_attributes(path: &Path, entry: &TarEntry, whose: FileKind) -> io::Result<u64> {
    let number = |number: u64| u32::try_from(number).map_err(|_| io::Error::other("uid or gid exceeds 32 bits"));
    let uid = number(entry.uid)?;
    let gid = number(entry.gid)?;
    std::os::unix::fs::lchown(path, Some(uid), Some(gid))?;
    if whose == FileKind::File {
        fs::set_permissions(path, Permissions::from_mode(entry.mode & 0o7777))?;
    }
    for (name, value) in entry.xattrs() {
        // Allow only these: `trusted.overlay.*` would let a layer control overlayfs.
        if name == "security.capability" || name.starts_with("user.") {
            match lsetxattr(path, name, value, XattrFlags::empty()) {
                // xattr(7): only files and directories can have these.
                Err(rustix::io::Errno::PERM) if name.starts_with("user.") => {}
                other => other?,
            }
        }
    }
    Ok(entry.mtime)
}

fn set_time(path: &Path, mtime: u64) -> io::Result<()> {
    let omit = Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT };
    let mtime = Timespec { tv_sec: i64::try_from(mtime).unwrap_or(i64::MAX), tv_nsec: 0 };
    let times = Timestamps { last_access: omit, last_modification: mtime };
    Ok(utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

/// A reader that hashes the bytes passing through.
struct Hashing<R> {
    from: R,
    hash: sha2::Sha256,
}

impl<R: Read> Hashing<R> {
    fn new(from: R) -> Self {
        Self { from, hash: <sha2::Sha256 as sha2::Digest>::new() }
    }

    /// Reads to EOF and returns the digest: a tar may have data after its last entry.
    fn finish(mut self) -> io::Result<Digest> {
        io::copy(&mut self, &mut io::sink())?;
        Ok(Digest::from_hash(self.hash))
    }
}

impl<R: Read> Read for Hashing<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.from.read(buffer)?;
        sha2::Digest::update(&mut self.hash, &buffer[..read]);
        Ok(read)
    }
}
