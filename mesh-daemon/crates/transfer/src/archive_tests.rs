//! Trees must come out of an archive as they went in, also by GNU tar, and a bad archive must fail.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, symlink};
use std::path::Path;
use std::process::Command;

use mesh_base::report::chain;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use tempfile::{TempDir, tempdir};

use super::tests::{change, picture_in_seconds};
use super::{END_OF_ARCHIVE, Part, pack, unpack};

fn packed(trees: &[(&str, &TempDir)]) -> Vec<u8> {
    let (trees, mut archive) =
        (trees.iter().map(|(name, top)| ((*name).to_owned(), top.path().to_owned())), Vec::new());
    pack(&Vec::from_iter(trees), &mut archive).unwrap();
    [&archive[..], &END_OF_ARCHIVE].concat()
}

fn unpacked(archive: &[u8], part: Part<'_>) -> Result<TempDir, String> {
    let top = tempdir().unwrap();
    unpack(archive, part, top.path(), &mut |_| Ok(())).map(|()| top).map_err(|error| chain(&error))
}

fn tar(directory: &Path, arguments: &[&str]) -> Vec<u8> {
    let output = Command::new("tar").current_dir(directory).arg("--numeric-owner").args(arguments).output().unwrap();
    assert!(output.status.success() && output.stderr.is_empty(), "{}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

fn generated(seed: u64, outside: &TempDir) -> TempDir {
    let (top, mut random) = (tempdir().unwrap(), StdRng::seed_from_u64(seed));
    let long = top.path().join("é".repeat(90));
    fs::write(&long, "long").unwrap();
    fs::hard_link(&long, top.path().join("ü".repeat(70))).unwrap();
    symlink(format!(".//{}/../x/", "l".repeat(200)), top.path().join("odd")).unwrap();
    (0..80).for_each(|_| change(top.path(), outside.path(), &mut random));
    top
}

#[test]
fn trees_come_out_as_they_went_in() {
    let outside = tempdir().unwrap();
    for seed in 0..30 {
        let [one, other] = [seed, 1000 + seed].map(|seed| generated(seed, &outside));
        let (single, several) = (packed(&[("data", &one)]), packed(&[("data", &one), ("wal", &other)]));
        for (archive, part, original) in [
            (&single, Part::Tree("renamed"), &one),
            (&several, Part::Tree("wal"), &other),
            (&several, Part::Directory("data/"), &one),
        ] {
            let copy = unpacked(archive, part).unwrap();
            assert_eq!(picture_in_seconds(copy.path()), picture_in_seconds(original.path()), "seed {seed}, {part:?}");
        }
        assert_eq!(
            unpacked(&several, Part::Tree("renamed")).unwrap_err(),
            "read the archive: it has nothing in renamed/"
        );

        let (file, by_tar) = (tempfile::NamedTempFile::new().unwrap(), tempdir().unwrap());
        fs::write(&file, several).unwrap();
        tar(by_tar.path(), &["--xattrs", "--delay-directory-restore", "-xpf", file.path().to_str().unwrap()]);
        assert_eq!(picture_in_seconds(&by_tar.path().join("data")), picture_in_seconds(one.path()), "seed {seed}");
        // GNU tar gives each name of a pipe a pipe of its own.
        assert!(Command::new("find").arg(one.path()).args(["-type", "p", "-delete"]).status().unwrap().success());
        let from_tar = unpacked(&tar(one.path(), &["--xattrs", "-czf", "-", "."]), Part::Tree("data")).unwrap();
        assert_eq!(picture_in_seconds(from_tar.path()), picture_in_seconds(one.path()), "seed {seed}");
    }
    assert!(fs::read_dir(outside.path()).unwrap().next().is_none());
}

#[test]
fn holes_take_no_room_and_no_time() {
    let top = tempdir().unwrap();
    let file = File::create(top.path().join("sparse")).unwrap();
    file.write_all_at(b"middle", 1 << 39).and_then(|()| file.set_len(1 << 40)).unwrap();
    let archive = packed(&[("data", &top)]);
    let copy = File::open(unpacked(&archive, Part::Tree("data")).unwrap().path().join("sparse")).unwrap();
    let (found, mut text) = (copy.metadata().unwrap(), [0; 6]);
    copy.read_exact_at(&mut text, 1 << 39).unwrap();
    assert!(archive.len() < 1 << 20 && found.blocks() < 1 << 11 && found.len() == 1 << 40 && text == *b"middle");
    let in_pax = unpacked(&tar(top.path(), &["--format=pax", "-Scf", "-", "."]), Part::Tree("data"));
    assert!(in_pax.unwrap_err().contains("--format=gnu"));
}

#[test]
fn an_archive_that_ends_anywhere_before_its_end_is_refused() {
    let top = tempdir().unwrap();
    ["a", "b"].iter().for_each(|name| fs::write(top.path().join(name), [7; 700]).unwrap());
    let archive = packed(&[("data", &top)]);
    for length in (0..archive.len()).step_by(128) {
        assert!(unpacked(&archive[..length], Part::Tree("data")).is_err(), "{length}");
    }
}

#[test]
fn no_entry_leads_out_of_the_tree() {
    let (top, outside) = (tempdir().unwrap(), tempdir().unwrap());
    fs::write(outside.path().join("file"), "kept").unwrap();
    symlink(outside.path(), top.path().join("link")).unwrap();
    let before = picture_in_seconds(outside.path());
    let up = format!("../{}/file", outside.path().file_name().unwrap().display());
    for paths in [&["link", "link/file"][..], &[&up]] {
        let archive = tar(top.path(), &[&["-cPf", "-"], paths].concat());
        assert!(unpacked(&archive, Part::Tree("data")).is_err(), "{paths:?}");
    }
    assert_eq!(picture_in_seconds(outside.path()), before);
}
