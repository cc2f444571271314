//! Measures directory trees that containers control, at a bounded cost. Follows no symlink and enters no other mount, because a
//! share whose server is away would block.

use std::collections::HashSet;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, ResolveFlags, Stat, openat2, statat};
use rustix::io::Errno;
use tokio::sync::Semaphore;

use super::blocking;
use crate::{RuntimeError, TreeSize};

/// The time for all trees of a request. Those that are not finished by then are partial.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(5);
/// Trees of up to this many entries are measured first. The others share the remaining time.
const SMALL_TREE_ENTRIES: u64 = 1000;
/// Each level holds a file descriptor. A deeper tree is partial.
const MAX_DEPTH: usize = 64;
/// Hard-linked files that are remembered per tree. Further ones count once per link.
const MAX_LINKED_FILES: usize = 100_000;
/// Requests that are measured at a time. Others wait in order of arrival.
const MAX_MEASURING: usize = 2;

/// The turns of a node's measurements.
pub(super) struct TreeSizes(Arc<Semaphore>);

impl Default for TreeSizes {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(MAX_MEASURING)))
    }
}

impl TreeSizes {
    /// The size of each tree. A missing one is empty; one that is a mount point or a symlink has no size.
    pub(super) async fn measure(&self, trees: Vec<PathBuf>) -> Result<Vec<Option<TreeSize>>, RuntimeError> {
        let turn = Arc::clone(&self.0).acquire_owned().await.map_err(|_| RuntimeError::Thread)?;
        blocking(move || {
            let _turn = turn;
            Ok(measure_all(&trees, Instant::now() + MEASURE_TIMEOUT))
        })
        .await
    }
}

fn measure_all(trees: &[PathBuf], deadline: Instant) -> Vec<Option<TreeSize>> {
    let mut sizes: Vec<_> = trees.iter().map(|tree| measure(tree, SMALL_TREE_ENTRIES, deadline)).collect();
    let partial = trees.iter().zip(sizes.iter_mut()).filter_map(|(tree, size)| Some((tree, size.as_mut()?)));
    let mut large: Vec<_> = partial.filter(|(_, size)| size.is_partial).collect();
    while let Some((tree, size)) = large.pop() {
        let (now, sharing) = (Instant::now(), u32::try_from(large.len() + 1).unwrap_or(u32::MAX));
        let again = measure(tree, u64::MAX, now + deadline.saturating_duration_since(now) / sharing);
        *size = again.filter(|again| !again.is_partial || again.bytes > size.bytes).unwrap_or(*size);
    }
    sizes
}

fn measure(tree: &Path, entries: u64, deadline: Instant) -> Option<TreeSize> {
    walk(tree, entries, deadline, &mut |_| {})
}

/// The latest modification time up to `limit` among the files of a tree. After the deadline it is a lower bound.
pub(super) fn last_write(tree: &Path, limit: Timestamp, deadline: Instant) -> Option<Timestamp> {
    let mut last = None;
    walk(tree, u64::MAX, deadline, &mut |file| {
        last = last.max(Timestamp::from_second(file.st_mtime).ok().filter(|at| *at <= limit));
    });
    last
}

fn walk(tree: &Path, entries: u64, deadline: Instant, visit: &mut dyn FnMut(&Stat)) -> Option<TreeSize> {
    let parent = rustix::fs::open(tree.parent()?, OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
    let name = tree.file_name()?;
    let top = match parent.and_then(|parent| open_directory(parent, name)) {
        Ok(top) => top,
        Err(Errno::NOENT) => return Some(TreeSize::default()),
        Err(_) => return None,
    };
    let mut walk = Walk { size: TreeSize::default(), linked: HashSet::new(), entries, deadline, visit };
    let ended = walk.add(top, 0);
    Some(TreeSize { is_partial: walk.size.is_partial || ended.is_err(), ..walk.size })
}

fn open_directory(parent: impl AsFd, name: impl rustix::path::Arg) -> Result<OwnedFd, Errno> {
    let (flags, here) = (OFlags::DIRECTORY | OFlags::CLOEXEC, ResolveFlags::NO_XDEV | ResolveFlags::NO_SYMLINKS);
    openat2(parent, name, flags, Mode::empty(), here)
}

struct Walk<'a> {
    size: TreeSize,
    /// The inodes with several links that are counted.
    linked: HashSet<u64>,
    /// How many more entries may be read.
    entries: u64,
    deadline: Instant,
    /// Called for each regular file.
    visit: &'a mut dyn FnMut(&Stat),
}

