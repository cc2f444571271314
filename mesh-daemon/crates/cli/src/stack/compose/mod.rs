//! Loader for Compose files: parses, validates, normalises and merges them into one tree in long syntax, with
//! the source position of every node.
//!
//! serde-saphyr parses the YAML. The only I/O here is reading files that the Compose files refer to.
//!
//! The tree is untyped because interpolation precedes type checks, and untagged serde enums lose source positions. The typed Compose
//! crates reject files that Docker accepts, and a JSON schema validator gives neither lines nor Docker's messages. The cost is a
//! hand-maintained `schema`: a field of a later Compose version is an error until it is listed there.

mod context;
mod depends_on;
mod diagnostics;
mod error;
#[cfg(test)]
mod fuzz;
mod interpolation;
mod lint;
mod merge;
mod normalize;
mod ports;
mod profiles;
mod schema;
mod spanned;
mod validator;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

pub(super) use self::diagnostics::Diagnostics;
pub(super) use self::error::ComposeError;
pub(super) use self::error::Span;
pub(super) use self::spanned::{Map, Node, Value};
use crate::types::Dependencies;
pub(super) use interpolation::Environment;

/// An unparsed Compose file.
pub(super) struct Source {
    /// File name for error messages.
    pub(super) name: String,
    pub(super) text: String,
}

/// What becomes of `build` sections.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Builds {
    Ignore,
    Run,
}

/// The merged Compose files.
pub(super) struct Stack {
    pub(super) tree: Node,
    pub(super) dependencies: Dependencies,
    /// Keys of the services that inactive profiles leave out.
    pub(super) inactive: BTreeSet<String>,
    pub(super) environment: Environment,
    /// The project directory.
    pub(super) folder: PathBuf,
    pub(super) builds: Builds,
    /// The tree is incomplete while this holds errors.
    pub(super) diagnostics: Diagnostics,
}

impl Stack {
    /// Whether some service waits for another, which no file of `docker stack` can ask for.
    pub(super) fn is_ordered(&self) -> bool {
        self.dependencies.values().flatten().any(|dependency| dependency.is_awaited)
    }
}

/// Deprecated options, each with its warning.
const DEPRECATED: [(&str, &str); 2] = [
    ("container_name", "Setting the container name is not supported."),
    (
        "expose",
        "Exposing ports is unnecessary - services on the same network can access each other's containers on any port.",
    ),
];

/// Loads and merges files. Relative paths are resolved against `folder`. Fails only if a file is no YAML mapping; other
/// errors are in the stack's diagnostics.
pub(super) fn load(
    sources: &[Source],
    folder: &Path,
    environment: Environment,
    profiles: &[String],
    builds: Builds,
) -> Result<Stack, ComposeError> {
    let folder = absolute(folder)?;
    let diagnostics = Diagnostics::default();
    let context =
        context::LoadContext { folder: &folder, environment: &environment, diagnostics: &diagnostics, ports: 0.into() };
    let enabled = if builds == Builds::Run { schema::BUILD_KEYS } else { &[] };
    let mut validator = validator::Validator { diagnostics: &diagnostics, ignored: BTreeSet::new(), enabled };
    let mut missing = BTreeSet::new();
    let mut merged: Option<Node> = None;
    for spanned::Document { root: mut file, resets } in parse(sources)? {
        if file.map().is_none() {
            return Err(ComposeError::at(&file.at, "top-level object must be a mapping"));
        }
        interpolation::put(&mut file, "", &environment, &mut missing, &diagnostics);
        validator.check(&mut file, &schema::FILE, "");
        diagnostics.recover(remove_version(&mut file));
        normalize::all(&mut file, &context);
        if builds == Builds::Run {
            normalize::builds(&mut file, &context);
        }
        match &mut merged {
            Some(merged) => {
                resets.iter().for_each(|path| merge::reset(merged, path));
                merge::merge_into(merged, file);
            }
            None => merged = Some(file),
        }
    }
    let mut tree = merged.ok_or_else(|| ComposeError::anywhere("specify a Compose file (with --compose-file)"))?;
    lint::unread_dotenv(sources, &context);
    for name in missing {
        diagnostics.warn(format!("The \"{name}\" variable is not set. Defaulting to a blank string."));
    }
    warn_of_ignored(&tree, validator.ignored, &diagnostics);
    // Jobs come first: the mode of a deployed service cannot change with the active profiles.
    let jobs = depends_on::make_jobs(&mut tree);
    let inactive = profiles::select(&mut tree, profiles, &diagnostics);
    let dependencies = depends_on::graph(&tree, &jobs, &inactive, &diagnostics);
    lint::ineffective_keys(&tree, &diagnostics);
    depends_on::shorten(&mut tree);
    Ok(Stack { tree, dependencies, inactive, environment, folder, builds, diagnostics })
}

/// Parses the files. Values that a later file discards are dropped unchecked; those in short syntax go in the merge.
fn parse(sources: &[Source]) -> Result<Vec<spanned::Document>, ComposeError> {
    let mut documents: Vec<spanned::Document> = Vec::new();
    for source in sources {
        let document = spanned::parse(&source.name, &source.text)?;
        for earlier in &mut documents {
            document.resets.iter().for_each(|path| merge::reset(&mut earlier.root, path));
        }
        documents.push(document);
    }
    Ok(documents)
}

fn warn_of_ignored(tree: &Node, ignored: BTreeSet<&str>, diagnostics: &Diagnostics) {
    let used = |name: &str| services(tree).any(|(_, service)| service.get(name).is_some());
    if !ignored.is_empty() {
        diagnostics.warn(format!("Ignoring unsupported options: {}\n", Vec::from_iter(ignored).join(", ")));
    }
    let deprecated = DEPRECATED.into_iter().filter(|(name, _)| used(name));
    let lines: Vec<_> = deprecated.map(|(name, why)| format!("{name}: {why}")).collect();
    if !lines.is_empty() {
        diagnostics.warn(format!("Ignoring deprecated options:\n\n{}\n", lines.join("\n")));
    }
}

fn absolute(folder: &Path) -> Result<PathBuf, ComposeError> {
    std::path::absolute(folder).map_err(|error| ComposeError::anywhere(format!("{}: {error}", folder.display())))
}

/// The services of a file, by name.
fn services(file: &Node) -> impl Iterator<Item = (&String, &Node)> {
    file.get("services").and_then(Node::map).into_iter().flatten()
}

/// Checks and removes `version`: the normalised tree has keys that an old version does not allow.
fn remove_version(file: &mut Node) -> Result<(), ComposeError> {
    let Some(version) = file.map_mut().and_then(|file| file.remove("version")) else { return Ok(()) };
    let text = version.text().unwrap_or_default();
    match text.split('.').next() {
        Some("2" | "3") => Ok(()),
        _ => Err(ComposeError::at(&version.at, format!("unsupported Compose file version: {text}"))),
    }
}
