//! What a file has besides its name and its bytes.

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};

use mesh_archive::TarEntry;
use rustix::fs::{self, AtFlags, FileType, Gid, Mode, Stat, Timespec, Timestamps, Uid, XattrFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::path_in;

/// The kernel's limit for a list of names, and for a value.
const MAX_XATTR: usize = 64 << 10;
/// Each host's policy gives this one, and another host may have none.
const SELINUX: &[u8] = b"security.selinux";
/// The properties of Btrfs, such as its compression, which another file system refuses.
const BTRFS: &[u8] = b"btrfs.";
/// The beginnings of the names that Linux has. An archive from another system may have others.
const NAMESPACES: [&str; 4] = ["user.", "security.", "trusted.", "system.posix_acl_"];

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Attributes {
    /// With the file's type.
    pub(crate) mode: u32,
    uid: u32,
    gid: u32,
    /// Seconds and nanoseconds of the last access, and of the last modification.
    times: [(i64, i64); 2],
    /// They include ACLs and capabilities.
    extended: Vec<(Vec<u8>, Vec<u8>)>,
}

/// A file, which is not followed if it is a link.
#[derive(Clone, Copy)]
pub(crate) enum Subject<'a> {
    Open(BorrowedFd<'a>),
    Entry(&'a OwnedFd, &'a [u8]),
}

impl Attributes {
    pub(crate) fn of(file: Subject<'_>, stat: &Stat) -> io::Result<Self> {
        let mut extended = Vec::new();
        for name in file.extended_names()? {
            let mut value = vec![0; MAX_XATTR];
            let len = match file {
                Subject::Open(fd) => fs::fgetxattr(fd, &name[..], &mut value[..]),
                Subject::Entry(parent, entry) => fs::lgetxattr(path_in(parent, entry), &name[..], &mut value[..]),
            };
            if len != Err(Errno::NODATA) {
                extended.push((name, value[..len?].to_vec()));
            }
        }
        let time = |seconds: i128, nanos: i128| (seconds.try_into().unwrap_or(0), nanos.try_into().unwrap_or(0));
        let times = [
            time(stat.st_atime.into(), stat.st_atime_nsec.into()),
            time(stat.st_mtime.into(), stat.st_mtime_nsec.into()),
        ];
        Ok(Self { mode: stat.st_mode, uid: stat.st_uid, gid: stat.st_gid, times, extended })
    }

    pub(crate) fn of_entry(entry: &TarEntry, kind: FileType) -> io::Result<Self> {
        let id = |id: u64| u32::try_from(id).map_err(|_| io::Error::other("its owner has more than 32 bits"));
        let extended = entry.xattrs().filter(|(name, _)| NAMESPACES.iter().any(|known| name.starts_with(known)));
        Ok(Self {
            mode: kind.as_raw_mode() | entry.mode & 0o7777,
            uid: id(entry.uid)?,
            gid: id(entry.gid)?,
            times: [(i64::try_from(entry.mtime).unwrap_or(0), 0); 2],
            extended: extended.map(|(name, value)| (name.into(), value.into())).collect(),
        })
    }

    /// The extended attributes that hold on any host.
    pub(crate) fn portable(&self) -> impl Iterator<Item = &(Vec<u8>, Vec<u8>)> {
        self.extended.iter().filter(|(name, _)| name != SELINUX)
    }

    /// The owner comes first, because a new one clears the set-ID bits and the capabilities.
    pub(crate) fn apply(&self, file: Subject<'_>) -> io::Result<()> {
        let id = |id: u32| (id != u32::MAX).then_some(id);
        let (uid, gid, mode) =
            (id(self.uid).map(Uid::from_raw), id(self.gid).map(Gid::from_raw), Mode::from_raw_mode(self.mode));
        match file {
            Subject::Open(fd) => fs::fchown(fd, uid, gid).and_then(|()| fs::fchmod(fd, mode))?,
            Subject::Entry(parent, name) => {
                fs::chownat(parent, name, uid, gid, AtFlags::SYMLINK_NOFOLLOW)?;
                if FileType::from_raw_mode(self.mode) != FileType::Symlink {
                    fs::chmodat(parent, name, mode, AtFlags::empty())?;
                }
            }
        }
        self.apply_extended(file)?;
        let [last_access, last_modification] = self.times.map(|(tv_sec, tv_nsec)| Timespec { tv_sec, tv_nsec });
        let times = Timestamps { last_access, last_modification };
        Ok(match file {
            Subject::Open(fd) => fs::futimens(fd, &times),
            Subject::Entry(parent, name) => fs::utimensat(parent, name, &times, AtFlags::SYMLINK_NOFOLLOW),
        }?)
    }

    /// A new file may have inherited an ACL that the original lacks.
    fn apply_extended(&self, file: Subject<'_>) -> io::Result<()> {
        let is_extra = |name: &Vec<u8>| name != SELINUX && self.extended.iter().all(|(own, _)| own != name);
        for name in file.extended_names()?.into_iter().filter(is_extra) {
            match file {
                Subject::Open(fd) => fs::fremovexattr(fd, &name[..]),
                Subject::Entry(parent, entry) => fs::lremovexattr(path_in(parent, entry), &name[..]),
            }?;
        }
        for (name, value) in &self.extended {
            let set = match file {
                Subject::Open(fd) => fs::fsetxattr(fd, &name[..], value, XattrFlags::empty()),
                Subject::Entry(parent, entry) => {
                    fs::lsetxattr(path_in(parent, entry), &name[..], value, XattrFlags::empty())
                }
            };
            if name != SELINUX && !name.starts_with(BTRFS) {
                set?;
            }
        }
        Ok(())
    }
}

impl Subject<'_> {
    fn extended_names(self) -> io::Result<Vec<Vec<u8>>> {
        let list = |names: &mut [u8]| match self {
            Self::Open(fd) => fs::flistxattr(fd, names),
            Self::Entry(parent, name) => fs::llistxattr(path_in(parent, name), names),
        };
        // Most files have none. An empty buffer would always give 0 here.
        if matches!(list(&mut [0]), Ok(0) | Err(Errno::OPNOTSUPP)) {
            return Ok(Vec::new());
        }
        let mut names = vec![0; MAX_XATTR];
        let len = list(&mut names)?;
        Ok(names[..len].split(|byte| *byte == 0).filter(|name| !name.is_empty()).map(<[u8]>::to_vec).collect())
    }
}
