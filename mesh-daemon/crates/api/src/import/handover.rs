//! Passes the directory of a volume between Docker and mesh, by renames alone. Whoever lacks it has a **marker** in its place: a link to
//! itself, on which neither system starts a container, and which Docker's prune leaves alone.
//!
//! The directory travels by way of a **shelf** in Docker's root, and stays there if mesh has another file system. Each function first looks
//! where it is, so each can be repeated after a crash. A container that runs with the directory notices nothing.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::{Path, PathBuf};

use mesh_runtime::volume_marks::has_files;
use rustix::fs::{AtFlags, CWD, RenameFlags, renameat_with, statat};
use rustix::mount::{OpenTreeFlags, open_tree};

const DATA: &str = "_data";

/// The three places of one volume's directory.
pub(super) struct Sites {
    docker: PathBuf,
    shelf: PathBuf,
    pub(super) mesh: PathBuf,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Entry {
    Absent,
    Marker,
    /// A link to one of the other places.
    Link,
    /// A directory, or a link that the user has made.
    Data,
}

impl Sites {
    pub(super) fn new(docker_root: &Path, mesh_root: &Path, name: &str) -> Self {
        let data = |root: &Path, folder| root.join(folder).join(name).join(DATA);
        Self {
            docker: data(docker_root, "volumes"),
            shelf: data(docker_root, "mesh"),
            mesh: data(mesh_root, "volumes"),
        }
    }

    fn look(&self, path: &Path) -> io::Result<Entry> {
        match fs::read_link(path) {
            Ok(target) if target == Path::new(DATA) => Ok(Entry::Marker),
            Ok(target) if target == self.shelf || target == self.mesh => Ok(Entry::Link),
            Ok(_) => Ok(Entry::Data),
            Err(error) if error.kind() == ErrorKind::InvalidInput => Ok(Entry::Data),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Entry::Absent),
            Err(error) => Err(error),
        }
    }

    fn is_filled(&self, path: &Path) -> io::Result<bool> {
        Ok(self.look(path)? == Entry::Data && has_files(path))
    }

    /// Fails if the volume cannot go to mesh.
    pub(super) fn check(&self) -> io::Result<()> {
        if self.look(&self.docker)? != Entry::Data {
            return Ok(());
        }
        let root = self.docker.ancestors().nth(3).unwrap_or(&self.docker);
        Err(io::Error::other(if fs::read_link(&self.docker).is_ok_and(|it| it.is_relative()) {
            format!("{} is a relative link: make it absolute", self.docker.display())
        } else if fs::symlink_metadata(&self.docker)?.dev() != fs::metadata(root)?.dev() {
            format!("{} is on another file system than Docker's root: use a bind mount instead", self.docker.display())
        } else if let Some(other) = [&self.shelf, &self.mesh].into_iter().find(|it| self.is_filled(it).unwrap_or(true))
        {
            format!("both Docker and mesh have it: remove the files in {}", other.display())
        } else {
            return Ok(());
        }))
    }

    /// Puts a marker in the place of Docker's directory, which must be empty.
    pub(super) fn block(&self) -> io::Result<()> {
        clear(&self.docker).and_then(|()| link(&self.docker, Path::new(DATA)))
    }

    /// Takes Docker's directory to the shelf. Returns whether that has it.
    pub(super) fn seize(&self) -> io::Result<bool> {
        match self.look(&self.docker)? {
            Entry::Data => {
                self.check()?;
                clear(&self.shelf).and_then(|()| link(&self.shelf, Path::new(DATA)))?;
                rename(&self.docker, &self.shelf, RenameFlags::EXCHANGE)?;
            }
            Entry::Link | Entry::Absent => link(&self.docker, Path::new(DATA))?,
            Entry::Marker => {}
        }
        Ok(self.look(&self.shelf)? == Entry::Data)
    }

    /// Takes the directory from the shelf to mesh.
    pub(super) fn install(&self) -> io::Result<()> {
        clear(&self.mesh).and_then(|()| link(&self.mesh, &self.shelf))?;
        match rename(&self.shelf, &self.mesh, RenameFlags::EXCHANGE) {
            Err(error) if error.kind() == ErrorKind::CrossesDevices => Ok(()),
            exchanged => exchanged.and_then(|()| self.tidy()),
        }
    }

    /// Leaves mesh a marker, and Docker a link to the directory. Docker starts containers on that, but does not prune it.
    pub(super) fn lend(&self) -> io::Result<()> {
        if self.look(&self.docker)? == Entry::Data {
            return Ok(());
        }
        if self.look(&self.shelf)? != Entry::Data && self.look(&self.mesh)? == Entry::Data {
            link(&self.shelf, Path::new(DATA))?;
            match rename(&self.mesh, &self.shelf, RenameFlags::EXCHANGE) {
                // mesh has created it on its own file system.
                Err(error) if error.kind() == ErrorKind::CrossesDevices => return link(&self.docker, &self.mesh),
                exchanged => exchanged?,
            }
        }
        if self.look(&self.shelf)? != Entry::Data {
            return Ok(());
        }
        if self.look(&self.mesh)? != Entry::Absent && !self.is_filled(&self.mesh)? {
            clear(&self.mesh).and_then(|()| link(&self.mesh, Path::new(DATA)))?;
        }
        link(&self.docker, &self.shelf)
    }

