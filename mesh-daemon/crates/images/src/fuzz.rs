//! Fuzz targets for what a registry sends: layers and manifests. Nothing is extracted.

use std::fs;
use std::io::{self, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Component, Path};

use mesh_fuzz::Target;
use serde_json::json;
use tar::{EntryType, Header};

use super::archive::{TarReader, decompress};
use super::content::Content;
use super::layer_entry::{Action, LayerEntry, decide};
use super::manifest::{self, Document};
use super::{ARCHITECTURE, Digest, ImageConfig, MAX_LAYERS};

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

/// An index yields this platform. An image has few layers, volumes below the root, and a configuration that can be
/// stored. The input is a manifest, a line feed and the configuration, whose digest replaces `CONFIG`.
#[test]
fn image_manifest() {
    let blob = |kind: &str, digest: &str| json!({"mediaType": format!("application/vnd.oci.image.{kind}"), "digest": digest, "size": 7});
    let digest = Digest::of(b"layer").to_string();
    let image = json!({"schemaVersion": 2, "config": blob("config.v1+json", "CONFIG"), "layers": [blob("layer.v1.tar", &digest)]});
    let config = json!({"architecture": ARCHITECTURE, "rootfs": {"diff_ids": [digest]}, "config": {
        "Cmd": "sh", "Env": ["A=1"], "Volumes": {"a/../../b": {}, "/c": {}}, "Healthcheck": {"Test": ["NONE"], "Retries": 3},
    }});
    let mut entry = blob("manifest.v1+json", &digest);
    entry["platform"] = json!({"os": "linux", "architecture": ARCHITECTURE});
    let index = json!({"schemaVersion": 2, "manifests": [blob("manifest.v1+json", &digest), entry]});
    let root = tempfile::tempdir().unwrap();
    Target::new([format!("{image}\n{config}"), index.to_string()]).mutations(1000).max_heap_bytes(4 << 20).run_text(
        move |text| {
            let (document, config) = text.split_once('\n').unwrap_or((text, ""));
            let document = document.replacen("CONFIG", &Digest::of(config.as_bytes()).to_string(), 1);
            match Document::parse("document", document.as_bytes()) {
                Ok(Document::Index(index)) => {
                    let chosen = manifest::Search::default().next("image", &index).ok().map(|it| it.to_string());
                    let fits = |of: &oci_spec::image::Platform| {
                        [ARCHITECTURE, "386"].contains(&&*of.architecture().to_string())
                    };
                    let mut entries = index.manifests().iter().filter(|it| it.platform().as_ref().is_none_or(fits));
                    assert!(chosen.is_none_or(|chosen| entries.any(|it| it.digest().to_string() == chosen)));
                }
                Ok(Document::Manifest(_)) => check_image(&Content::open(root.path()).unwrap(), &document, config),
                Err(_) => {}
            }
        },
    );
}

fn check_image(content: &Content, document: &str, config: &str) {
    let paths = [document, config].map(|text| {
        let path = content.path(&Digest::of(text.as_bytes()));
        fs::write(&path, text).unwrap();
        path
    });
    let image = manifest::read(content, &Digest::of(document.as_bytes()));
    paths.iter().try_for_each(fs::remove_file).unwrap();
    let Ok(image) = image else { return };
    assert!(image.layers.len() <= MAX_LAYERS);
    for volume in image.config.volumes.iter().flat_map(|volumes| volumes.keys()) {
        assert!(volume.starts_with('/') && volume.split('/').all(|part| part != ".."), "{volume}");
    }
    let stored: ImageConfig = serde_json::from_value(json!(image.config)).unwrap();
    assert_eq!(stored, image.config);
}
