//! The reference store, which maps image names to manifests.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use jiff::Timestamp;
use mesh_base::atomic_file::{self, ReadError};
use mesh_base::report::chain;
use oci_spec::distribution::Reference;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::ImageError;
use super::digest::Digest;
use super::manifest::malformed;

/// Maximum number of references on a node.
const MAX_REFERENCES: usize = 10_000;
/// The repository under which images without a name are stored. RFC 2606 reserves the domain.
const PLACEHOLDER: &str = "none.invalid/none";

/// The target of a reference.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Named {
    /// The manifest for this platform.
    pub(super) manifest: Digest,
    /// The multi-platform index, if any. Services pin this digest. Of an imported image, only the digest may be known.
    pub(super) index: Option<Digest>,
    /// When the image was added or last used for a container.
    pub(super) used: Timestamp,
    /// When the reference was set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) tagged: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    origin: Option<Origin>,
}

/// How an image got a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Origin {
    /// A pull gave the name.
    Registry,
    /// A load, a tag or a build gave the name.
    Local,
}

impl Named {
    pub(super) fn new(manifest: Digest, index: Option<Digest>, origin: Origin, now: Timestamp) -> Self {
        Self { manifest, index, used: now, tagged: Some(now), origin: Some(origin) }
    }

    /// The digest by which a registry knows the image.
    pub(super) fn digest(&self) -> &Digest {
        self.index.as_ref().unwrap_or(&self.manifest)
    }

    /// An entry without an origin counts as pulled if it has an index, which archives rarely contain.
    pub(super) fn origin(&self) -> Origin {
        self.origin.unwrap_or(if self.index.is_some() { Origin::Registry } else { Origin::Local })
    }

    /// Whether a registry can give the image back. Unlike [`Named::origin`] it does not guess, because the image may be the
    /// only copy.
    pub(super) fn is_pulled(&self) -> bool {
        self.origin == Some(Origin::Registry)
    }

    /// The name under which the image is stored while it has no other.
    pub(super) fn placeholder(&self) -> String {
        format!("{PLACEHOLDER}@{}", self.digest())
    }
}

/// The references file. A change is written to disk before the call returns.
#[derive(Debug)]
pub(super) struct References {
    file: PathBuf,
    named: BTreeMap<String, Named>,
    /// Whether there are unsaved changes.
    is_dirty: bool,
    /// Entries of another daemon version that this one cannot parse. They are preserved.
    unknown: BTreeMap<String, Value>,
}

impl References {
    /// Loads the file, and moves it aside if it is corrupt. Without a usable file, the images that `images` finds are
    /// recovered by digest, which is enough for services that pin one.
    pub(super) fn open(file: PathBuf, images: impl FnOnce() -> Vec<Named>) -> Result<Self, ImageError> {
        let mut found = BTreeMap::new();
        let all: Option<BTreeMap<String, Value>> = match atomic_file::read_json(&file) {
            Ok(all) => all,
            Err(ReadError::Io { source, .. }) => return Err(ImageError::file("read", &file)(source)),
            Err(error) => {
                let aside = file.with_extension("unread");
                fs::rename(&file, &aside).map_err(ImageError::file("set aside", &file))?;
                let aside = aside.display();
                tracing::error!(error = chain(&error), %aside, "image store: failed to read the references file");
                None
            }
        };
        if all.is_none() {
            found.extend(images().into_iter().map(|image| (nameless(&image.manifest), image)));
        }
        if !found.is_empty() {
            tracing::error!("image store: references are lost; pull, load or tag the missing images again");
        }
        let mut references = Self { file, is_dirty: !found.is_empty(), named: found, unknown: BTreeMap::new() };
        for (name, value) in all.unwrap_or_default() {
            match Named::deserialize(&value) {
                Ok(named) => drop(references.named.insert(name, named)),
                Err(_) => drop(references.unknown.insert(name, value)),
            }
        }
        references.flush();
        Ok(references)
    }

    /// The digests that the unparsed entries mention.
    pub(super) fn unknown(&self) -> Vec<Digest> {
        let texts: Vec<_> = self.unknown.values().map(Value::to_string).collect();
        texts.iter().flat_map(|text| text.split('"')).filter_map(|word| word.parse().ok()).collect()
    }

    /// Resolves a reference. Without an exact match, a digest matches regardless of the name.
    pub(super) fn find(&self, reference: &Reference) -> Option<(&str, &Named)> {
        let entry = self.named.get_key_value(&reference.whole()).or_else(|| {
            let digest: Digest = reference.digest()?.parse().ok()?;
            self.named.iter().find(|(_, named)| named.manifest == digest || *named.digest() == digest)
        });
        entry.map(|(name, named)| (name.as_str(), named))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, &Named)> {
        self.named.iter().map(|(name, named)| (name.as_str(), named))
    }

