//! Generated histories of rounds, which break off anywhere. A standby must be the last instant that was committed.

use std::path::{Path, PathBuf};
use std::{fs, io};

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::tests::{change, picture};
use super::{Pass, Standby, Writers, describe};

const TREES: [&str; 2] = ["data", "wal-1"];

/// Fails at one of its calls, or at none.
fn crash(random: &mut StdRng) -> impl FnMut(u64) -> io::Result<()> + use<> {
    let mut left = if random.random_bool(0.3) { u32::MAX } else { random.random_range(0..60) };
    move |_| left.checked_sub(1).map(|rest| left = rest).ok_or_else(|| io::ErrorKind::StorageFull.into())
}

fn pass(from: &Path, manifest: &mut Vec<u8>) -> Vec<u8> {
    let (before, mut out) = (std::mem::take(manifest), Vec::new());
    Pass {
        before: &mut &before[..],
        after: manifest,
        out: &mut out,
        writers: Writers::Still,
        progress: &mut |_| Ok(()),
    }
    .send(from)
    .unwrap();
    out
}

fn described(root: &Path) -> Vec<u8> {
    let mut manifest = Vec::new();
    describe(root, &mut manifest).unwrap();
    manifest
}

#[test]
fn a_standby_is_the_last_committed_instant_wherever_a_round_breaks_off() {
    let (mut lost_rounds, mut crashes) = (0, 0);
    for seed in 0..40 {
        // In memory, because each pass is synced.
        let (top, mut random) = (tempfile::tempdir_in("/dev/shm").unwrap(), StdRng::seed_from_u64(seed));
        let made = |path: PathBuf| fs::create_dir_all(&path).map(|()| path).unwrap();
        let [sources, copies] =
            ["source", "standby/files"].map(|side| TREES.map(|tree| made(top.path().join(side).join(tree))));
        let (outside, standby) = (made(top.path().join("outside")), Standby::new(&top.path().join("standby/files")));
        let mut manifests = copies.each_ref().map(|copy| described(copy));
        for (at, tree) in TREES.iter().enumerate() {
            standby.fill(tree, &mut &pass(&sources[at], &mut manifests[at])[..], &mut |_| Ok(())).unwrap();
        }
        standby.begin(&[0]).unwrap();
        let mut committed = (vec![0], sources.each_ref().map(|source| picture(source)));
        for number in 1..8 {
            let round = made(top.path().join(format!("round{number}")));
            for _ in 0..random.random_range(1..4) {
                for (at, tree) in TREES.iter().enumerate() {
                    (0..random.random_range(0..25)).for_each(|_| change(&sources[at], &outside, &mut random));
                    Standby::add_pass(&round, tree, &mut &pass(&sources[at], &mut manifests[at])[..], &mut |_| Ok(()))
                        .unwrap();
                }
            }
            let is_committed = random.random_bool(0.75);
            if is_committed {
                standby.commit(&round, &[number]).unwrap();
                committed = (vec![number], sources.each_ref().map(|source| picture(source)));
            }
            let note = loop {
                match standby.finish(&mut crash(&mut random)) {
                    Ok(note) => break note.unwrap(),
                    Err(error) => assert_eq!(error.kind(), io::ErrorKind::StorageFull, "seed {seed}: {error}"),
                }
                crashes += 1;
            };
            assert_eq!((note, copies.each_ref().map(|copy| picture(copy))), committed, "seed {seed}, round {number}");
            if !is_committed {
                (manifests, lost_rounds) = (copies.each_ref().map(|copy| described(copy)), lost_rounds + 1);
            }
        }
        assert_eq!([standby.promote().unwrap(), standby.promote().unwrap()], [0; 2].map(|_| Some(committed.0.clone())));
        assert_eq!(standby.finish(&mut |_| Ok(())).unwrap(), None, "a promoted copy takes further rounds");
    }
    assert!(lost_rounds > 30 && crashes > 100, "{lost_rounds} rounds lost, {crashes} crashes");
}
