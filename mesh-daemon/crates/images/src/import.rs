//! Imports images from an OCI image layout (a directory or tar file) or a `docker save` archive.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufReader, Read};
use std::path::Path;

use mesh_archive::{
    ArchiveError, Compression, DOCKER_MANIFEST, INDEX, ImageArchive, MAX_FILES, NAME_ANNOTATION, SUBJECT_ANNOTATION,
    TAG_ANNOTATION, TarReader, decompress, listed_images,
};
use oci_spec::image::{Descriptor, ImageIndex};
use serde::Deserialize;
use serde_json::json;

use super::ImageError;
use super::content::{Content, DOCUMENT_BYTES};
use super::digest::Digest;
use super::manifest::{self, Document, malformed};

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
    let of_docker = archive.documents.get(DOCKER_MANIFEST).map(|list| || docker_list(content, &archive, list, path));
    listed_images(of_index, of_docker).unwrap_or_else(|| {
        let why = format!("there is neither {INDEX} nor {DOCKER_MANIFEST} in it");
        Err(ImageError::NotAnImage { path: path.to_owned(), why })
    })
}

/// The content of an archive: `index.json`, `manifest.json`, and the other files by path.
#[derive(Default)]
struct Archive {
    documents: BTreeMap<String, Vec<u8>>,
    files: ImageArchive<Digest>,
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
    let unreadable = |error| match error {
        ArchiveError::Tar(source) => not_tar(source),
        ArchiveError::TooManyFiles(found) => {
            ImageError::Limit { what: "the number of files of an archive", found, limit: MAX_FILES }
        }
    };
    let mut archive = Archive::default();
    let mut reader = TarReader::new(decompress(BufReader::new(file)).map_err(not_tar)?);
    while let Some(name) = archive.files.next_file(&mut reader).map_err(unreadable)? {
        if name == INDEX || name == DOCKER_MANIFEST {
            archive.documents.insert(name, document(&mut reader, path)?);
        } else {
            let expected = name.strip_prefix("blobs/sha256/").map(|hex| format!("sha256:{hex}").parse::<Digest>());
            let digest = content.ingest(&mut reader, expected.transpose()?.as_ref())?;
            archive.files.insert(name, digest);
        }
    }
    Ok(archive)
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
        let mut search = manifest::Search::default();
        let mut manifest = top.clone();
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

/// The images in the list of `docker save`.
fn docker_list(
    content: &Content,
    archive: &Archive,
    list: &[u8],
    path: &Path,
) -> Result<Vec<ImportedImage>, ImageError> {
    let saved: Vec<Saved> = serde_json::from_slice(list).map_err(|source| malformed(DOCKER_MANIFEST, source))?;
    let mut images = Vec::new();
    for image in &saved {
        images.extend(docker(content, archive, image, path)?);
    }
    Ok(images)
}

/// Builds an OCI manifest for a `docker save` image, which has none.
fn docker(content: &Content, archive: &Archive, saved: &Saved, path: &Path) -> Result<Vec<ImportedImage>, ImageError> {
    let find = |name: &str| {
        let why = || ImageError::NotAnImage { path: path.to_owned(), why: format!("\"{name}\" is missing") };
        archive.files.find(name).cloned().ok_or_else(why)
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
