//! Finds the images in the output of `docker save` or in an OCI layout, without reading their layers.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use mesh_archive::{
    DOCKER_MANIFEST, INDEX, ImageArchive, NAME_ANNOTATION, SUBJECT_ANNOTATION, TAG_ANNOTATION, TarReader,
    listed_images, plain_name,
};
use serde_json::Value;
use sha2::{Digest as _, Sha256};

/// Manifests and configurations are read into memory.
const MAX_DOCUMENT_BYTES: u64 = 4 << 20;
/// Indexes and manifests that are followed in one archive.
const MAX_DOCUMENTS: usize = 256;

/// An image for one architecture.
pub(super) struct SavedImage {
    pub(super) names: Vec<String>,
    pub(super) architecture: String,
    /// The digest of its configuration.
    pub(super) digest: String,
    pub(super) config: Member,
    /// The diff id and the file of each layer, which may be compressed.
    pub(super) layers: Vec<(String, Member)>,
}

/// A file in an archive.
#[derive(Clone)]
pub(super) struct Member {
    archive: Arc<File>,
    range: std::ops::Range<u64>,
}

impl Member {
    pub(super) const fn size(&self) -> u64 {
        self.range.end - self.range.start
    }
}

impl Read for Member {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let wanted = buffer.len().min(usize::try_from(self.size()).unwrap_or(usize::MAX));
        match self.archive.read_at(&mut buffer[..wanted], self.range.start)? {
            0 if wanted > 0 => Err(io::Error::other("the archive is truncated")),
            read => {
                self.range.start += read as u64;
                Ok(read)
            }
        }
    }
}

/// Undoes gzip or zstd, by their magic numbers.
pub(super) fn decompress(from: impl Read + Send + 'static) -> io::Result<Box<dyn Read + Send>> {
    mesh_archive::decompress(BufReader::with_capacity(128 << 10, from))
}

/// Opens a file, or stdin for `-`. One that is compressed or no regular file is copied to a temporary file.
pub(super) fn open(path: &str) -> Result<Vec<SavedImage>> {
    let file = if path == "-" {
        File::from(std::os::fd::AsFd::as_fd(&io::stdin()).try_clone_to_owned()?)
    } else {
        File::open(path)?
    };
    let mut magic = [0; 5];
    if file.read_exact_at(&mut magic, 257).is_ok() && magic == *b"ustar" {
        return read(file);
    }
    let mut copy = tempfile::tempfile().context("create a temporary file")?;
    io::copy(&mut decompress(file)?, &mut copy)?;
    copy.rewind()?;
    read(copy)
}

pub(super) fn read(file: File) -> Result<Vec<SavedImage>> {
    let archive = Archive::index(Arc::new(file)).ok().context("it is no tar archive, or a truncated one")?;
    let has = |name| archive.files.find(name).is_some();
    let of_index = has(INDEX).then(|| archive.of_layout());
    let of_docker = has(DOCKER_MANIFEST).then_some(|| archive.of_docker());
    let images = listed_images(of_index, of_docker)
        .context("it has neither manifest.json nor index.json: make it with `docker save`")??;
    ensure!(!images.is_empty(), "it has no image");
    Ok(images)
}

struct Archive {
    files: ImageArchive<Member>,
}

impl Archive {
    fn index(file: Arc<File>) -> Result<Self> {
        let length = file.metadata()?.len();
        let (mut files, mut reader) = (ImageArchive::default(), TarReader::new(&*file));
        while let Some(name) = files.next_file(&mut reader)? {
            let range = reader.skip_content()?;
            ensure!(range.end <= length, "the archive is truncated");
            files.insert(name, Member { archive: Arc::clone(&file), range });
        }
        Ok(Self { files })
    }

    fn find(&self, path: &str) -> Result<&Member> {
        let name = plain_name(Path::new(path)).unwrap_or_else(|| path.to_owned());
        self.files.find(&name).with_context(|| format!("it lacks {name}"))
    }

    /// A document and its digest.
    fn json(&self, path: &str) -> Result<(Value, String)> {
        let (mut file, mut bytes) = (self.find(path)?.clone(), Vec::new());
        ensure!(file.size() <= MAX_DOCUMENT_BYTES, "{path} has more than {MAX_DOCUMENT_BYTES} bytes");
        file.read_to_end(&mut bytes)?;
        let document = serde_json::from_slice(&bytes).with_context(|| format!("parse {path}"))?;
        Ok((document, format!("sha256:{}", hex::encode(Sha256::digest(&bytes)))))
    }

