//! The files of an OCI image layout or of the output of `docker save`, by their paths. The caller parses the manifests.

use std::collections::HashMap;
use std::io::{self, Read};
use std::path::{Component, Path};

use tar::EntryType;

use crate::TarReader;

/// The list of images in an OCI layout.
pub const INDEX: &str = "index.json";
/// The list of images that `docker save` writes.
pub const DOCKER_MANIFEST: &str = "manifest.json";
/// The annotation with an image's full reference.
pub const NAME_ANNOTATION: &str = "io.containerd.image.name";
/// The annotation with an image's tag or full reference.
pub const TAG_ANNOTATION: &str = "org.opencontainers.image.ref.name";
/// The annotation of a signature or an attestation, which names the image that it is about.
pub const SUBJECT_ANNOTATION: &str = "io.containerd.manifest.subject";
/// An archive with more files and links is refused, because their names stay in memory.
pub const MAX_FILES: u64 = 65_536;
/// Files with longer paths are ignored. No archive format has them.
const MAX_PATH_BYTES: usize = 255;
/// A name that needs more links to reach its file is not found.
const MAX_LINKS: usize = 8;

/// Why an archive cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// The tar reader has failed.
    #[error("read the tar archive")]
    Tar(#[source] io::Error),
    /// The archive has this many files and links, which is above [`MAX_FILES`].
    #[error("the archive has more than {MAX_FILES} files")]
    TooManyFiles(u64),
}

/// The files and links of an archive. `F` is what the caller keeps of a file.
pub struct ImageArchive<F> {
    files: HashMap<String, F>,
    links: HashMap<String, String>,
}

impl<F> Default for ImageArchive<F> {
    fn default() -> Self {
        Self { files: HashMap::new(), links: HashMap::new() }
    }
}

impl<F> ImageArchive<F> {
    /// Advances `reader` to the content of the next file, and returns its name. Records the links on the way.
    ///
    /// # Errors
    /// The archive is malformed, or has too many files.
    pub fn next_file(&mut self, reader: &mut TarReader<impl Read>) -> Result<Option<String>, ArchiveError> {
        while let Some(entry) = reader.next_entry().map_err(ArchiveError::Tar)? {
            let found = (self.files.len() + self.links.len()) as u64;
            if found > MAX_FILES {
                return Err(ArchiveError::TooManyFiles(found));
            }
            let Some(name) = plain_name(&entry.path) else { continue };
            let base = match entry.kind {
                EntryType::Regular | EntryType::Continuous => return Ok(Some(name)),
                EntryType::Symlink => Path::new(&name).parent().unwrap_or(Path::new("")),
                EntryType::Link => Path::new(""),
                _ => continue,
            };
            if let Some(target) = entry.link.and_then(|target| plain_name(&base.join(target))) {
                self.links.insert(name, target);
            }
        }
        Ok(None)
    }

    /// Records a file.
    pub fn insert(&mut self, name: String, file: F) {
        self.files.insert(name, file);
    }

    /// Finds the file with a [plain name](plain_name). Old Docker versions store shared layers as links.
    pub fn find(&self, name: &str) -> Option<&F> {
        let follow = |name: &&str| self.links.get(*name).map(String::as_str);
        self.files.get(std::iter::successors(Some(name), follow).take(MAX_LINKS + 1).last()?)
    }
}

/// Chooses between the images of [`INDEX`] and those of [`DOCKER_MANIFEST`]. None if the archive has neither list.
///
/// Docker writes both. Its own list has at most one platform of an image, but some versions write an index that is empty or names
/// what the archive lacks.
pub fn listed_images<I, E>(
    of_index: Option<Result<Vec<I>, E>>,
    of_docker: Option<impl FnOnce() -> Result<Vec<I>, E>>,
) -> Option<Result<Vec<I>, E>> {
    match (of_index, of_docker) {
        (Some(Ok(images)), _) if !images.is_empty() => Some(Ok(images)),
        (_, Some(of_docker)) => Some(of_docker()),
        (of_index, None) => of_index,
    }
}

/// Normalises a path for comparison. None if it escapes the root or is too long.
pub fn plain_name(path: &Path) -> Option<String> {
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
