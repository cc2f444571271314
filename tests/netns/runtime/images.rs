//! Images, as only a real kernel and a real registry can show them.

use std::collections::BTreeMap;
use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use mesh_daemon::images::unpacker::Unpacker;
use mesh_daemon::images::{Credentials, Digest, ImageError, ImageOptions, ImageStore, InUse, MAX_LAYERS};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use serde_json::json;
use tar::EntryType;
use tempfile::TempDir;

use super::testbed::{SHELL, Testbed, container, shell, text, threads};
use crate::registry::{Fault, Faulty, Registry};

/// An entry of a layer: kind, name, content or target.
type Entry<'a> = (EntryType, &'a str, &'a str);

/// A layer with these names, which no builder of archives would write.
fn layer(entries: &[Entry<'_>]) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for (kind, name, content) in entries {
        let mut header = tar::Header::new_ustar();
        header.as_mut_bytes()[..name.len()].copy_from_slice(name.as_bytes());
        header.set_entry_type(*kind);
        header.set_mode(if *kind == EntryType::Directory { 0o755 } else { 0o640 });
        header.set_uid(1000);
        header.set_gid(1001);
        header.set_mtime(1_000_000_000);
        let is_link = matches!(kind, EntryType::Symlink | EntryType::Link);
        if is_link {
            header.set_link_name_literal(content).unwrap();
        }
        if *kind == EntryType::Char {
            header.set_device_major(1).unwrap();
            header.set_device_minor(3).unwrap();
        }
        let bytes = if is_link { &[][..] } else { content.as_bytes() };
        header.set_size(bytes.len() as u64);
        header.set_cksum();
        builder.append(&header, bytes).unwrap();
    }
    builder.into_inner().unwrap()
}

/// A store, and what it says of images of these layers, the lowest first.
struct Store {
    files: TempDir,
    store: ImageStore,
    tokio: tokio::runtime::Runtime,
}

impl Store {
    fn new() -> Self {
        harness::require_root().unwrap();
        let files = tempfile::Builder::new().prefix("mesh-rt-").tempdir().unwrap();
        let store = Self::open(&files.path().join("store"));
        Self { store, files, tokio: threads() }
    }

    fn open(root: &Path) -> ImageStore {
        Self::open_with(root, Unpacker::new(harness::program("meshd").unwrap()))
    }

    fn open_with(root: &Path, unpacker: Unpacker) -> ImageStore {
        let options = ImageOptions { unpacker: Some(unpacker), ..ImageOptions::new(root.to_owned()) };
        ImageStore::open(options, Timestamp::now, Box::new(InUse::default)).unwrap()
    }

    /// Imports and unpacks; the directories of its layers, the lowest first.
    fn unpack(&self, layers: &[Vec<u8>]) -> Result<Vec<PathBuf>, ImageError> {
        let archive = self.files.path().join("image.tar");
        fs::write(&archive, layout(layers)).unwrap();
        self.tokio.block_on(async {
            self.store.import(&archive, Some("a:1")).await?;
            let hold = self.store.lease().await;
            let image = self.store.find(&hold, "a:1")?.unwrap();
            self.store.unpack(&hold, &image).await?;
            let (root, names) = self.store.lower(&image);
            Ok(names.iter().rev().map(|name| root.join(name)).collect())
        })
    }
}

fn layout(layers: &[Vec<u8>]) -> Vec<u8> {
    let mut files: BTreeMap<String, Vec<u8>> = BTreeMap::new();
    let mut add = |bytes: Vec<u8>, media: &str| {
        let digest = Digest::of(&bytes);
        let described = json!({ "mediaType": media, "digest": digest.to_string(), "size": bytes.len() });
        files.insert(format!("blobs/sha256/{}", digest.hex()), bytes);
        described
    };
    let diffs: Vec<String> = layers.iter().map(|layer| Digest::of(layer).to_string()).collect();
    let layers: Vec<_> =
        layers.iter().map(|layer| add(layer.clone(), "application/vnd.oci.image.layer.v1.tar")).collect();
    let config = json!({ "architecture": "amd64", "os": "linux", "rootfs": { "type": "layers", "diff_ids": diffs } });
    let config = add(config.to_string().into_bytes(), "application/vnd.oci.image.config.v1+json");
    let manifest = json!({ "schemaVersion": 2, "config": config, "layers": layers });
    let manifest = add(manifest.to_string().into_bytes(), "application/vnd.oci.image.manifest.v1+json");
    let index = json!({ "schemaVersion": 2, "manifests": [manifest] });
    files.insert("index.json".to_owned(), index.to_string().into_bytes());
    let mut builder = tar::Builder::new(Vec::new());
    for (name, bytes) in &files {
        let mut header = tar::Header::new_ustar();
        header.set_size(bytes.len() as u64);
        header.set_mode(0o644);
        builder.append_data(&mut header, name, bytes.as_slice()).unwrap();
    }
    builder.into_inner().unwrap()
}