    fn image(&self, names: Vec<String>, config: &str, layers: &[String]) -> Result<SavedImage> {
        let (document, digest) = self.json(config)?;
        let diff_ids = texts(&document["rootfs"]["diff_ids"]);
        ensure!(
            diff_ids.len() == layers.len(),
            "{config} names {} layers, and its manifest {}",
            diff_ids.len(),
            layers.len()
        );
        let layers = diff_ids.into_iter().zip(layers).map(|(digest, path)| Ok((digest, self.find(path)?.clone())));
        let architecture = document["architecture"].as_str().unwrap_or_default().to_owned();
        Ok(SavedImage {
            names,
            architecture,
            digest,
            config: self.find(config)?.clone(),
            layers: layers.collect::<Result<_>>()?,
        })
    }

    fn of_docker(&self) -> Result<Vec<SavedImage>> {
        let image = |saved: &Value| {
            self.image(
                texts(&saved["RepoTags"]),
                saved["Config"].as_str().unwrap_or_default(),
                &texts(&saved["Layers"]),
            )
        };
        items(&self.json(DOCKER_MANIFEST)?.0).iter().map(image).collect()
    }

    /// Skips signatures, attestations, and the platforms of an index that the archive leaves out.
    fn of_layout(&self) -> Result<Vec<SavedImage>> {
        let blob = |descriptor: &Value| {
            format!("blobs/{}", descriptor["digest"].as_str().unwrap_or_default().replace(':', "/"))
        };
        let (mut left, mut images) = (vec![(INDEX.to_owned(), None)], Vec::new());
        for _ in 0..MAX_DOCUMENTS {
            let Some((path, name)) = left.pop() else { return Ok(images) };
            let document = self.json(&path)?.0;
            if document.get("config").is_some() {
                let layers: Vec<_> = items(&document["layers"]).iter().map(blob).collect();
                images.push(self.image(Vec::from_iter(name.clone()), &blob(&document["config"]), &layers)?);
            }
            for entry in items(&document["manifests"]) {
                let annotation = |key: &str| entry["annotations"][key].as_str();
                // The standard annotation may be a tag alone.
                let standard = annotation(TAG_ANNOTATION).filter(|name| name.contains([':', '/']));
                let own = annotation(NAME_ANNOTATION).or(standard).map(str::to_owned);
                let is_image = entry["platform"]["os"] != "unknown" && annotation(SUBJECT_ANNOTATION).is_none();
                if is_image && self.find(&blob(entry)).is_ok() {
                    left.push((blob(entry), own.or_else(|| name.clone())));
                }
            }
        }
        bail!("it has more than {MAX_DOCUMENTS} manifests")
    }
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

fn texts(list: &Value) -> Vec<String> {
    items(list).iter().filter_map(Value::as_str).map(str::to_owned).collect()
}

#[test]
fn both_formats_and_any_compression_give_the_same_image() {
    use serde_json::json;
    let config = json!({"architecture": "amd64", "rootfs": {"diff_ids": ["sha256:d"]}}).to_string();
    let manifest = json!({"config": {"digest": "sha256:c"}, "layers": [{"digest": "sha256:l"}]}).to_string();
    let attestation = json!({"digest": "sha256:c", "platform": {"os": "unknown"}});
    let named = json!({"digest": "sha256:m", "annotations": {"io.containerd.image.name": "web:1"}});
    let signature = json!({"digest": "sha256:m", "annotations": {"io.containerd.manifest.subject": "sha256:m"}});
    let index = json!({"manifests": [named, signature, attestation, {"digest": "sha256:absent"}]}).to_string();
    let list = json!([{"Config": "blobs/sha256/c", "RepoTags": ["web:1"], "Layers": ["./blobs/sha256/l"]}]).to_string();
    let packed = zstd::encode_all(&b"layer"[..], 1).unwrap();
    let digests =
        [("index.json", &index, &packed[..]), ("manifest.json", &list, b"layer")].map(|(top, text, layer)| {
            let mut archive = tar::Builder::new(tempfile::tempfile().unwrap());
            let documents = [
                (top, text.as_bytes()),
                ("blobs/sha256/m", manifest.as_bytes()),
                ("blobs/sha256/c", config.as_bytes()),
            ];
            for (path, bytes) in documents.into_iter().chain([("blobs/sha256/l", layer)]) {
                let mut header = tar::Header::new_gnu();
                header.set_size(bytes.len() as u64);
                archive.append_data(&mut header, path, bytes).unwrap();
            }
            let mut file = archive.into_inner().unwrap();
            file.rewind().unwrap();
            let [image] = &read(file).unwrap()[..] else { panic!("{top}") };
            assert_eq!((&image.names[..], &*image.layers[0].0), (&["web:1".to_owned()][..], "sha256:d"));
            assert_eq!(io::read_to_string(decompress(image.layers[0].1.clone()).unwrap()).unwrap(), "layer");
            image.digest.clone()
        });
    assert_eq!(digests[0], digests[1]);
}
