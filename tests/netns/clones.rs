//! Generated histories of writes on XFS and Btrfs. A pass that goes by the extents of clones must miss none of them.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use harness::disk::{self, FileSystem};
use harness::{Plan, Testbed};
use mesh_transfer::{Baselines, Mirror, Pass, Writers, describe, receive};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

const SEEDS: u64 = 8;
const NAMES: [&str; 3] = ["a", "b", "c"];
const PAGE: u64 = 4096;
/// A file has up to so many pages, and a baseline above a tenth of that.
const PAGES: u64 = 800;
const RUNNING: Writers = Writers::Running { settled: None };

/// A tree, and the copy that a sender with baselines keeps of it.
struct Copy {
    source: PathBuf,
    target: PathBuf,
    manifest: Vec<u8>,
    baselines: Baselines,
}

impl Copy {
    fn new(top: &Path) -> Self {
        let [source, target, clones] = ["source", "target", "clones"].map(|name| top.join(name));
        [&source, &target, &clones].into_iter().for_each(|folder| fs::create_dir_all(folder).unwrap());
        let mut manifest = Vec::new();
        describe(&target, &mut manifest).unwrap();
        let baselines = Baselines::new(&source, &clones).expect("no clones").above(PAGES / 10 * PAGE);
        Self { source, target, manifest, baselines }
    }

    /// A pass that `progress` ends changes nothing.
    fn pass(&mut self, writers: Writers, progress: &mut dyn FnMut(u64) -> io::Result<()>) -> bool {
        let (mut after, mut out) = (Vec::new(), Vec::new());
        let pass = Pass { before: &mut &self.manifest[..], after: &mut after, out: &mut out, writers, progress };
        if let Err(error) = pass.send_with(&self.source, &mut self.baselines) {
            assert_eq!(error.kind(), io::ErrorKind::TimedOut, "{error:?}");
            return false;
        }
        receive(&self.target, &mut &out[..]).unwrap();
        self.manifest = after;
        self.baselines.end_pass().unwrap();
        true
    }
}

fn mounted(bed: &Testbed, kind: FileSystem) -> PathBuf {
    let top = bed.folder("disks").unwrap().join(format!("{kind:?}"));
    disk::mount_new(&top, 2048, kind).unwrap();
    top
}

fn contents(tree: &Path) -> [Option<Vec<u8>>; 3] {
    NAMES.map(|name| fs::read(tree.join(name)).ok())
}

/// Any change may fail, as when its file is missing or the file system lacks it.
fn change(tree: &Path, random: &mut StdRng) {
    let [one, other] = [(); 2].map(|()| tree.join(NAMES[random.random_range(0..NAMES.len())]));
    let (start, len) = (random.random_range(0..PAGES) * PAGE, random.random_range(1..40) * PAGE);
    let (byte, odd, saved) = (random.random_range(0..3_u8), random.random_range(0..PAGE), tree.with_file_name("saved"));
    let file = || File::options().write(true).create(true).truncate(false).open(&one);
    let run =
        |words: &[&str], paths: &[&PathBuf]| Command::new(words[0]).args(&words[1..]).args(paths).output().map(drop);
    let xfs_io = |command: &str| run(&["xfs_io", "-c", &format!("{command} {start} {len}")], &[&one]);
    let _may_fail = match random.random_range(0..24) {
        0..=7 => file().and_then(|it| it.write_all_at(&vec![byte; (len - odd) as usize], start + odd / 2)),
        8 => fs::write(&one, vec![byte; (start + odd) as usize]),
        9 => file().and_then(|it| it.set_len(start + odd)),
        10 => file().and_then(|it| it.set_len(start)),
        11 => run(&["xfs_io", "-d", "-c", &format!("pwrite -S {byte} {start} {len}")], &[&one]),
        12 => run(&["xfs_io", "-c", &format!("mmap {start} {len}"), "-c", &format!("mwrite -S {byte}")], &[&one]),
        13 => xfs_io("fpunch"),
        14 => xfs_io("falloc"),
        15 => xfs_io("fzero"),
        16 => xfs_io(["fcollapse", "finsert"][usize::from(byte % 2)]),
        17 => xfs_io(&format!("reflink {} 0", other.display())),
        18 => run(&["cp", "--reflink=always"], &[&one, &saved]),
        19 | 20 => run(&["cp", "--reflink=always"], &[&saved, &one]),
        21 => fs::rename(&other, &one),
        22 => fs::remove_file(&one).and_then(|()| fs::hard_link(&other, &one)),
        // On Btrfs, a new file may be written in place, or compressed.
        _ => fs::remove_file(&one)
            .and_then(|()| file())
            .and_then(|_| run(&["chattr", ["+C", "+c"][usize::from(byte % 2)]], &[&one])),
    };
}