#[test]
fn a_layer_becomes_a_directory_that_overlayfs_reads() {
    let store = Store::new();
    let lower = layer(&[(EntryType::Regular, "gone", "x"), (EntryType::Regular, "dir/old", "x")]);
    let upper = layer(&[
        (EntryType::Directory, "dir", ""),
        (EntryType::Regular, "dir/.wh..wh..opq", ""),
        (EntryType::Regular, "dir/file", "content"),
        (EntryType::Symlink, "dir/link", "/dir/file"),
        (EntryType::Link, "dir/hard", "dir/file"),
        (EntryType::Fifo, "fifo", ""),
        (EntryType::Char, "null", ""),
        (EntryType::Regular, ".wh.gone", ""),
    ]);
    let directories = store.unpack(&[lower, upper]).unwrap();
    let upper = &directories[1];
    let meta = |name: &str| fs::symlink_metadata(upper.join(name)).unwrap();
    let file = meta("dir/file");
    assert_eq!((file.uid(), file.gid(), file.mode() & 0o7777, file.mtime()), (1000, 1001, 0o640, 1_000_000_000));
    assert_eq!((meta("dir").mtime(), file.ino()), (1_000_000_000, meta("dir/hard").ino()));
    assert_eq!(fs::read_link(upper.join("dir/link")).unwrap(), Path::new("/dir/file"));
    assert!(meta("fifo").file_type().is_fifo());
    assert_eq!((meta("null").file_type().is_char_device(), meta("null").rdev()), (true, 0x103));
    assert_eq!((meta("gone").file_type().is_char_device(), meta("gone").rdev()), (true, 0));
    let (seen, top) = (store.files.path().join("seen"), store.files.path().join("top"));
    for made in [seen.clone(), top.join("upper"), top.join("work")] {
        fs::create_dir_all(made).unwrap();
    }
    let options = format!(
        "lowerdir={}:{},upperdir={top}/upper,workdir={top}/work",
        upper.display(),
        directories[0].display(),
        top = top.display()
    );
    mount(Some("overlay"), &seen, Some("overlay"), MsFlags::empty(), Some(options.as_str())).unwrap();
    let names = |path: &Path| {
        let mut names: Vec<_> = fs::read_dir(path).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        names.sort();
        names
    };
    let (root, dir) = (names(&seen), names(&seen.join("dir")));
    umount2(&seen, MntFlags::MNT_DETACH).unwrap();
    assert_eq!(
        (root, dir),
        (["dir", "fifo", "null"].map(Into::into).into(), ["file", "hard", "link"].map(Into::into).into())
    );
}