    /// Sets a reference. An image that thereby loses its last name stays as a dangling image.
    pub(super) fn put(&mut self, name: String, named: Named) -> Result<(), ImageError> {
        let found = self.named.len() as u64 + 1;
        if self.named.len() >= MAX_REFERENCES && !self.named.contains_key(&name) {
            return Err(ImageError::Limit { what: "the number of images", found, limit: MAX_REFERENCES as u64 });
        }
        self.unknown.remove(&name);
        if is_placeholder(&name) && !self.named.contains_key(&name) && self.has_image(&named) {
            return Ok(());
        }
        let placeholder = named.placeholder();
        let unnamed = self.named.remove(&placeholder);
        let before = self.named.insert(name.clone(), named);
        let mut undo = vec![(name.clone(), before.clone()), (placeholder, unnamed)];
        // At the limit, the image is left to garbage collection.
        if let Some(before) = before.filter(|before| !self.has_image(before) && self.named.len() < MAX_REFERENCES) {
            let dangling = match before.origin() {
                Origin::Registry => format!("{}@{}", repository(&name), before.digest()),
                Origin::Local => before.placeholder(),
            };
            undo.insert(0, (dangling.clone(), self.named.insert(dangling, before)));
        }
        self.save().inspect_err(|_| {
            for (name, before) in undo {
                match before {
                    Some(before) => self.named.insert(name, before),
                    None => self.named.remove(&name),
                };
            }
        })
    }

    fn has_image(&self, image: &Named) -> bool {
        self.named.values().any(|other| other.digest() == image.digest())
    }

    /// Removes a reference. On a full disk the change stays unsaved: the caller must call [`References::flush`] after
    /// freeing the content.
    pub(super) fn remove(&mut self, name: &str) -> Result<(), ImageError> {
        let Some(before) = self.named.remove(name) else { return Ok(()) };
        match self.save() {
            Err(ImageError::Full { .. }) => self.is_dirty = true,
            Err(error) => {
                self.named.insert(name.to_owned(), before);
                return Err(error);
            }
            Ok(()) => {}
        }
        Ok(())
    }

    /// Retries saving the unsaved changes.
    pub(super) fn flush(&mut self) {
        if !self.is_dirty {
            return;
        }
        match self.save() {
            Ok(()) => self.is_dirty = false,
            // The next change saves again. A leftover reference without content can still be removed.
            Err(error) => tracing::warn!(error = chain(&error), "image store: failed to save the references file"),
        }
    }

    fn save(&self) -> Result<(), ImageError> {
        /// An entry of this or another daemon version.
        #[derive(Serialize)]
        #[serde(untagged)]
        enum StoredReference<'a> {
            Known(&'a Named),
            Unknown(&'a Value),
        }
        let known = self.named.iter().map(|(name, named)| (name, StoredReference::Known(named)));
        let unknown = self.unknown.iter().map(|(name, value)| (name, StoredReference::Unknown(value)));
        let all: BTreeMap<_, _> = known.chain(unknown).collect();
        let bytes = serde_json::to_vec(&all).map_err(|source| malformed("the list of images", source))?;
        atomic_file::write(&self.file, &bytes, 0o600).map_err(ImageError::file("write", &self.file))
    }
}

/// The name of a recovered image.
fn nameless(manifest: &Digest) -> String {
    format!("docker.io/library/recovered@{manifest}")
}

/// Parses a reference. The default registry is Docker Hub.
pub(super) fn parse(text: &str) -> Result<Reference, ImageError> {
    text.parse().map_err(|source| ImageError::Reference { reference: text.chars().take(300).collect(), source })
}

/// Whether a reference stands for an image without a name. Users do not see it.
#[must_use]
pub fn is_placeholder(reference: &str) -> bool {
    repository(reference) == PLACEHOLDER
}

/// Strips the tag and the digest from a reference.
#[must_use]
pub fn repository(reference: &str) -> &str {
    let name = reference.split_once('@').map_or(reference, |(name, _)| name);
    // A colon before the last slash starts a port.
    name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(name, |(repository, _)| repository)
}

/// Shortens a fully qualified reference to its familiar form: `docker.io/library/web:1` to `web:1`.
#[must_use]
pub fn familiar(whole: &str) -> String {
    whole.strip_prefix("docker.io/library/").or_else(|| whole.strip_prefix("docker.io/")).unwrap_or(whole).to_owned()
}
