//! The fuzz target for the stream that a receiver takes.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::Path;

use mesh_fuzz::Target;

use super::{Pass, describe, receive};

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
            settled: None,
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

/// Whatever the stream says, the directory above the tree and a file in it stay as they are.
#[test]
fn transfer_stream() {
    // One record may take 16 MiB, and as much again when it is decoded.
    Target::new([seed()]).mutations(300).max_heap_bytes(40 << 20).run(|stream| {
        let above = tempfile::tempdir().unwrap();
        let (root, neighbour) = (above.path().join("root"), above.path().join("a"));
        fs::create_dir(&root).unwrap();
        fs::write(&neighbour, "kept").unwrap();
        let outside = || {
            let found = [above.path(), &neighbour].map(|path| fs::symlink_metadata(path).unwrap());
            found.map(|it| (it.mode(), it.uid(), it.gid(), it.nlink(), it.len(), it.mtime(), it.mtime_nsec()))
        };
        // Without a slash no link can name a file of this machine, should the receiver ever follow one.
        let stream = Vec::from_iter(stream.iter().map(|byte| if *byte == b'/' { b'0' } else { *byte }));
        let (before, mut rest) = (outside(), &stream[..]);
        while receive(&root, &mut rest).is_ok() {}
        assert_eq!(outside(), before);
    });
}
