use std::collections::BTreeMap;
use std::fs;
use std::sync::Arc;

use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::*;

#[test]
fn a_digest_is_sha256_and_64_digits() {
    let right = format!("sha256:{}", "0af".repeat(21) + "0");
    assert_eq!(right.parse::<Digest>().unwrap().to_string(), right);
    for wrong in ["", "sha256:", "sha512:00", &right[..70], &right.to_uppercase(), &format!("{right}/../x")] {
        assert!(wrong.parse::<Digest>().is_err(), "{wrong}");
    }
    let known = "sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
    assert_eq!(Digest::of(b"").to_string(), known);
}

/// A store with a counting clock and a settable list of images in use.
struct Fixture {
    files: TempDir,
    store: ImageStore,
    options: ImageOptions,
    used: Arc<Mutex<BTreeMap<Digest, String>>>,
}

impl Fixture {
    fn new(limit: u64) -> Self {
        Self::with_min_free(limit, 0)
    }

    fn with_min_free(limit: u64, min_free: u64) -> Self {
        let (files, used) = (tempfile::tempdir().unwrap(), Arc::default());
        let options = ImageOptions { limit, min_free: Some(min_free), ..ImageOptions::new(files.path().join("store")) };
        Self { store: Self::open(&options, &used), files, options, used }
    }

    fn open(options: &ImageOptions, used: &Arc<Mutex<BTreeMap<Digest, String>>>) -> ImageStore {
        fn clock() -> Timestamp {
            use std::sync::atomic::{AtomicI64, Ordering};
            static NOW: AtomicI64 = AtomicI64::new(0);
            Timestamp::from_second(NOW.fetch_add(3600, Ordering::Relaxed)).unwrap()
        }
        let in_use = used.clone();
        ImageStore::open(
            options.clone(),
            clock,
            Box::new(move || InUse { manifests: in_use.lock().clone(), has_unknown: false }),
        )
        .unwrap()
    }

    /// Opens the store again with another origin for a reference. The first release stored none, and may have an index.
    fn set_origin(&mut self, name: &str, origin: Option<&str>) {
        let file = self.options.root.join("images.json");
        let mut all: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
        let named = &mut all[format!("docker.io/library/{name}")];
        (named["origin"], named["index"]) = (json!(origin), named["manifest"].clone());
        fs::write(file, all.to_string()).unwrap();
        self.store = Self::open(&self.options, &self.used);
    }

    fn blobs(&self) -> usize {
        fs::read_dir(self.files.path().join("store/blobs/sha256")).unwrap().count()
    }

    async fn names(&self) -> Vec<String> {
        let lease = self.store.lease().await;
        self.store.list(&lease).unwrap().into_iter().flat_map(|image| image.names).collect()
    }

    async fn import(&self, layout: &BTreeMap<String, Vec<u8>>) -> Result<Vec<String>, ImageError> {
        let path = self.files.path().join("archive.tar");
        fs::write(&path, tar_of(layout)).unwrap();
        self.store.import(&path, None).await
    }
}

fn tar_of(files: &BTreeMap<String, Vec<u8>>) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for (name, bytes) in files {
        let mut header = tar::Header::new_ustar();
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(0);
        header.set_size(bytes.len() as u64);
        header.set_mode(0o644);
        builder.append_data(&mut header, name, bytes.as_slice()).unwrap();
    }
    builder.into_inner().unwrap()
}

/// An image layout of one layer with one file, by path.
fn layout(name: &str, content: &str) -> BTreeMap<String, Vec<u8>> {
    let layer = tar_of(&[("file".to_owned(), content.as_bytes().to_vec())].into());
    let mut files = BTreeMap::new();
    let mut add = |bytes: Vec<u8>, media: &str| {
        let digest = Digest::of(&bytes);
        let described = json!({ "mediaType": media, "digest": digest.to_string(), "size": bytes.len() });
        files.insert(format!("blobs/sha256/{}", digest.hex()), bytes);
        described
    };
    let diff = Digest::of(&layer).to_string();
    let layer = add(layer, "application/vnd.oci.image.layer.v1.tar");
    let config = json!({
        "architecture": super::manifest::ARCHITECTURE, "os": "linux",
        "config": { "Cmd": ["/file"], "Entrypoint": null }, "rootfs": { "type": "layers", "diff_ids": [diff] },
    });
    let config = add(config.to_string().into_bytes(), "application/vnd.oci.image.config.v1+json");
    let manifest = json!({ "schemaVersion": 2, "config": config, "layers": [layer] });
    let mut manifest: Value = add(manifest.to_string().into_bytes(), "application/vnd.oci.image.manifest.v1+json");
    manifest["annotations"] = json!({ "org.opencontainers.image.ref.name": name });
    files.insert(
        "index.json".to_owned(),
        json!({ "schemaVersion": 2, "manifests": [manifest] }).to_string().into_bytes(),
    );
    files
}