#[test]
fn an_image_of_the_most_layers_runs_and_implied_directories_keep_their_mode() {
    let bed = Testbed::oci();
    let (mut base, busybox) = (tar::Builder::new(Vec::new()), fs::read("/bin/busybox").unwrap());
    for (kind, name, mode, content) in
        [(EntryType::Directory, "tmp", 0o1777, &[][..]), (EntryType::Regular, "bin/sh", 0o755, &busybox)]
    {
        let mut header = tar::Header::new_ustar();
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_uid(7);
        header.set_size(content.len() as u64);
        base.append_data(&mut header, name, content).unwrap();
    }
    let mut layers = vec![base.into_inner().unwrap()];
    layers.extend((1..=MAX_LAYERS).map(|number| layer(&[(EntryType::Regular, &format!("tmp/implied/{number}"), "")])));
    let archive = bed.files.path().join("deep.tar");
    fs::write(&archive, layout(&layers)).unwrap();
    let refused = text(&bed.block_on(bed.runtime.load(&archive)).unwrap_err());
    assert_eq!(refused, "the number of layers 126 exceeds the limit of 125");
    fs::write(&archive, layout(&layers[..MAX_LAYERS])).unwrap();
    let id = bed.block_on(bed.runtime.load(&archive)).unwrap().remove(0);
    let images = bed.block_on(bed.runtime.images()).unwrap();
    let mut wanted = container("stat -c %a:%u /tmp /tmp/implied; ls /tmp/implied | wc -l");
    wanted.spec.image.clone_from(&images.iter().find(|image| image.id.to_string() == id).unwrap().names[0]);
    assert_eq!(bed.block_on(bed.run(&wanted)).1, "1777:7\n755:0\n124\n");
}

#[test]
fn no_layer_reaches_outside_of_itself() {
    let store = Store::new();
    let outside = store.files.path().join("outside");
    fs::create_dir(&outside).unwrap();
    fs::write(outside.join("victim"), "whole").unwrap();
    let target = outside.to_str().unwrap();
    let victim = format!("{target}/victim");
    // More steps up than any layer is deep end at the root.
    let (root, from_root) = ([".."; 16].join("/"), format!("up{target}/new"));
    for entries in [
        vec![(EntryType::Regular, "../outside/new", "x")],
        vec![(EntryType::Regular, "a/../../outside/new", "x")],
        // Followed inside the layer alone.
        vec![(EntryType::Symlink, "link", target), (EntryType::Regular, "link/new", "x")],
        vec![(EntryType::Symlink, "up", root.as_str()), (EntryType::Regular, from_root.as_str(), "x")],
        vec![(EntryType::Link, "hard", victim.as_str()), (EntryType::Regular, "hard", "x")],
        vec![(EntryType::Symlink, "soft", victim.as_str()), (EntryType::Regular, "soft", "x")],
        vec![(EntryType::Symlink, "a", target), (EntryType::Regular, "a/.wh.victim", "")],
        vec![(EntryType::Symlink, "b", target), (EntryType::Regular, "b/.wh..wh..opq", "")],
    ] {
        let name = entries[0].1.to_owned();
        // Refused or not: what counts is what lies outside.
        let _ = store.unpack(&[layer(&entries)]);
        assert_eq!(fs::read_to_string(outside.join("victim")).unwrap(), "whole", "{name}");
        assert_eq!(fs::read_dir(&outside).unwrap().count(), 1, "{name}");
    }
    let refused = store.unpack(&[layer(&[(EntryType::Regular, "../x", "x")])]).unwrap_err().to_string();
    assert!(refused.contains("\"../x\": it escapes the layer"), "{refused}");
}

#[test]
fn a_layer_that_exceeds_the_helpers_memory_fails_alone() {
    let mut store = Store::new();
    let root = store.files.path().join("store");
    let small = Unpacker { memory_bytes: 8 << 20, ..Unpacker::new(harness::program("meshd").unwrap()) };
    store.store = Store::open_with(&root, small);
    // The helper keeps the path of each directory entry until it sets the times: 10 MiB of them.
    let (mut builder, path) = (tar::Builder::new(Vec::new()), vec!["d".repeat(250); 14].join("/"));
    for _ in 0..3000 {
        let mut header = tar::Header::new_gnu();
        header.set_metadata(&fs::metadata(&root).unwrap());
        builder.append_data(&mut header, &path, std::io::empty()).unwrap();
    }
    let hungry = [builder.into_inner().unwrap()];
    let said = store.unpack(&hungry).unwrap_err().to_string();
    assert!(said.contains("limited to 8 MiB of memory") && said.contains("memory allocation"), "{said}");
    assert_eq!(fs::read_dir(root.join("layers")).unwrap().count(), 0);
    store.unpack(&[layer(&[(EntryType::Regular, "file", "x")])]).unwrap();
    store.store = Store::open(&root);
    assert!(store.unpack(&hungry).unwrap()[0].join(path).is_dir());
}

