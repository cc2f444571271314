//! Parses image indexes, manifests and configurations.

use std::collections::BTreeMap;

use oci_spec::image::{Descriptor, ImageIndex, ImageManifest, MediaType};
use serde::{Deserialize, Deserializer, Serialize};
use sha2::{Digest as _, Sha256};

use super::ImageError;
use super::content::Content;
use super::digest::Digest;

/// Maximum number of layers, the same as Docker's.
pub const MAX_LAYERS: usize = 125;

pub(super) const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
pub(super) const OCI_INDEX: &str = "application/vnd.oci.image.index.v1+json";
/// Prefixes of the media types of layers, including foreign and non-distributable ones.
const LAYER_TYPES: [&str; 2] = ["application/vnd.oci.image.layer.", "application/vnd.docker.image.rootfs."];

/// This host's architecture, as the image specification and Go (`GOARCH`) name it.
pub const ARCHITECTURE: &str = match () {
    () if cfg!(target_arch = "x86_64") => "amd64",
    () if cfg!(target_arch = "aarch64") => "arm64",
    () => std::env::consts::ARCH,
};
/// The architectures whose programs run here, the best first.
const RUNNABLE: &[&str] = if cfg!(target_arch = "x86_64") { &[ARCHITECTURE, "386"] } else { &[ARCHITECTURE] };
/// Maximum number of indexes that are read for one image.
const MAX_INDEXES: u64 = 16;

/// A complete local image.
#[derive(Clone, Debug)]
pub struct Image {
    /// The manifest digest, which identifies the image.
    pub manifest: Digest,
    /// Docker's image id: the digest of the configuration.
    pub id: Digest,
    /// Defaults for its containers.
    pub config: ImageConfig,
    /// The creation time in the image configuration.
    pub created: Option<String>,
    /// The layers, lowest first.
    pub layers: Vec<Layer>,
}

/// One layer of an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layer {
    /// The digest of the blob.
    pub blob: Digest,
    /// The diff id: the digest of the uncompressed tar.
    pub diff: Digest,
    /// The chain id, which also covers all lower layers (image-spec, config.md).
    pub chain: Digest,
}

/// An image's defaults for its containers. Docker writes `null` for unset fields.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ImageConfig {
    /// `user[:group]`.
    pub user: Option<String>,
    /// `NAME=value`.
    pub env: Option<Vec<String>>,
    /// The program and its first arguments.
    #[serde(deserialize_with = "string_or_list")]
    pub entrypoint: Option<Vec<String>>,
    /// Arguments, or the program if there is no entrypoint.
    #[serde(deserialize_with = "string_or_list")]
    pub cmd: Option<Vec<String>>,
    /// The working directory.
    pub working_dir: Option<String>,
    /// Labels.
    pub labels: Option<BTreeMap<String, String>>,
    /// The stop signal.
    pub stop_signal: Option<String>,
    /// Mount points of anonymous volumes.
    #[serde(deserialize_with = "absolute_volumes")]
    pub volumes: Option<BTreeMap<String, serde_json::Value>>,
    /// Exposed ports.
    pub exposed_ports: Option<BTreeMap<String, serde_json::Value>>,
    /// Docker's addition to the specification.
    pub healthcheck: Option<ImageHealthcheck>,
}

/// A health check of an image; durations in nanoseconds, 0 is the default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ImageHealthcheck {
    /// The command, in the same format as in a service spec.
    pub test: Option<Vec<String>>,
    /// Time between probes.
    pub interval: u64,
    /// Time limit of a probe.
    pub timeout: u64,
    /// Initial period in which failures do not count.
    pub start_period: u64,
    /// Time between probes during the start period.
    pub start_interval: u64,
    /// Failures until unhealthy.
    pub retries: u32,
}

#[derive(Deserialize)]
pub(super) struct ConfigFile {
    architecture: Option<String>,
    created: Option<String>,
    config: Option<ImageConfig>,
    pub(super) rootfs: RootFs,
}

#[derive(Deserialize)]
pub(super) struct RootFs {
    pub(super) diff_ids: Vec<Digest>,
}

/// A manifest or an index, distinguished by content.
pub(super) enum Document {
    /// The manifest of one platform.
    Manifest(Box<ImageManifest>),
    /// A multi-platform index.
    Index(Box<ImageIndex>),
}