#[tokio::test]
async fn a_layout_is_imported_by_its_name_and_found_by_name_and_digest() {
    let bed = Fixture::new(u64::MAX);
    assert_eq!(bed.import(&layout("web:1", "a")).await.unwrap(), ["docker.io/library/web:1"]);
    let lease = bed.store.lease().await;
    let image = bed.store.find(&lease, "web:1").unwrap().unwrap();
    assert_eq!((image.config.cmd.as_deref(), image.config.entrypoint), (Some(&["/file".to_owned()][..]), None));
    let by_digest = format!("web:other@{}", image.manifest);
    assert_eq!(bed.store.find(&lease, &by_digest).unwrap().unwrap().manifest, image.manifest);
    assert!(bed.store.find(&lease, "web:2").unwrap().is_none());
    assert!(matches!(bed.store.find(&lease, "Web:1"), Err(ImageError::Reference { .. })));
}

#[tokio::test]
async fn a_task_finds_an_image_by_its_id_and_never_pulls_one() {
    let bed = Fixture::new(u64::MAX);
    bed.import(&layout("web:1", "a")).await.unwrap();
    let (lease, anonymous) = (bed.store.lease().await, super::Credentials::default());
    let id = bed.store.find(&lease, "web:1").unwrap().unwrap().id;
    for name in [&id.to_string(), id.hex(), &id.hex()[..12]] {
        assert_eq!(bed.store.ensure(&lease, name, &anonymous).await.unwrap().id, id);
    }
    let absent = bed.store.ensure(&lease, &Digest::of(b"").to_string(), &anonymous).await;
    assert!(matches!(absent, Err(ImageError::Unknown { .. })));
}

#[tokio::test]
async fn what_docker_save_writes_is_imported_with_its_tags() {
    let bed = Fixture::new(u64::MAX);
    let mut files = layout("unused", "b");
    files.remove("index.json");
    let path = |media: &str| {
        let is = |bytes: &Vec<u8>| String::from_utf8_lossy(bytes).contains(media);
        files.iter().find(|(_, bytes)| is(bytes)).map(|(name, _)| name.clone()).unwrap()
    };
    let (config, layer) = (path("diff_ids"), path("ustar"));
    let list = json!([{ "Config": config, "RepoTags": ["r.example:5000/a:1", "b:2"], "Layers": [layer] }]);
    files.insert("manifest.json".to_owned(), list.to_string().into_bytes());
    assert_eq!(bed.import(&files).await.unwrap(), ["r.example:5000/a:1", "docker.io/library/b:2"]);
    // Docker 25.0.0 adds such an index.
    files.insert("index.json".to_owned(), json!({"schemaVersion": 2, "manifests": null}).to_string().into_bytes());
    assert_eq!(bed.import(&files).await.unwrap().len(), 2);
}

#[tokio::test]
async fn a_signature_in_an_archive_is_no_image() {
    let (bed, mut files) = (Fixture::new(u64::MAX), layout("web:1", "a"));
    let mut index: serde_json::Value = serde_json::from_slice(&files["index.json"]).unwrap();
    let mut signature = index["manifests"][0].clone();
    signature["annotations"] = json!({"io.containerd.manifest.subject": signature["digest"]});
    signature["digest"] = Digest::of(b"signature").to_string().into();
    index["manifests"].as_array_mut().unwrap().push(signature);
    files.insert("index.json".to_owned(), index.to_string().into_bytes());
    assert_eq!(bed.import(&files).await.unwrap(), ["docker.io/library/web:1"]);
}

#[tokio::test]
async fn an_adopted_image_of_a_registry_has_its_digest_and_can_be_exported() {
    use futures_util::TryStreamExt as _;
    let (bed, digest) = (Fixture::new(u64::MAX), Digest::of(b"the registry's index"));
    bed.import(&layout("copy:1", "a")).await.unwrap();
    bed.store.adopt("copy:1", "acme/web:1", Some(digest.clone())).await.unwrap();
    bed.store.remove("copy:1").await.unwrap();
    assert!(bed.store.find(&bed.store.lease().await, &format!("acme/web@{digest}")).unwrap().is_some());
    let archive = bed.store.export([Export::Named("acme/web:1".into())].into()).await.unwrap();
    archive.try_collect::<Vec<_>>().await.unwrap();
}

