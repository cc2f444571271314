//! Which names stand for which images.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use jiff::Timestamp;
use oci_client::Reference;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::ImageError;
use super::digest::Digest;
use super::manifest::malformed;
use crate::atomic_file::{self, ReadError};

/// How many names a node keeps.
const MAX_REFERENCES: usize = 10_000;

/// The image behind a name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Named {
    /// Of this platform.
    pub(super) manifest: Digest,
    /// Of all platforms, if the registry has several: what a service names by digest.
    pub(super) index: Option<Digest>,
    /// When a container was last made of it, or it came.
    pub(super) used: Timestamp,
}

/// The file of names; every change is on disk before it is told.
#[derive(Debug)]
pub(super) struct References {
    file: PathBuf,
    named: BTreeMap<String, Named>,
    /// Whether the file does not say it yet.
    lags: bool,
    /// What another version of the daemon wrote, and this one does not know: it stays as it is.
    unknown: BTreeMap<String, Value>,
}

impl References {
    /// Reads the file. One that cannot be read is set aside, and one that is lost is missed only where `images` finds any:
    /// services name images by digest too, and go on by that.
    pub(super) fn open(file: PathBuf, images: impl FnOnce() -> Vec<Named>) -> Result<Self, ImageError> {
        let mut found = BTreeMap::new();
        let all: Option<BTreeMap<String, Value>> = match atomic_file::read_json(&file) {
            Ok(all) => all,
            Err(ReadError::Io { source, .. }) => return Err(ImageError::file("read", &file)(source)),
            Err(error) => {
                let aside = file.with_extension("unread");
                fs::rename(&file, &aside).map_err(ImageError::file("set aside", &file))?;
                let aside = aside.display();
                tracing::error!(%error, %aside, "the list of images cannot be read");
                None
            }
        };
        if all.is_none() {
            found.extend(images().into_iter().map(|image| (nameless(&image.manifest), image)));
        }
        if !found.is_empty() {
            tracing::error!("the names of images are lost: pull, load or tag again what is missing");
        }
        let mut references = Self { file, lags: !found.is_empty(), named: found, unknown: BTreeMap::new() };
        for (name, value) in all.unwrap_or_default() {
            match Named::deserialize(&value) {
                Ok(named) => drop(references.named.insert(name, named)),
                Err(_) => drop(references.unknown.insert(name, value)),
            }
        }
        references.catch_up();
        Ok(references)
    }

    /// What entries lead to that this version does not know.
    pub(super) fn unknown(&self) -> Vec<Digest> {
        let texts: Vec<_> = self.unknown.values().map(Value::to_string).collect();
        texts.iter().flat_map(|text| text.split('"')).filter_map(|word| word.parse().ok()).collect()
    }

    /// The image that a reference means. One with a digest means that image under whatever name it came.
    pub(super) fn find(&self, reference: &Reference) -> Option<(&str, &Named)> {
        let entry = match reference.digest() {
            None => self.named.get_key_value(&reference.whole()),
            Some(digest) => self.named.iter().find(|(_, named)| {
                let is = |of: &Digest| of.to_string() == digest;
                is(&named.manifest) || named.index.as_ref().is_some_and(is)
            }),
        };
        entry.map(|(name, named)| (name.as_str(), named))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, &Named)> {
        self.named.iter().map(|(name, named)| (name.as_str(), named))
    }

    pub(super) fn put(&mut self, name: String, named: Named) -> Result<(), ImageError> {
        let found = self.named.len() as u64 + 1;
        if self.named.len() >= MAX_REFERENCES && !self.named.contains_key(&name) {
            return Err(ImageError::Limit { what: "the number of images", found, limit: MAX_REFERENCES as u64 });
        }
        self.unknown.remove(&name);
        let before = self.named.insert(name.clone(), named);
        self.save().inspect_err(|_| {
            match before {
                Some(before) => self.named.insert(name, before),
                None => self.named.remove(&name),
            };
        })
    }

    /// Removes a name. On a full disk the file still has it: who removes its content calls [`References::catch_up`] then.
    pub(super) fn remove(&mut self, name: &str) -> Result<(), ImageError> {
        let Some(before) = self.named.remove(name) else { return Ok(()) };
        match self.save() {
            Err(ImageError::Full { .. }) => self.lags = true,
            Err(error) => {
                self.named.insert(name.to_owned(), before);
                return Err(error);
            }
            Ok(()) => {}
        }
        Ok(())
    }

    /// Writes what could not be written for want of room.
    pub(super) fn catch_up(&mut self) {
        if !self.lags {
            return;
        }
        match self.save() {
            Ok(()) => self.lags = false,
            // The next change writes it; a name without content is an image that can be removed.
            Err(error) => tracing::warn!(%error, "the list of images on the disk is not up to date"),
        }
    }

    fn save(&self) -> Result<(), ImageError> {
        /// A name's image, of whichever version.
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

/// What an image is called that is known by its digest alone.
fn nameless(manifest: &Digest) -> String {
    format!("docker.io/library/recovered@{manifest}")
}

/// Reads a reference; one without a registry is Docker's, as everywhere.
pub(super) fn parse(text: &str) -> Result<Reference, ImageError> {
    text.parse().map_err(|source| ImageError::Reference { reference: text.chars().take(300).collect(), source })
}