impl Document {
    /// Parses a manifest or an index. `what` names it in errors.
    pub(super) fn parse(what: &str, bytes: &[u8]) -> Result<Self, ImageError> {
        #[derive(Deserialize)]
        struct Probe {
            manifests: Option<serde::de::IgnoredAny>,
        }
        let malformed = |source: serde_json::Error| malformed(what, source);
        let probe: Probe = serde_json::from_slice(bytes).map_err(malformed)?;
        Ok(match probe.manifests {
            Some(_) => Self::Index(serde_json::from_slice(bytes).map_err(malformed)?),
            None => Self::Manifest(serde_json::from_slice(bytes).map_err(malformed)?),
        })
    }

    /// The media type, which OCI documents may omit.
    pub(super) fn media_type(&self) -> String {
        let (declared, default) = match self {
            Self::Manifest(manifest) => (manifest.media_type(), OCI_MANIFEST),
            Self::Index(index) => (index.media_type(), OCI_INDEX),
        };
        declared.as_ref().map_or_else(|| default.to_owned(), ToString::to_string)
    }
}

/// The search for this platform's manifest in an index, which may list further ones.
#[derive(Default)]
pub(super) struct Search {
    /// The documents that are left to try, the best last.
    left: Vec<Digest>,
    indexes: u64,
    /// The platforms that were seen, for the error.
    seen: Vec<String>,
}

impl Search {
    /// Takes in an index, and returns the document to read next.
    pub(super) fn next(&mut self, reference: &str, index: &ImageIndex) -> Result<Digest, ImageError> {
        self.indexes += 1;
        if self.indexes > MAX_INDEXES {
            return Err(ImageError::Limit {
                what: "the number of nested indexes",
                found: self.indexes,
                limit: MAX_INDEXES,
            });
        }
        let entries = index.manifests();
        let rank = |entry: &Descriptor| match entry.platform() {
            // A higher variant needs a newer processor.
            Some(of) if of.os().to_string() == "linux" => {
                let architecture = RUNNABLE.iter().position(|runnable| *runnable == of.architecture().to_string())?;
                Some((architecture, of.variant().clone()))
            }
            // An index, or the only entry, may omit its platform.
            None if entries.len() == 1 || is_index(entry) => Some((RUNNABLE.len(), None)),
            Some(_) | None => None,
        };
        let mut fitting: Vec<_> = entries.iter().filter_map(|entry| Some((rank(entry)?, entry))).collect();
        fitting.sort_by(|(one, _), (other, _)| one.cmp(other));
        for (_, entry) in fitting.into_iter().rev() {
            self.left.push(digest(entry)?);
        }
        let platforms = entries.iter().filter_map(|entry| entry.platform().as_ref());
        self.seen.extend(platforms.map(|of| format!("{}/{}", of.os(), of.architecture())));
        let none = || ImageError::Platform {
            reference: reference.to_owned(),
            architecture: ARCHITECTURE,
            found: self.seen.join(", "),
        };
        self.left.pop().ok_or_else(none)
    }
}

fn is_index(entry: &Descriptor) -> bool {
    let media_type = entry.media_type().to_string();
    media_type == OCI_INDEX || media_type.ends_with("manifest.list.v2+json")
}

/// The platforms of an index. Skips entries such as signatures, whose platform is `unknown`.
pub(super) fn platforms(index: &ImageIndex) -> Vec<(String, String)> {
    let all = index.manifests().iter().filter_map(|entry| entry.platform().as_ref());
    let named = all.map(|of| (of.os().to_string(), of.architecture().to_string()));
    named.filter(|(os, _)| os != "unknown").collect()
}

/// The platform in an image configuration.
pub(super) fn platform(what: &str, config: &[u8]) -> Result<(String, String), ImageError> {
    #[derive(Deserialize)]
    #[serde(default)]
    struct Platform {
        os: String,
        architecture: String,
    }
    impl Default for Platform {
        fn default() -> Self {
            Self { os: "linux".to_owned(), architecture: String::new() }
        }
    }
    let read: Platform = serde_json::from_slice(config).map_err(|source| malformed(what, source))?;
    Ok((read.os, read.architecture))
}

/// The digest that a descriptor names.
pub(super) fn digest(descriptor: &Descriptor) -> Result<Digest, ImageError> {
    Ok(descriptor.digest().to_string().parse()?)
}