#[test]
fn a_full_disk_says_so_and_keeps_nothing_half() {
    let store = Store::new();
    let archive = store.files.path().join("big.tar");
    fs::write(&archive, layout(&[layer(&[(EntryType::Regular, "big", &"x".repeat(400_000))])])).unwrap();
    // Room for neither, and for the image but not for its files.
    for (room, comes) in [("size=300k", false), ("size=700k", true)] {
        let small = store.files.path().join(room);
        fs::create_dir(&small).unwrap();
        mount(Some("tmpfs"), &small, Some("tmpfs"), MsFlags::empty(), Some(room)).unwrap();
        let opened = Store::open(&small);
        let (came, unpacked) = store.tokio.block_on(async {
            let came = opened.import(&archive, Some("big:1")).await;
            if came.is_err() {
                return (false, came.map(drop));
            }
            let hold = opened.lease().await;
            let image = opened.find(&hold, "big:1").unwrap().unwrap();
            (true, opened.unpack(&hold, &image).await)
        });
        let count = |place: &str| fs::read_dir(small.join(place)).unwrap().count();
        let (half, blobs, layers) = (count("ingest"), count("blobs/sha256"), count("layers"));
        if comes {
            // To the last block: who makes room needs none.
            assert!(fs::write(small.join("ballast"), vec![0; 1 << 20]).is_err());
            store.tokio.block_on(opened.remove("big:1")).unwrap();
            assert_eq!(
                (count("blobs/sha256"), fs::read_to_string(small.join("images.json")).unwrap()),
                (0, "{}".into())
            );
        }
        drop(opened);
        umount2(&small, MntFlags::MNT_DETACH).unwrap();
        let said = unpacked.unwrap_err();
        assert!(matches!(said, ImageError::Full { .. }), "{room}: {said}");
        assert!(said.to_string().ends_with(": No space left on device"), "{said}");
        assert_eq!((came, half, blobs > 0, layers), (comes, 0, comes, 0), "{room}");
    }
}

#[test]
fn a_slow_registry_is_waited_for_although_its_tag_is_on_the_node() {
    let Store { files, store, tokio } = Store::new();
    let (registry, layout) = (Registry::start_with_tls(files.path()), files.path().join("layout"));
    shell().write_dir(&layout).unwrap();
    registry.push(&layout, "shell:1");
    let name = format!("{}/shell:1", registry.far_away(std::time::Duration::from_millis(600)));
    let user = Credentials::Basic { user: "app".to_owned(), password: "secret".to_owned() };
    tokio.block_on(async { store.pull(&store.lease().await, &name, &user).await.map(drop) }).unwrap();
    // Without the connections of the pull.
    drop(store);
    let described = tokio.block_on(Store::open(&files.path().join("store")).describe(&name, &user));
    assert!(described.is_ok(), "{described:?}");
}

#[test]
fn an_image_is_pulled_from_a_registry_by_whoever_may() {
    let bed = Testbed::oci();
    let registry = Registry::start(bed.files.path());
    let layout = bed.files.path().join("layout");
    shell().write_dir(&layout).unwrap();
    registry.push(&layout, "team/shell:2");
    let name = format!("{}/team/shell:2", registry.address);
    let user = |password: &str| Credentials::Basic { user: "app".to_owned(), password: password.to_owned() };
    bed.block_on(async {
        assert_eq!(bed.runtime.login(&registry.address, &user("secret")).await.unwrap(), None);
        let refused = text(&bed.runtime.login(&registry.address, &user("wrong")).await.unwrap_err());
        assert!(refused.ends_with("/v2/\": unauthorized: authentication required"), "{refused}");
        let refused = text(&bed.runtime.pull(&name, &Credentials::Anonymous).await.unwrap_err());
        assert!(refused.contains("refuses access") && refused.contains("without credentials"), "{refused}");
        let refused = text(&bed.runtime.pull(&name, &user("wrong")).await.unwrap_err());
        assert!(refused.contains("with the credentials given"), "{refused}");
        let mut wanted = container("echo pulled");
        wanted.spec.image = name.clone();
        wanted.credentials = user("secret");
        assert_eq!(bed.run(&wanted).await.1, "pulled\n");
        let missing = format!("{}/team/none:1", registry.address);
        let missing = text(&bed.runtime.pull(&missing, &user("secret")).await.unwrap_err());
        assert!(missing.contains("has no image"), "{missing}");
        let images = bed.runtime.images().await.unwrap();
        let pulled = images.iter().find(|image| image.names.contains(&name)).unwrap();
        // By its digest it is here already: no registry is asked.
        let mut pinned = container("echo pinned");
        pinned.spec.image = format!("{}/team/shell:2@{}", registry.address, pulled.manifest);
        drop(registry);
        assert_eq!(bed.run(&pinned).await.1, "pinned\n");
        bed.runtime.remove_image(&name).await.unwrap();
        assert!(bed.runtime.images().await.unwrap().iter().all(|image| !image.names.contains(&name)));
        let mut local = container("echo local");
        local.spec.image = SHELL.to_owned();
        assert_eq!(bed.run(&local).await.1, "local\n");
    });
}

