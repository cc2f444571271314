//! Sets the security label of a directory tree that running containers may change meanwhile.

use std::path::Path;
use std::{fs, io};

use mesh_base::tree::{Entry, Visit, Walk};
use rustix::fs::{FileType, XattrFlags, lgetxattr, lsetxattr};
use rustix::io::Errno;

const ATTRIBUTE: &str = "security.selinux";
/// With a container's label on one of these, the host's own services would fail.
const SYSTEM_DIRECTORIES: &str = "/ /bin /boot /dev /etc /etc/pki /home /lib /lib64 /media /mnt /opt /proc /root /run /sbin \
    /srv /sys /tmp /usr /usr/bin /usr/lib /usr/lib64 /usr/sbin /var /var/lib /var/log";

/// Sets the label of a path and all below it, unless the path has that value already. File systems without labels,
/// such as NFS, stay as they are.
pub(super) fn relabel(path: &Path, label: &str) -> io::Result<()> {
    let path = fs::canonicalize(path)?;
    if SYSTEM_DIRECTORIES.split(' ').any(|system| path == Path::new(system)) {
        return Err(io::Error::other("it is a system directory: mount it without z and Z"));
    }
    // The kernel appends a NUL.
    let mut current = vec![0; label.len() + 1];
    let length = lgetxattr(&path, ATTRIBUTE, &mut current[..]).unwrap_or_default();
    if current[..length].split(|byte| *byte == 0).next() == Some(label.as_bytes()) {
        return Ok(());
    }
    label_tree(&path, label)
}

/// Labels a directory after its content, so that an interrupted run is repeated.
fn label_tree(top: &Path, label: &str) -> io::Result<()> {
    if top.is_dir() {
        let mut walk = Walk::open(top)?;
        while let Some(visit) = walk.advance()? {
            match visit {
                Visit::Entry(entry) if entry.kind == FileType::Directory && walk.enter(&entry.name)? => {}
                Visit::Entry(Entry { name, .. }) | Visit::Left(name) => set_label(&walk.path_to(&name), label)?,
            }
        }
    }
    set_label(top, label)
}

fn set_label(path: &Path, label: &str) -> io::Result<()> {
    match lsetxattr(path, ATTRIBUTE, label.as_bytes(), XattrFlags::empty()) {
        Ok(()) | Err(Errno::NOENT | Errno::NOTSUP) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

#[test]
fn a_tree_is_labelled_without_following_its_links() {
    const LABEL: &str = "system_u:object_r:container_file_t:s0";
    let top = tempfile::tempdir().unwrap();
    let deep = format!("volume/{}", "d/".repeat(300));
    for name in ["volume/a", &deep, "outside"] {
        fs::create_dir_all(top.path().join(name)).unwrap();
        fs::write(top.path().join(name).join("file"), "").unwrap();
    }
    std::os::unix::fs::symlink(top.path().join("outside"), top.path().join("volume/link")).unwrap();
    relabel(&top.path().join("volume"), LABEL).unwrap();
    for name in ["volume", "volume/a", "volume/a/file", &deep, "volume/link", "outside", "outside/file"] {
        let mut found = [0; 100];
        let _absent = lgetxattr(top.path().join(name), ATTRIBUTE, &mut found[..]);
        assert_eq!(found.starts_with(LABEL.as_bytes()), name.starts_with("volume"), "{name}");
    }
}
