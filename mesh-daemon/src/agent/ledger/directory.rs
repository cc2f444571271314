//! What the host has at the path of a volume or bind mount.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use nix::sys::statfs::{TMPFS_MAGIC, statfs};

/// A device and an inode number. A reboot may change the first.
pub(super) type Inode = (u64, u64);

/// The state of a directory.
#[derive(Debug)]
pub(super) enum Directory {
    Missing,
    /// A file or socket, or a directory that cannot be read.
    Unknown,
    Present {
        /// Its path without symbolic links.
        path: PathBuf,
        inode: Inode,
        /// Where its file system is mounted.
        mount_point: PathBuf,
        /// Whether it has anything that outlasts a reboot.
        has_files: bool,
    },
}

/// What a directory has lost.
pub(super) enum Lack {
    /// It does not exist.
    Directory,
    Files,
    /// The file system that was mounted at this path.
    Disk(PathBuf),
}

impl Directory {
    /// May block.
    pub(super) fn at(path: &Path) -> Self {
        Self::read(path)
            .unwrap_or_else(|error| if error.kind() == io::ErrorKind::NotFound { Self::Missing } else { Self::Unknown })
    }

    fn read(path: &Path) -> io::Result<Self> {
        let path = path.canonicalize()?;
        // A new ext4 file system has that directory.
        let has_files = fs::read_dir(&path)?.flatten().any(|file| file.file_name() != "lost+found");
        let has_files = has_files && statfs(&path)?.filesystem_type() != TMPFS_MAGIC;
        let own = fs::metadata(&path)?;
        let above = path.ancestors().take_while(|above| fs::metadata(above).is_ok_and(|it| it.dev() == own.dev()));
        let mount_point = above.last().unwrap_or(&path).to_owned();
        Ok(Self::Present { path, inode: (own.dev(), own.ino()), mount_point, has_files })
    }

    /// What is wrong with a directory that had files on the file system at `former`. The directory below a missing disk may have
    /// an older copy.
    pub(super) fn lack(&self, former: &Path) -> Option<Lack> {
        match self {
            Self::Missing => Some(Lack::Directory),
            Self::Present { path, mount_point, .. } if path.starts_with(former) && !mount_point.starts_with(former) => {
                Some(Lack::Disk(former.to_owned()))
            }
            Self::Present { has_files: false, .. } => Some(Lack::Files),
            Self::Present { .. } | Self::Unknown => None,
        }
    }
}
