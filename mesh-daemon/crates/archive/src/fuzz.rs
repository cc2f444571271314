//! The fuzz target for layers. Nothing is extracted.

use std::io::{self, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Component, Path};

use mesh_fuzz::Target;
use tar::{EntryType, Header};

use super::layer_entry::{Action, LayerEntry, decide};
use super::{TarReader, decompress};

/// The target reads this much of an archive and of a file: compression and holes make both arbitrarily long.
const MAX_READ_BYTES: u64 = 1 << 18;

fn header(kind: EntryType, path: &str, size: u64) -> Header {
    let mut header = Header::new_gnu();
    header.set_path(path).unwrap();
    header.set_entry_type(kind);
    header.set_size(size);
    header.set_device_major(1).unwrap();
    header.set_device_minor(3).unwrap();
    header.set_link_name("etc/file").unwrap();
    header
}

fn layers() -> Vec<Vec<u8>> {
    let member = |header: Header, content: &[u8]| {
        let mut bytes = [header.as_bytes(), content].concat();
        bytes.resize(bytes.len().next_multiple_of(512), 0);
        with_checksums(&bytes)
    };
    let plain = |kind, path, content: &[u8]| member(header(kind, path, content.len() as u64), content);
    let file = plain(EntryType::Regular, "etc/file", b"content");
    let mut sparse = header(EntryType::GNUSparse, "sparse", 2);
    let gnu = sparse.as_gnu_mut().unwrap();
    gnu.sparse[0].set_offset(3);
    gnu.sparse[0].set_length(2);
    gnu.set_real_size(6);
    let records = b"16 path=./a/b/c\n10 size=7\n8 uid=1\n25 SCHILY.xattr.user.a=b\n";
    let kinds = [EntryType::Directory, EntryType::Symlink, EntryType::Link, EntryType::Char, EntryType::Fifo];
    let mut seeds = Vec::from_iter(kinds.map(|kind| plain(kind, "dir/entry", b"")));
    let mut gzip = Vec::new();
    flate2::read::GzEncoder::new(&file[..], flate2::Compression::fast()).read_to_end(&mut gzip).unwrap();
    seeds.extend([
        [plain(EntryType::Regular, "dir/.wh.gone", b""), plain(EntryType::Regular, "dir/.wh..wh..opq", b"")].concat(),
        [plain(EntryType::XHeader, "pax", records), file.clone()].concat(),
        [plain(EntryType::GNULongName, "long", b"/a/.wh.b\0"), file.clone()].concat(),
        [member(sparse, b"xy"), file.clone()].concat(),
        zstd::encode_all(&file[..], 1).unwrap(),
        gzip,
    ]);
    seeds
}

/// Corrects the checksum of every header, so that a mutation reaches the fields.
fn with_checksums(archive: &[u8]) -> Vec<u8> {
    let mut archive = archive.to_vec();
    for block in archive.as_chunks_mut::<512>().0.iter_mut().filter(|block| block[257..].starts_with(b"ustar")) {
        let mut header = Header::from_byte_slice(block).clone();
        header.set_cksum();
        *block = *header.as_bytes();
    }
    archive
}

/// An entry has as many bytes as it announces, stays inside the layer, and is never a file with a whiteout's name.
#[test]
fn layer() {
    Target::new(layers()).run(|input| {
        let archive = with_checksums(input);
        let Ok(plain) = decompress(&archive[..]) else { return };
        let mut reader = TarReader::new(plain.take(MAX_READ_BYTES));
        while let Ok(Some(entry)) = reader.next_entry() {
            let parts =
                LayerEntry { kind: entry.kind, path: &entry.path, link: entry.link.as_deref(), device: entry.device };
            if let Ok(action) = decide(&parts) {
                check_action(&action);
            }
            let Ok(read) = io::copy(&mut reader.by_ref().take(MAX_READ_BYTES), &mut io::sink()) else { return };
            assert_eq!(read, entry.size.min(MAX_READ_BYTES));
        }
    });
}

fn check_action(action: &Action) {
    let is_inside = |path: &Path| {
        path.components().all(|part| matches!(part, Component::Normal(_))) && !path.as_os_str().as_bytes().contains(&0)
    };
    let is_file =
        |path: &Path| is_inside(path) && path.file_name().is_some_and(|name| !name.as_bytes().starts_with(b".wh."));
    let is_right = match action {
        Action::Skip => true,
        Action::Directory(path) => path.as_os_str().is_empty() || is_file(path),
        Action::File(path) | Action::Symlink(path, _) | Action::Fifo(path) | Action::Device(path, ..) => is_file(path),
        Action::HardLink(path, target) => is_file(path) && is_inside(target),
        Action::Whiteout(path) => is_inside(path) && path.file_name().is_some(),
        Action::Opaque(path) => is_inside(path),
    };
    assert!(is_right, "{action:?}");
}
