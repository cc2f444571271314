use std::path::Path;

use super::*;
use crate::decompress;

fn header(kind: EntryType, size: u64) -> Header {
    let mut header = Header::new_gnu();
    header.set_path("short").unwrap();
    header.set_entry_type(kind);
    header.set_size(size);
    header.set_cksum();
    header
}

fn member(kind: EntryType, content: &[u8]) -> Vec<u8> {
    let mut bytes = [header(kind, content.len() as u64).as_bytes().as_slice(), content].concat();
    bytes.resize(bytes.len().next_multiple_of(512), 0);
    bytes
}

fn read(archive: &[u8]) -> io::Result<Vec<(TarEntry, String)>> {
    let (mut reader, mut all) = (TarReader::new(decompress(archive)?), Vec::new());
    while let Some(entry) = reader.next_entry()? {
        all.push((entry, io::read_to_string(&mut reader)?));
    }
    Ok(all)
}

#[test]
fn extension_headers_apply_to_one_entry_and_may_contain_line_feeds() {
    let mut builder = tar::Builder::new(Vec::new());
    let records = [("SCHILY.xattr.user.a", "\n9 uid=77\n"), ("path", "a\nb"), ("uid", "3000000"), ("size", "2")];
    builder.append_pax_extensions(records.map(|(key, value)| (key, value.as_bytes()))).unwrap();
    builder.append(&header(EntryType::Regular, 0), b"xy".as_slice()).unwrap();
    let (name, target) = ("n".repeat(200), "t".repeat(300));
    builder.append_link(&mut header(EntryType::Symlink, 0), &name, &target).unwrap();
    let [(file, content), (link, _)] = &read(&builder.into_inner().unwrap()).unwrap()[..] else { panic!() };
    assert_eq!((file.path.as_path(), file.uid, content.as_str()), (Path::new("a\nb"), 3_000_000, "xy"));
    assert_eq!(file.xattrs().collect::<Vec<_>>(), [("user.a", records[0].1.as_bytes())]);
    assert_eq!((link.path.as_path(), link.link.as_deref()), (Path::new(&name), Some(Path::new(&target))));
    assert_eq!((link.uid, link.xattrs().count()), (0, 0));
}

#[test]
fn oversized_and_malformed_headers_are_refused() {
    let announced = |kind| header(kind, MAX_EXTENSION_BYTES + 1).as_bytes().to_vec();
    let mut sparse = header(EntryType::GNUSparse, 0);
    sparse.as_gnu_mut().unwrap().set_is_extended(true);
    sparse.set_cksum();
    let mut more = GnuExtSparseHeader::new();
    more.set_is_extended(true);
    for (archive, expected) in [
        (announced(EntryType::GNULongName), "exceed the limit"),
        (announced(EntryType::GNULongLink), "exceed the limit"),
        (announced(EntryType::XHeader), "exceed the limit"),
        (member(EntryType::XHeader, b"").repeat(2049), "exceed the limit"),
        ([sparse.as_bytes().to_vec(), more.as_bytes().repeat(2049)].concat(), "exceed the limit"),
        (member(EntryType::XHeader, b"0 a=b\n"), "malformed PAX"),
        (member(EntryType::XHeader, b"9 a=b\n"), "malformed PAX"),
        (member(EntryType::XHeader, b"6 a=b\n"), "truncated"),
        (announced(EntryType::Regular), "truncated"),
        (vec![7; 512], "checksum"),
        (b"\xfd7zXZ\0".to_vec(), "xz is not supported"),
    ] {
        let error = read(&archive).unwrap_err().to_string();
        assert!(error.contains(expected), "{expected}: {error}");
    }
}

#[test]
fn the_holes_of_a_sparse_file_read_as_zeros() {
    let mut sparse = header(EntryType::GNUSparse, 2);
    let gnu = sparse.as_gnu_mut().unwrap();
    gnu.sparse[0].set_offset(3);
    gnu.sparse[0].set_length(2);
    gnu.set_real_size(6);
    sparse.set_cksum();
    let all = read(&[sparse.as_bytes().as_slice(), b"xy"].concat()).unwrap();
    assert_eq!((all[0].0.size, all[0].1.as_str()), (6, "\0\0\0xy\0"));
}

#[test]
fn compression_is_detected_by_content() {
    let plain = member(EntryType::Regular, b"xy");
    let mut gzip = Vec::new();
    flate2::read::GzEncoder::new(plain.as_slice(), flate2::Compression::fast()).read_to_end(&mut gzip).unwrap();
    let zstd = zstd::encode_all(plain.as_slice(), 1).unwrap();
    let skippable = [b"\x50\x2a\x4d\x18\0\0\0\0".as_slice(), &zstd].concat();
    for archive in [plain, gzip, zstd, skippable] {
        assert_eq!(read(&archive).unwrap()[0].1, "xy");
    }
}