#[test]
fn a_pull_that_breaks_off_goes_on_where_it_was_and_one_that_cannot_keeps_nothing_half() {
    let store = Store::new();
    let layout = store.files.path().join("layout");
    let image = shell();
    image.write_dir(&layout).unwrap();
    for (breaks, comes) in [(3, true), (99, false)] {
        let registry = Faulty::start(layout.clone(), image.digest(), Fault::Breaks(breaks));
        let root = store.files.path().join(format!("store-{breaks}"));
        let opened = Store::open(&root);
        let pulled = store.tokio.block_on(async {
            let hold = opened.lease().await;
            opened.pull(&hold, &format!("{}/shell:1", registry.address), &Credentials::Anonymous).await
        });
        assert_eq!(
            pulled.as_ref().map(|image| image.manifest.to_string()).ok(),
            comes.then(|| image.digest().to_owned()),
            "{pulled:?}"
        );
        assert_eq!(fs::read_dir(root.join("ingest")).unwrap().count(), 0);
        for blob in fs::read_dir(root.join("blobs/sha256")).unwrap() {
            let blob = blob.unwrap();
            let digest = Digest::of(&fs::read(blob.path()).unwrap());
            assert_eq!(digest.hex(), blob.file_name().to_str().unwrap());
        }
    }
}

#[test]
fn a_registry_that_is_not_there_is_named() {
    let bed = Testbed::oci();
    // Nobody listens: the port was free a moment ago.
    let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    let mut wanted = container("exit 0");
    wanted.spec.image = format!("127.0.0.1:{port}/none:1");
    let said = text(&bed.block_on(bed.runtime.prepare(&wanted)).unwrap_err());
    assert!(said.starts_with(&format!("pull \"127.0.0.1:{port}/none:1\" from registry 127.0.0.1:{port}: ")), "{said}");
    assert!(bed.block_on(bed.runtime.list()).unwrap().is_empty());
}

#[test]
fn a_whiteout_applies_only_to_lower_layers() {
    let (directory, file) = (|name| (EntryType::Directory, name, ""), |name| (EntryType::Regular, name, ""));
    let lower = layer(&["a/old", "b/old", "c/old", "d"].map(file));
    let upper = layer(
        &[
            [file(".wh.a"), directory("a/"), file("a/new")],
            [directory("b/"), file("b/new"), file(".wh.b")],
            [file(".wh.c"), file("c/new"), file("d")],
            [file(".wh.d"), file(".wh.e"), file("e")],
        ]
        .concat(),
    );
    let store = Store::new();
    let (layers, seen) = (store.unpack(&[lower, upper]).unwrap(), store.files.path().join("seen"));
    fs::create_dir(&seen).unwrap();
    let options = format!("lowerdir={}:{}", layers[1].display(), layers[0].display());
    mount(Some("overlay"), &seen, Some("overlay"), MsFlags::MS_RDONLY, Some(options.as_str())).unwrap();
    let all = ["a/old", "a/new", "b/old", "b/new", "c/old", "c/new", "d", "e"];
    let found: Vec<_> = all.into_iter().filter(|name| seen.join(name).is_file()).collect();
    umount2(&seen, MntFlags::MNT_DETACH).unwrap();
    assert_eq!(found, ["a/new", "b/new", "c/new", "d", "e"]);
}
