//! Imports images from an OCI image layout (a directory or tar file) or a `docker save` archive.

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, File};
use std::io::{BufReader, Read};
use std::path::{Component, Path, PathBuf};

use mesh_archive::{Compression, TarReader, decompress};
use oci_spec::image::{Descriptor, ImageIndex};
use serde::Deserialize;
use serde_json::json;
use tar::EntryType;

use super::ImageError;
use super::content::{Content, DOCUMENT_BYTES};
use super::digest::Digest;
use super::manifest::{self, Document, malformed};

pub(super) const INDEX: &str = "index.json";
pub(super) const DOCKER_MANIFEST: &str = "manifest.json";
/// The annotation with an image's full reference.
pub(super) const NAME_ANNOTATION: &str = "io.containerd.image.name";
/// The annotation with an image's tag or full reference.
pub(super) const TAG_ANNOTATION: &str = "org.opencontainers.image.ref.name";
/// The annotation of a signature or an attestation, which names the image that it is about.
const SUBJECT_ANNOTATION: &str = "io.containerd.manifest.subject";
/// An archive with more files and links is refused, because their names stay in memory.
const MAX_FILES: u64 = 65_536;
/// Files with longer paths are ignored. No archive format has them.
const MAX_PATH_BYTES: usize = 255;
const LEGACY_LINKS: usize = 8;

/// An image in an archive, with its name if it has one.
#[derive(Debug)]
pub(super) struct ImportedImage {
    pub(super) name: Option<String>,
    pub(super) manifest: Digest,
    pub(super) index: Option<Digest>,
}

/// One image of `docker save`'s list.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Saved {
    config: String,
    repo_tags: Option<Vec<String>>,
    layers: Vec<String>,
}

/// Ingests the blobs of an archive or directory, and returns its images.
pub(super) fn import(content: &Content, path: &Path) -> Result<Vec<ImportedImage>, ImageError> {
    let archive = if path.is_dir() { directory(content, path)? } else { tar_file(content, path)? };
    let of_index = archive.documents.get(INDEX).map(|index| layout(content, index));
    let list = match (of_index, archive.documents.get(DOCKER_MANIFEST)) {
        (Some(Ok(images)), _) if !images.is_empty() => return Ok(images),
        // Docker writes both, and some versions an index that is empty or names what the archive lacks.
        (_, Some(list)) => list,
        (Some(of_index), None) => return of_index,
        (None, None) => {
            let why = format!("there is neither {INDEX} nor {DOCKER_MANIFEST} in it");
            return Err(ImageError::NotAnImage { path: path.to_owned(), why });
        }
    };
    let saved: Vec<Saved> = serde_json::from_slice(list).map_err(|source| malformed(DOCKER_MANIFEST, source))?;
    saved.iter().try_fold(Vec::new(), |mut all, image| {
        all.extend(docker(content, &archive, image, path)?);
        Ok(all)
    })
}

/// The content of an archive: `index.json`, `manifest.json`, and the other files by path.
#[derive(Default)]
struct Archive {
    documents: BTreeMap<String, Vec<u8>>,
    files: HashMap<String, Digest>,
    links: HashMap<String, String>,
}

impl Archive {
    /// Resolves a path to its blob. Old Docker versions store shared layers as links.
    fn find(&self, path: &str) -> Option<&Digest> {
        let mut path = path;
        for _ in 0..LEGACY_LINKS {
            match self.links.get(path) {
                Some(target) => path = target,
                None => break,
            }
        }
        self.files.get(path)
    }
}

fn directory(content: &Content, path: &Path) -> Result<Archive, ImageError> {
    let mut archive = Archive::default();
    for name in [INDEX, DOCKER_MANIFEST] {
        let file = path.join(name);
        if file.is_file() {
            let reader = File::open(&file).map_err(ImageError::file("open", &file))?;
            archive.documents.insert(name.to_owned(), document(reader, &file)?);
        }
    }
    let blobs = path.join("blobs/sha256");
    for entry in fs::read_dir(&blobs).map_err(ImageError::file("list", &blobs))?.flatten() {
        let Some(name) = entry.file_name().to_str().map(str::to_owned) else { continue };
        let digest: Digest = format!("sha256:{name}").parse()?;
        if !content.has(&digest) {
            let mut file = File::open(entry.path()).map_err(ImageError::file("open", &entry.path()))?;
            content.ingest(&mut file, Some(&digest))?;
        }
        archive.files.insert(format!("blobs/sha256/{name}"), digest);
    }
    Ok(archive)
}

