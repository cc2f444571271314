//! Measures directory trees that containers control, at a bounded cost. Follows no symlink and enters no other mount, because a
//! share whose server is away would block.

use std::collections::HashSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use mesh_base::tree::{Visit, Walk};
use rustix::fs::{AtFlags, FileType, Mode, OFlags, ResolveFlags, Stat, openat2, statat};
use rustix::io::Errno;
use tokio::sync::Semaphore;

use super::blocking;
use crate::{RuntimeError, TreeSize};

/// The time for all trees of a request. Those that are not finished by then are partial.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(5);
/// Trees of up to this many entries are measured first. The others share the remaining time.
const SMALL_TREE_ENTRIES: u64 = 1000;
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

fn measure(tree: &Path, max_entries: u64, deadline: Instant) -> Option<TreeSize> {
    let mut entries = 0;
    let mut may_go_on = || {
        entries += 1;
        entries <= max_entries && Instant::now() < deadline
    };
    count(tree, &mut may_go_on, &mut |_| {})
}

/// The latest modification time up to `limit` among the files of a tree. After the deadline it is a lower bound.
pub(super) fn last_write(tree: &Path, limit: Timestamp, deadline: Instant) -> Option<Timestamp> {
    let mut last = None;
    count(tree, &mut || Instant::now() < deadline, &mut |file| {
        last = last.max(Timestamp::from_second(file.st_mtime).ok().filter(|at| *at <= limit));
    });
    last
}

/// The bytes of a tree, however long it takes to count them.
pub(super) fn bytes(tree: &Path) -> u64 {
    count(tree, &mut || true, &mut |_| {}).unwrap_or_default().bytes
}

/// Adds up the regular files of a tree, and passes each to `visit`. `may_go_on` is asked before each entry.
fn count(tree: &Path, may_go_on: &mut dyn FnMut() -> bool, visit: &mut dyn FnMut(&Stat)) -> Option<TreeSize> {
    let parent = rustix::fs::open(tree.parent()?, OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
    let name = tree.file_name()?;
    let (flags, here) = (OFlags::DIRECTORY | OFlags::CLOEXEC, ResolveFlags::NO_XDEV | ResolveFlags::NO_SYMLINKS);
    let mut walk = match parent.and_then(|parent| openat2(parent, name, flags, Mode::empty(), here)) {
        Ok(top) => Walk::new(top).within_mount(),
        Err(Errno::NOENT) => return Some(TreeSize::default()),
        Err(_) => return None,
    };
    let (mut size, mut linked_inodes) = (TreeSize::default(), HashSet::new());
    loop {
        let entry = match walk.advance() {
            Ok(None) => return Some(size),
            Ok(Some(Visit::Left(_))) => continue,
            Ok(Some(Visit::Entry(entry))) if may_go_on() => entry,
            Ok(Some(Visit::Entry(_))) | Err(_) => return Some(TreeSize { is_partial: true, ..size }),
        };
        if entry.kind == FileType::Directory {
            size.is_partial |= walk.enter(&entry.name).is_err_and(|error| error.kind() != ErrorKind::CrossesDevices);
            continue;
        }
        // The file may have been removed since.
        if let Ok(file) = statat(walk.directory(), &entry.name, AtFlags::SYMLINK_NOFOLLOW)
            && FileType::from_raw_mode(file.st_mode) == FileType::RegularFile
            && !linked_inodes.contains(&file.st_ino)
        {
            visit(&file);
            if file.st_nlink > 1 && linked_inodes.len() < MAX_LINKED_FILES {
                linked_inodes.insert(file.st_ino);
            }
            // The holes of a sparse file take no space.
            let bytes = file.st_size.min(file.st_blocks.saturating_mul(512));
            size.bytes = size.bytes.saturating_add(bytes.unsigned_abs());
        }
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
        let bottom = deep.join("d/".repeat(300));
        for directory in [&small.join("below"), many, &bottom] {
            fs::create_dir_all(directory).unwrap();
        }
        fs::write(bottom.join("file"), [1; 7]).unwrap();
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
            [size(100, false), size(SMALL_TREE_ENTRIES + 1, false), size(7, false), size(0, false), None]
        );
        assert_eq!(measure_all(&trees[..2], Instant::now()), [size(0, true); 2]);
    }
}
