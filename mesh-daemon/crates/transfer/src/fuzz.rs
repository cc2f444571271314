//! The fuzz targets for the stream that a receiver takes, and for an archive.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::Path;

use mesh_fuzz::Target;

use super::{END_OF_ARCHIVE, Part, Pass, Writers, describe, pack, receive, unpack};

/// Two passes: one that makes every kind of entry, and one that changes and removes some.
fn seed() -> Vec<u8> {
    let (top, mut manifest, mut out) = (tempfile::tempdir().unwrap(), Vec::new(), Vec::new());
    describe(top.path(), &mut manifest).unwrap();
    let mut pass = |from: &Path| {
        let before = std::mem::take(&mut manifest);
        Pass {
            before: &mut &before[..],
            after: &mut manifest,
            out: &mut out,
            writers: Writers::Still,
            progress: &mut |_| Ok(()),
        }
        .send(from)
        .unwrap();
    };
    let at = |name: &str| top.path().join(name);
    fs::create_dir(at("d")).unwrap();
    fs::write(at("d/a"), "text").unwrap();
    fs::hard_link(at("d/a"), at("e")).unwrap();
    fs::write(at("f"), "text").unwrap();
    symlink("..", at("g")).unwrap();
    pass(top.path());
    mesh_base::tree::remove(&at("d")).unwrap();
    fs::write(at("f"), "other").unwrap();
    pass(top.path());
    out
}

/// Whatever the input says, the directory above the tree and a file in it stay as they are.
fn stays_inside(input: &[u8], take: impl FnOnce(&[u8], &Path)) {
    let above = tempfile::tempdir().unwrap();
    let (root, neighbour) = (above.path().join("root"), above.path().join("a"));
    fs::create_dir(&root).unwrap();
    fs::write(&neighbour, "kept").unwrap();
    let outside = || {
        let found = [above.path(), &neighbour].map(|path| fs::symlink_metadata(path).unwrap());
        found.map(|it| (it.mode(), it.uid(), it.gid(), it.nlink(), it.len(), it.mtime(), it.mtime_nsec()))
    };
    let before = outside();
    take(input, &root);
    assert_eq!(outside(), before);
}

#[test]
fn transfer_stream() {
    // One record may take 16 MiB, and as much again when it is decoded.
    Target::new([seed()]).mutations(300).max_heap_bytes(40 << 20).run(|stream| {
        // Without a slash no link can name a file of this machine, should the receiver ever follow one.
        let stream = Vec::from_iter(stream.iter().map(|byte| if *byte == b'/' { b'0' } else { *byte }));
        stays_inside(&stream, |mut rest, root| while receive(root, &mut rest).is_ok() {});
    });
}

#[test]
fn volume_archive() {
    let (top, mut seed) = (tempfile::tempdir().unwrap(), Vec::new());
    let at = |name: &str| top.path().join(name);
    fs::create_dir(at("d")).unwrap();
    fs::write(at("d/a"), "text").unwrap();
    fs::hard_link(at("d/a"), at("e")).unwrap();
    symlink("..", at("g")).unwrap();
    pack(&[(String::new(), top.path().to_owned())], &mut seed).unwrap();
    seed.extend(END_OF_ARCHIVE);
    // A window of zstd may take 128 MiB.
    Target::new([seed]).mutations(300).max_heap_bytes(140 << 20).run(|archive| {
        // Otherwise few mutations would get past the checksum of a header.
        let mut archive = archive.to_vec();
        for block in archive.chunks_exact_mut(512).filter(|block| block[257..].starts_with(b"ustar")) {
            let mut header = tar::Header::from_byte_slice(block).clone();
            header.set_cksum();
            block.copy_from_slice(header.as_bytes());
        }
        stays_inside(&archive, |archive, root| drop(unpack(archive, Part::Tree("data"), root, &mut |_| Ok(()))));
    });
}