fn tar_file(content: &Content, path: &Path) -> Result<Archive, ImageError> {
    let file = File::open(path).map_err(ImageError::file("open", path))?;
    let not_tar = |error: std::io::Error| ImageError::NotAnImage {
        path: path.to_owned(),
        why: format!("invalid tar file: {error}"),
    };
    let mut archive = Archive::default();
    let mut reader = TarReader::new(decompress(BufReader::new(file)).map_err(not_tar)?);
    while let Some(entry) = reader.next_entry().map_err(not_tar)? {
        let found = (archive.files.len() + archive.links.len()) as u64;
        if found > MAX_FILES {
            return Err(ImageError::Limit { what: "the number of files of an archive", found, limit: MAX_FILES });
        }
        let Some(name) = plain_name(&entry.path) else { continue };
        match entry.kind {
            EntryType::Regular | EntryType::Continuous if name == INDEX || name == DOCKER_MANIFEST => {
                archive.documents.insert(name, document(&mut reader, path)?);
            }
            EntryType::Regular | EntryType::Continuous => {
                let expected = name.strip_prefix("blobs/sha256/").map(|hex| format!("sha256:{hex}").parse::<Digest>());
                let digest = content.ingest(&mut reader, expected.transpose()?.as_ref())?;
                archive.files.insert(name, digest);
            }
            EntryType::Symlink | EntryType::Link => {
                let base = match entry.kind {
                    EntryType::Symlink => Path::new(&name).parent().unwrap_or(Path::new("")).to_owned(),
                    _ => PathBuf::new(),
                };
                if let Some(target) = entry.link.and_then(|target| plain_name(&base.join(target))) {
                    archive.links.insert(name, target);
                }
            }
            _ => {}
        }
    }
    Ok(archive)
}

/// Normalises a path for comparison. None if it escapes the root or is too long.
fn plain_name(path: &Path) -> Option<String> {
    let mut parts: Vec<&str> = Vec::new();
    for part in path.components() {
        match part {
            Component::Normal(name) => parts.push(name.to_str()?),
            Component::ParentDir => drop(parts.pop()?),
            Component::CurDir | Component::RootDir => {}
            Component::Prefix(_) => return None,
        }
    }
    Some(parts.join("/")).filter(|name| name.len() <= MAX_PATH_BYTES)
}

fn document(reader: impl Read, path: &Path) -> Result<Vec<u8>, ImageError> {
    let mut bytes = Vec::new();
    reader.take(DOCUMENT_BYTES + 1).read_to_end(&mut bytes).map_err(ImageError::file("read", path))?;
    let found = bytes.len() as u64;
    if found > DOCUMENT_BYTES {
        return Err(ImageError::Limit { what: "the length of a manifest", found, limit: DOCUMENT_BYTES });
    }
    Ok(bytes)
}

/// The images in an OCI layout's index, for this platform.
fn layout(content: &Content, index: &[u8]) -> Result<Vec<ImportedImage>, ImageError> {
    let index: ImageIndex = serde_json::from_slice(index).map_err(|source| malformed(INDEX, source))?;
    let is_image = |entry: &&Descriptor| entry.annotations().iter().all(|all| !all.contains_key(SUBJECT_ANNOTATION));
    let named = index.manifests().iter().filter(is_image).map(|entry| {
        let top = manifest::digest(entry)?;
        let (mut search, mut manifest) = (manifest::Search::default(), top.clone());
        while let Document::Index(inner) =
            Document::parse(&format!("manifest {manifest}"), &content.document(&manifest)?)?
        {
            manifest = search.next(&top.to_string(), &inner)?;
        }
        let index = Some(top).filter(|top| *top != manifest);
        Ok(ImportedImage { name: name_of(entry), manifest, index })
    });
    named.collect()
}

fn name_of(entry: &Descriptor) -> Option<String> {
    let annotations = entry.annotations().as_ref()?;
    [NAME_ANNOTATION, TAG_ANNOTATION].iter().find_map(|key| annotations.get(*key)).cloned()
}

/// Builds an OCI manifest for a `docker save` image, which has none.
fn docker(content: &Content, archive: &Archive, saved: &Saved, path: &Path) -> Result<Vec<ImportedImage>, ImageError> {
    let find = |name: &str| {
        let why = || ImageError::NotAnImage { path: path.to_owned(), why: format!("\"{name}\" is missing") };
        archive.find(name).cloned().ok_or_else(why)
    };
    let described = |digest: &Digest, media: &str| {
        Ok(json!({ "mediaType": media, "digest": digest.to_string(), "size": content.size(digest)? }))
    };
    manifest::check_layer_count(saved.layers.len())?;
    let config = find(&saved.config)?;
    let layers = saved.layers.iter().map(|layer| {
        let digest = find(layer)?;
        described(&digest, compression(&content.path(&digest))?.media_type())
    });
    let manifest = json!({
        "schemaVersion": 2,
        "mediaType": manifest::OCI_MANIFEST,
        "config": described(&config, "application/vnd.oci.image.config.v1+json")?,
        "layers": layers.collect::<Result<Vec<_>, ImageError>>()?,
    });
    let manifest = content.ingest(&mut manifest.to_string().as_bytes(), None)?;
    let found = |name: Option<String>| ImportedImage { name, manifest: manifest.clone(), index: None };
    let tags = saved.repo_tags.clone().unwrap_or_default();
    if tags.is_empty() {
        return Ok(vec![found(None)]);
    }
    Ok(tags.into_iter().map(|tag| found(Some(tag))).collect())
}

fn compression(path: &Path) -> Result<Compression, ImageError> {
    let file = File::open(path).map_err(ImageError::file("open", path))?;
    Compression::detect(&mut BufReader::new(file)).map_err(ImageError::file("read", path))
}