    /// Gives Docker the directory itself.
    pub(super) fn give_back(&self) -> io::Result<()> {
        self.lend()?;
        if self.look(&self.docker)? == Entry::Link && self.look(&self.shelf)? == Entry::Data {
            rename(&self.shelf, &self.docker, RenameFlags::EXCHANGE)?;
        }
        self.tidy()
    }

    /// Replaces Docker's marker by an empty directory. Returns whether there was one.
    pub(super) fn unblock(&self) -> io::Result<bool> {
        let is_marker = self.look(&self.docker)? == Entry::Marker;
        if is_marker {
            fs::remove_file(&self.docker).and_then(|()| fs::create_dir(&self.docker))?;
        }
        Ok(is_marker)
    }

    fn tidy(&self) -> io::Result<()> {
        if self.look(&self.shelf)? != Entry::Data {
            clear(&self.shelf)?;
            // The shelves of other volumes keep the second.
            self.shelf.ancestors().skip(1).take(2).for_each(|it| drop(fs::remove_dir(it)));
        }
        Ok(())
    }
}

/// Fails if the file system of Docker's root cannot exchange two directories, as OpenZFS before 2.2. Whoever may not write there
/// learns nothing.
pub(super) fn check_root(docker_root: &Path) -> io::Result<()> {
    if !docker_root.is_absolute() {
        return Ok(());
    }
    let folders = ["one", "other"].map(|name| docker_root.join(format!("mesh-{}-{name}", std::process::id())));
    folders.iter().for_each(|folder| drop(fs::create_dir(folder)));
    let exchanged = renameat_with(CWD, &folders[0], CWD, &folders[1], RenameFlags::EXCHANGE);
    folders.iter().for_each(|folder| drop(fs::remove_dir(folder)));
    match exchanged {
        Err(rustix::io::Errno::INVAL) => Err(io::Error::other(format!(
            "the file system of {} cannot exchange two directories, as ZFS before 2.2: upgrade it, or move by hand",
            docker_root.display()
        ))),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Removes an empty directory or a link. It cannot delete data.
fn clear(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Ok(it) if it.is_dir() => fs::remove_dir(path),
        Ok(_) => fs::remove_file(path),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

/// Creates or replaces a link, atomically and durably. It cannot replace a directory.
fn link(path: &Path, target: &Path) -> io::Result<()> {
    let new = path.with_extension("new");
    fs::create_dir_all(path.parent().unwrap_or(path))?;
    clear(&new).and_then(|()| symlink(target, &new)).and_then(|()| fs::rename(&new, path))?;
    path.ancestors().skip(1).take(3).try_for_each(sync)
}

fn sync(folder: &Path) -> io::Result<()> {
    File::open(folder)?.sync_all()
}

/// Renames durably, also between two mounts of one file system: dockerd mounts its root onto itself.
fn rename(from: &Path, to: &Path, flags: RenameFlags) -> io::Result<()> {
    match renameat_with(CWD, from, CWD, to, flags) {
        Err(rustix::io::Errno::XDEV) => {
            let (tree, [from, to]) = one_mount([from, to]).ok_or(ErrorKind::CrossesDevices)?;
            renameat_with(&tree, from, &tree, to, flags)?;
        }
        renamed => renamed?,
    }
    [from, to].into_iter().filter_map(Path::parent).try_for_each(sync)
}

/// A copy of the mount of the paths' common ancestor, without the mounts below it, if it has the same two directories.
fn one_mount(paths: [&Path; 2]) -> Option<(OwnedFd, [PathBuf; 2])> {
    let [one, other] = paths.map(|it| it.parent()?.canonicalize().ok());
    let (one, other) = (one?, other?);
    let common = one.ancestors().find(|it| other.starts_with(it))?;
    let tree = open_tree(CWD, common, OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC).ok()?;
    let within = |folder: &Path| {
        let (below, real) = (folder.strip_prefix(common).ok()?, fs::metadata(folder).ok()?);
        let seen = statat(&tree, below, AtFlags::empty()).ok()?;
        ((seen.st_dev, seen.st_ino) == (real.dev(), real.ino())).then(|| below.join(DATA))
    };
    let below = [within(&one)?, within(&other)?];
    Some((tree, below))
}

#[test]
fn in_any_order_of_steps_one_system_at_most_can_start_and_never_on_an_empty_directory() {
    let take = |it: &Sites| if it.seize()? { it.install() } else { Ok(()) };
    let steps = [|it: &Sites| it.seize().map(drop), take, Sites::lend, Sites::give_back];
    // The second is a file system of its own.
    for (mesh_in, history) in ["/tmp", "/dev/shm"].into_iter().flat_map(|it| (0..256_usize).map(move |n| (it, n))) {
        let [docker, mesh] = ["/dev/shm", mesh_in].map(|it| tempfile::tempdir_in(it).unwrap());
        let sites = Sites::new(docker.path(), mesh.path(), "db");
        fs::create_dir_all(&sites.docker).and_then(|()| fs::write(sites.docker.join("rows"), "1")).unwrap();
        for step in (0..4).map(|at| history >> (2 * at) & 3) {
            steps[step](&sites).unwrap();
            let has = [&sites.docker, &sites.mesh].map(|it| it.is_dir().then(|| it.join("rows").exists()));
            let expected = match step {
                0 => [None, has[1].map(|_| true)],
                1 => [None, Some(true)],
                _ => [Some(true), None],
            };
            assert_eq!(has, expected, "{mesh_in}, history {history}");
            assert!(step != 3 || !sites.docker.is_symlink() && !docker.path().join("mesh").exists());
        }
    }
}