#[tokio::test]
async fn what_is_damaged_is_refused_and_leaves_nothing() {
    let index = |text: &str| BTreeMap::from([("index.json".to_owned(), text.as_bytes().to_vec())]);
    let mut bent = layout("web:1", "c");
    let blob = bent.keys().find(|name| name.starts_with("blobs/")).unwrap().clone();
    bent.get_mut(&blob).unwrap().push(b'x');
    let mut lacking = layout("web:1", "c");
    lacking.retain(|_, bytes| !String::from_utf8_lossy(bytes).contains("ustar"));
    let mut foreign = layout("web:1", "c");
    let config = foreign.values().find(|bytes| String::from_utf8_lossy(bytes).contains("diff_ids")).unwrap().clone();
    foreign.remove(&format!("blobs/sha256/{}", Digest::of(&config).hex()));
    for (what, files, expected) in [
        ("a blob that is not what its name says", bent, "expected sha256:"),
        ("a layer that is not there", lacking, "is missing"),
        ("a configuration that is not there", foreign, "open "),
        ("no index at all", BTreeMap::new(), "neither index.json nor manifest.json"),
        ("an index that is none", index("{"), "index.json does not conform"),
        (
            "names that are no digests",
            index(r#"{"schemaVersion":2,"manifests":[{"mediaType":"a","digest":"sha256:../x","size":1}]}"#),
            "i",
        ),
    ] {
        let bed = Fixture::new(u64::MAX);
        let error = bed.import(&files).await.expect_err(what);
        assert!(error.to_string().contains(expected), "{what}: {error}");
        assert_eq!((bed.blobs(), bed.names().await.len()), (0, 0), "{what}");
    }
}

#[tokio::test]
async fn beyond_the_limit_what_was_used_longest_ago_goes_and_what_is_in_use_stays() {
    let mut bed = Fixture::new(1);
    for (name, content) in [("a:1", "a"), ("b:1", "b"), ("c:1", "c")] {
        bed.import(&layout(name, content)).await.unwrap();
        bed.set_origin(name, Some("Registry"));
    }
    let lease = bed.store.lease().await;
    let b = bed.store.find(&lease, "b:1").unwrap().unwrap().manifest;
    // A use makes `a` younger than `c`.
    bed.store.ensure(&lease, "a:1", &Credentials::Anonymous).await.unwrap();
    drop(lease);
    bed.used.lock().insert(b, "web.1".to_owned());
    let removed = bed.store.collect().await.unwrap();
    assert_eq!(removed, ["docker.io/library/c:1", "docker.io/library/a:1"]);
    assert_eq!((bed.names().await, bed.blobs()), (vec!["docker.io/library/b:1".to_owned()], 3));
    let error = bed.store.remove("b:1").await.unwrap_err().to_string();
    assert_eq!(error, "image \"b:1\" is used by container web.1");
    bed.used.lock().clear();
    bed.store.remove("b:1").await.unwrap();
    assert_eq!(bed.blobs(), 0);
    assert!(matches!(bed.store.remove("b:1").await, Err(ImageError::Unknown { .. })));
}

#[tokio::test]
async fn for_the_limit_or_for_free_space_only_what_a_registry_can_give_back_goes() {
    for (limit, min_free, gone) in [(1, 0, 1), (u64::MAX, u64::MAX, 1), (u64::MAX, 0, 0)] {
        let mut bed = Fixture::with_min_free(limit, min_free);
        let pulled = Some("Registry");
        for (name, origin) in [("loaded:1", Some("Local")), ("old:1", None), ("tagged:1", pulled), ("pulled:1", pulled)]
        {
            bed.import(&layout(name, name)).await.unwrap();
            bed.set_origin(name, origin);
        }
        bed.store.tag("tagged:1", "mine:1").await.unwrap();
        // A pull has just ended, by the clock of the next daemon.
        let (options, clock) = (bed.options.clone(), || Timestamp::from_second(1 << 35).unwrap());
        let later = ImageStore::open(options, clock, Box::new(InUse::default)).unwrap();
        later.ensure(&later.lease().await, "pulled:1", &Credentials::Anonymous).await.unwrap();
        assert_eq!(later.collect().await.unwrap(), [""; 0]);
        assert_eq!(bed.store.collect().await.unwrap(), ["docker.io/library/pulled:1"][..gone], "{limit} {min_free}");
        assert_eq!(bed.blobs(), 3 * (4 - gone));
    }
}

#[tokio::test]
async fn a_waiting_collection_does_not_block_new_leases() {
    let bed = Fixture::new(1);
    bed.import(&layout("a:1", "a")).await.unwrap();
    let _slow_pull = bed.store.lease().await;
    let holding = async {
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        tokio::time::timeout(std::time::Duration::from_secs(1), bed.store.lease()).await.map(drop)
    };
    let (collected, held) = tokio::join!(bed.store.collect(), holding);
    assert_eq!((collected.unwrap(), held), (vec![], Ok(())));
    assert!(matches!(bed.store.remove("a:1").await, Err(ImageError::Busy { .. })));
}

#[tokio::test]
async fn a_store_that_is_opened_again_knows_its_images_and_forgets_what_was_half_done() {
    let bed = Fixture::new(u64::MAX);
    bed.import(&layout("a:1", "a")).await.unwrap();
    let root = bed.files.path().join("store");
    fs::write(root.join("ingest/7"), "half").unwrap();
    fs::create_dir_all(root.join("layers/new-0/etc")).unwrap();
    let again = ImageStore::open(ImageOptions::new(root.clone()), Timestamp::now, Box::new(InUse::default)).unwrap();
    let lease = again.lease().await;
    assert!(again.find(&lease, "a:1").unwrap().is_some());
    assert_eq!(fs::read_dir(root.join("ingest")).unwrap().count(), 0);
    assert_eq!(fs::read_dir(root.join("layers")).unwrap().count(), 0);
}

#[tokio::test]
async fn what_is_torn_costs_what_it_describes_and_no_other_image() {
    let bed = Fixture::new(u64::MAX);
    for name in ["a", "b"] {
        bed.import(&layout(&format!("{name}:1"), name)).await.unwrap();
    }
    let root = bed.files.path().join("store");
    let open = || ImageStore::open(ImageOptions::new(root.clone()), Timestamp::now, Box::new(InUse::default)).unwrap();
    let lease = bed.store.lease().await;
    let images = ["a:1", "b:1"].map(|name| bed.store.find(&lease, name).unwrap().unwrap());
    for image in &images {
        bed.store.unpack(&lease, image).await.unwrap();
    }
    drop(lease);
    // A corrupt layer marker: the layer stays until its image is removed.
    let layer = |image: &Image| root.join("layers").join(&image.layers[0].chain.hex()[..32]);
    fs::write(layer(&images[0]).with_extension("json"), "").unwrap();
    open().collect().await.unwrap();
    assert!(layer(&images[0]).join("file").exists());
    // A corrupt manifest: the other image is unaffected, and this one can be removed.
    fs::write(root.join("blobs/sha256").join(images[0].manifest.hex()), "").unwrap();
    let store = open();
    let listed = async || store.list(&store.lease().await).unwrap().into_iter().flat_map(|image| image.names).collect();
    let names: Vec<String> = listed().await;
    assert_eq!(names.len(), 2);
    store.remove("a:1").await.unwrap();
    assert_eq!((listed().await, layer(&images[0]).exists()), (vec!["docker.io/library/b:1".to_owned()], false));
    assert!(layer(&images[1]).join("file").exists());
    // A corrupt references file is moved aside. Images are still found by digest.
    fs::write(root.join("images.json"), "").unwrap();
    for store in [open(), open()] {
        let lease = store.lease().await;
        assert!(store.find(&lease, "b:1").unwrap().is_none());
        let by_digest = store.find(&lease, &format!("b:1@{}", images[1].manifest)).unwrap();
        assert_eq!(by_digest.unwrap().manifest, images[1].manifest);
        store.unpack(&lease, &images[1]).await.unwrap();
    }
    open().collect().await.unwrap();
    assert!(root.join("images.unread").exists() && layer(&images[1]).join("file").exists());
}

/// A downgraded daemon preserves the entries of the newer version.
#[tokio::test]
async fn names_that_another_version_wrote_stay_in_the_list() {
    let bed = Fixture::new(u64::MAX);
    let file = bed.files.path().join("store/images.json");
    fs::write(&file, r#"{"later:1":{"parts":["x"]}}"#).unwrap();
    let root = bed.files.path().join("store");
    let store = ImageStore::open(ImageOptions::new(root), Timestamp::now, Box::new(InUse::default)).unwrap();
    let path = bed.files.path().join("archive.tar");
    fs::write(&path, tar_of(&layout("a:1", "a"))).unwrap();
    store.import(&path, None).await.unwrap();
    let kept: Value = serde_json::from_slice(&fs::read(file).unwrap()).unwrap();
    assert_eq!(kept["later:1"], json!({"parts": ["x"]}));
    assert_eq!(kept.as_object().unwrap().len(), 2);
}

#[tokio::test]
async fn an_export_outlives_the_removal_of_its_images_and_imports_with_the_same_digests() {
    use futures_util::TryStreamExt as _;
    let (from, to) = (Fixture::new(u64::MAX), Fixture::new(u64::MAX));
    let digests = async |bed: &Fixture| -> Vec<_> {
        bed.store.list(&bed.store.lease().await).unwrap().into_iter().map(|image| (image.id, image.manifest)).collect()
    };
    for name in ["a", "b"] {
        from.import(&layout(name, name)).await.unwrap();
    }
    let before = digests(&from).await;
    let stream = from.store.export([Export::Named("a".into()), Export::Unnamed("b".into())].into()).await.unwrap();
    from.store.remove("a").await.unwrap();
    let path = to.files.path().join("saved.tar");
    fs::write(&path, stream.try_collect::<Vec<_>>().await.unwrap().concat()).unwrap();
    let b = from.store.find(&from.store.lease().await, "b").unwrap().unwrap();
    assert_eq!(
        to.store.import(&path, None).await.unwrap(),
        ["docker.io/library/a:latest".to_owned(), b.id.to_string()]
    );
    assert_eq!(digests(&to).await, before);
    from.store.collect().await.unwrap();
    assert_eq!(from.blobs(), 3);
    fs::remove_file(from.files.path().join("store/blobs/sha256").join(b.layers[0].blob.hex())).unwrap();
    assert!(matches!(from.store.export([Export::Named("b".into())].into()).await, Err(ImageError::Incomplete { .. })));
}

#[tokio::test]
async fn an_image_whose_tag_moves_dangles_until_it_is_tagged_again() {
    let bed = Fixture::new(u64::MAX);
    for content in ["old", "new"] {
        bed.import(&layout("a:1", content)).await.unwrap();
    }
    let dangling = bed.names().await.into_iter().find(|name| is_placeholder(name)).unwrap();
    bed.store.tag(&dangling, "a:0").await.unwrap();
    let mut names = bed.names().await;
    names.sort();
    assert_eq!(names, ["docker.io/library/a:0", "docker.io/library/a:1"]);
}

#[tokio::test]
async fn variants_with_other_compression_are_one_image_whatever_their_media_type() {
    let bed = Fixture::new(u64::MAX);
    let mut files = layout("plain", "a");
    bed.import(&files).await.unwrap();
    let lease = bed.store.lease().await;
    let plain = bed.store.find(&lease, "plain").unwrap().unwrap();
    let path = |digest: &Digest| format!("blobs/sha256/{}", digest.hex());
    let zstd = zstd::encode_all(files[&path(&plain.layers[0].blob)].as_slice(), 1).unwrap();
    let mut manifest: Value = serde_json::from_slice(&files[&path(&plain.manifest)]).unwrap();
    for kind in ["diff.tar.zstd", "foreign.diff.tar.gzip"] {
        let mut add = |bytes: &[u8], media: &str| {
            files.insert(path(&Digest::of(bytes)), bytes.to_vec());
            json!({ "mediaType": media, "digest": Digest::of(bytes), "size": bytes.len() })
        };
        manifest["layers"][0] = add(&zstd, &format!("application/vnd.docker.image.rootfs.{kind}"));
        let mut entry = add(manifest.to_string().as_bytes(), manifest::OCI_MANIFEST);
        entry["annotations"] = json!({ mesh_archive::NAME_ANNOTATION: format!("zstd:{kind}") });
        files.insert("index.json".to_owned(), json!({ "schemaVersion": 2, "manifests": [entry] }).to_string().into());
        let name = bed.import(&files).await.unwrap().remove(0);
        bed.store.unpack(&lease, &bed.store.find(&lease, &name).unwrap().unwrap()).await.unwrap();
    }
    let [listed] = &bed.store.list(&lease).unwrap()[..] else { panic!("several images") };
    assert_eq!((&listed.id, listed.names.len()), (&plain.id, 3));
}