impl Walk<'_> {
    /// Adds the files below a directory. An error ends the walk.
    fn add(&mut self, directory: OwnedFd, depth: usize) -> Result<(), Errno> {
        let mut entries = Dir::new(directory)?;
        while let Some(entry) = entries.read().transpose()? {
            let name = entry.file_name();
            if name == c"." || name == c".." {
                continue;
            }
            self.entries = self.entries.checked_sub(1).filter(|_| Instant::now() < self.deadline).ok_or(Errno::TIME)?;
            if matches!(entry.file_type(), FileType::Directory | FileType::Unknown) {
                match open_directory(entries.fd()?, name) {
                    Ok(below) if depth < MAX_DEPTH => self.add(below, depth + 1)?,
                    Err(Errno::NOTDIR | Errno::LOOP | Errno::XDEV | Errno::NOENT) => {}
                    Ok(_) | Err(_) => self.size.is_partial = true,
                }
            }
            // The file may have been removed since.
            if entry.file_type() != FileType::Directory
                && let Ok(file) = statat(entries.fd()?, name, AtFlags::SYMLINK_NOFOLLOW)
                && FileType::from_raw_mode(file.st_mode) == FileType::RegularFile
                && !self.linked.contains(&file.st_ino)
            {
                (self.visit)(&file);
                if file.st_nlink > 1 && self.linked.len() < MAX_LINKED_FILES {
                    self.linked.insert(file.st_ino);
                }
                // The holes of a sparse file take no space.
                let bytes = file.st_size.min(file.st_blocks.saturating_mul(512));
                self.size.bytes = self.size.bytes.saturating_add(bytes.unsigned_abs());
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_last_write_ignores_files_that_are_later_than_the_limit() {
        let (root, at) = (tempfile::tempdir().unwrap(), |second| Timestamp::from_second(second).unwrap());
        fs::create_dir(root.path().join("below")).unwrap();
        for (name, second) in [("old", 10), ("below/last", 20), ("later", 40)] {
            let modified = std::time::UNIX_EPOCH + Duration::from_secs(second);
            fs::File::create(root.path().join(name)).unwrap().set_modified(modified).unwrap();
        }
        let deadline = Instant::now() + Duration::from_hours(1);
        assert_eq!([5, 30].map(|limit| last_write(root.path(), at(limit), deadline)), [None, Some(at(20))]);
        assert_eq!(last_write(root.path(), at(30), Instant::now()), None);
    }

    #[test]
    fn each_byte_of_a_tree_counts_once_and_an_unfinished_tree_is_partial() {
        let root = tempfile::tempdir().unwrap();
        let trees = ["small", "many", "deep", "missing", "link"].map(|name| root.path().join(name));
        let [small, many, deep, _, link] = &trees;
        for directory in [&small.join("below"), many, &deep.join("d/".repeat(MAX_DEPTH + 1))] {
            fs::create_dir_all(directory).unwrap();
        }
        fs::write(small.join("below/file"), [1; 100]).unwrap();
        fs::hard_link(small.join("below/file"), small.join("again")).unwrap();
        fs::File::create(small.join("sparse")).unwrap().set_len(1 << 30).unwrap();
        for name in [&small.join("out"), link] {
            std::os::unix::fs::symlink(many, name).unwrap();
        }
        (0..=SMALL_TREE_ENTRIES).for_each(|number| fs::write(many.join(number.to_string()), "1").unwrap());
        let size = |bytes, is_partial| Some(TreeSize { bytes, is_partial });
        assert_eq!(
            measure_all(&trees, Instant::now() + Duration::from_hours(1)),
            [size(100, false), size(SMALL_TREE_ENTRIES + 1, false), size(0, true), size(0, false), None]
        );
        assert_eq!(measure_all(&trees[..2], Instant::now()), [size(0, true); 2]);
    }
}