#[test]
fn no_write_escapes_a_baseline_or_a_mirror() {
    let bed = Testbed::new(&Plan { nodes: 1, clients: 0, ..Plan::default() }).unwrap();
    let seeds = std::env::var("MESH_SEEDS").map_or(SEEDS, |count| count.parse().unwrap());
    for kind in [FileSystem::Xfs, FileSystem::Btrfs] {
        let (disk, mut broken_off) = (mounted(&bed, kind), 0);
        for seed in 0..seeds {
            let (top, mut random) = (tempfile::tempdir_in(&disk).unwrap(), StdRng::seed_from_u64(seed));
            let mut copy = Copy::new(top.path());
            let (source, mirror) =
                (copy.source.clone(), Mirror::new(&copy.source, &top.path().join("mirror")).unwrap());
            for round in 0..12 {
                for _ in 0..random.random_range(0..3) {
                    (0..random.random_range(0..6)).for_each(|_| change(&source, &mut random));
                    let mut meanwhile = |_| {
                        random.random_bool(0.15).then(|| change(&source, &mut random));
                        Ok(())
                    };
                    copy.pass(RUNNING, &mut meanwhile);
                    mirror.update(RUNNING, &mut meanwhile).unwrap();
                }
                (0..random.random_range(0..4)).for_each(|_| change(&source, &mut random));
                let mut time = |_| if random.random_bool(0.04) { Err(io::ErrorKind::TimedOut.into()) } else { Ok(()) };
                if copy.pass(Writers::Still, &mut time) {
                    assert!(contents(&copy.target) == contents(&source), "{kind:?}, seed {seed}, round {round}");
                } else {
                    broken_off += 1;
                }
                mirror.update(Writers::Still, &mut |_| Ok(())).unwrap();
                assert!(contents(&mirror.root()) == contents(&source), "{kind:?}, seed {seed}, mirror {round}");
            }
        }
        assert!((1..seeds * 6).contains(&broken_off), "{broken_off} pauses have broken off");
    }
}

#[test]
fn a_pause_reads_and_clones_only_what_was_written() {
    const BYTES: u64 = 40 << 20;
    let bed = Testbed::new(&Plan { nodes: 1, clients: 0, ..Plan::default() }).unwrap();
    for kind in [FileSystem::Xfs, FileSystem::Btrfs] {
        let top = mounted(&bed, kind);
        let (mut copy, path) = (Copy::new(&top), top.join("source/a"));
        let mirror = Mirror::new(&copy.source, &top.join("mirror")).unwrap();
        fs::write(&path, vec![1; BYTES as usize]).unwrap();
        let file = File::options().write(true).open(&path).unwrap();
        // More extents than the kernel is asked for at once.
        for pages in [0, 1500] {
            (0..pages).for_each(|number| file.write_all_at(&[2], 2 * number * PAGE).unwrap());
            copy.pass(RUNNING, &mut |_| Ok(()));
            mirror.update(RUNNING, &mut |_| Ok(())).unwrap();
        }
        [10 << 20, 30 << 20].into_iter().for_each(|offset| file.write_all_at(&[3], offset).unwrap());
        let mut bytes = 0;
        let mut count = |more| {
            bytes += more;
            Ok(())
        };
        copy.pass(Writers::Still, &mut count);
        mirror.update(Writers::Still, &mut count).unwrap();
        // The page cache may write up to 2 MiB for one byte.
        assert!(bytes < BYTES / 4, "{kind:?}: {bytes} bytes");
        assert!([&copy.target, &mirror.root()].into_iter().all(|tree| contents(tree) == contents(&copy.source)));

        fs::remove_file(&path).unwrap();
        copy.pass(RUNNING, &mut |_| Ok(()));
        assert_eq!(fs::read_dir(top.join("clones")).unwrap().count(), 0, "a clone outlives its file");
    }
}