/// Reads an image whose documents are in the store.
pub(super) fn read(content: &Content, manifest: &Digest) -> Result<Image, ImageError> {
    let what = format!("manifest {manifest}");
    let Document::Manifest(parts) = Document::parse(&what, &content.document(manifest)?)? else {
        return Err(malformed(&what, "expected a manifest, found an index"));
    };
    let id = digest(parts.config())?;
    let config = content.document(&id)?;
    let what = format!("image configuration {id}");
    let config: ConfigFile = serde_json::from_slice(&config).map_err(|source| malformed(&what, source))?;
    if let Some(architecture) = config.architecture.filter(|of| !RUNNABLE.contains(&of.as_str()) && !of.is_empty()) {
        return Err(ImageError::Platform {
            reference: manifest.to_string(),
            architecture: ARCHITECTURE,
            found: format!("linux/{architecture}"),
        });
    }
    let blobs = parts.layers();
    let diffs = config.rootfs.diff_ids;
    if blobs.len() != diffs.len() {
        let why = format!("it has {} layers, and its configuration names {}", blobs.len(), diffs.len());
        return Err(malformed(&what, why));
    }
    check_layer_count(blobs.len())?;
    let chains = chains(&diffs);
    let layers = blobs.iter().zip(diffs).zip(chains).map(|((blob, diff), chain)| {
        check_layer_type(blob.media_type())?;
        Ok(Layer { blob: digest(blob)?, diff, chain })
    });
    let layers = layers.collect::<Result<_, ImageError>>()?;
    let (config, created) = (config.config.unwrap_or_default(), config.created);
    Ok(Image { manifest: manifest.clone(), id, config, created, layers })
}

pub(super) fn check_layer_count(count: usize) -> Result<(), ImageError> {
    if count > MAX_LAYERS {
        return Err(ImageError::Limit { what: "the number of layers", found: count as u64, limit: MAX_LAYERS as u64 });
    }
    Ok(())
}

fn chains(diffs: &[Digest]) -> Vec<Digest> {
    let next = |below: &mut Option<Digest>, diff: &Digest| {
        let chain = match below.take() {
            None => diff.clone(),
            Some(below) => Digest::from_hash(Sha256::new_with_prefix(format!("{below} {diff}"))),
        };
        *below = Some(chain.clone());
        Some(chain)
    };
    diffs.iter().scan(None, next).collect()
}

/// Refuses artifacts and encrypted layers. The compression that the type names is ignored.
fn check_layer_type(media: &MediaType) -> Result<(), ImageError> {
    let media = media.to_string();
    if LAYER_TYPES.iter().any(|prefix| media.starts_with(prefix)) && !media.ends_with("+encrypted") {
        return Ok(());
    }
    Err(ImageError::Unsupported { what: "this layer media type", found: media })
}

pub(super) fn malformed(what: &str, source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> ImageError {
    ImageError::Malformed { what: what.to_owned(), source: source.into() }
}

/// Docker reads a string as a list of one word.
fn string_or_list<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Vec<String>>, D::Error> {
    match serde_json::Value::deserialize(from)? {
        serde_json::Value::String(word) => Ok(Some(vec![word])),
        list => serde_json::from_value(list).map_err(serde::de::Error::custom),
    }
}

fn absolute_volumes<'de, D: Deserializer<'de>>(
    from: D,
) -> Result<Option<BTreeMap<String, serde_json::Value>>, D::Error> {
    let volumes = Option::<BTreeMap<String, serde_json::Value>>::deserialize(from)?;
    Ok(volumes.map(|all| all.into_iter().map(|(path, value)| (absolute(&path), value)).collect()))
}

/// Resolves a `VOLUME` against the root. A valid mount target keeps its spelling, from which the volume's name derives.
fn absolute(path: &str) -> String {
    if path.starts_with('/') && path.split('/').all(|part| part != "..") {
        return path.to_owned();
    }
    let mut parts: Vec<&str> = Vec::new();
    for part in path.split('/').filter(|part| !matches!(*part, "" | ".")) {
        if part == ".." {
            parts.pop();
        } else {
            parts.push(part);
        }
    }
    format!("/{}", parts.join("/"))
}

#[test]
fn relative_volumes_and_string_commands_are_accepted() {
    let text = r#"{"Cmd":"env","Entrypoint":null,"Volumes":{"./data":{},"[/x]":{},"/a/../../b":{},"/kept/":{}}}"#;
    let config: ImageConfig = serde_json::from_str(text).unwrap();
    assert_eq!((config.cmd, config.entrypoint), (Some(vec!["env".to_owned()]), None));
    assert_eq!(config.volumes.unwrap().into_keys().collect::<Vec<_>>(), ["/[/x]", "/b", "/data", "/kept/"]);
}
