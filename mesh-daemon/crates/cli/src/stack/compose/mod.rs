//! Loader for Compose files: parses, validates, normalises and merges them into one tree in long syntax, with
//! the source position of every node.
//!
//! serde-saphyr parses the YAML. The only I/O here is reading files that the Compose files refer to.
//!
//! The tree is untyped because interpolation precedes type checks, and untagged serde enums lose source positions. The typed Compose
//! crates reject files that Docker accepts, and a JSON schema validator gives neither lines nor Docker's messages. The cost is a
//! hand-maintained `schema`: a field of a later Compose version is an error until it is listed there.

mod ambiguity;
mod budget;
mod context;
mod depends_on;
mod diagnostics;
mod dotenv;
mod error;
mod extends;
#[cfg(test)]
mod fuzz;
mod interpolation;
pub(super) mod keys;
mod lint;
mod merge;
mod normalize;
mod ports;
mod profiles;
mod project;
mod schema;
mod shorthands;
mod spanned;
mod validator;
mod variables;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use self::budget::Budget;
pub(super) use self::diagnostics::Diagnostics;
pub(super) use self::error::ComposeError;
pub(super) use self::error::Span;
pub(super) use self::spanned::{Map, Node, Value};
use crate::types::Dependencies;
pub(super) use context::Environment;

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
    /// Keys of the volumes that have their name from an included file, and are declared again without it.
    pub(super) merged_volumes: BTreeSet<String>,
    pub(super) environment: Environment,
    pub(super) budget: Budget,
    /// The project directory.
    pub(super) folder: PathBuf,
    pub(super) builds: Builds,
    /// The tree is incomplete while this holds errors.
    pub(super) diagnostics: Diagnostics,
}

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
    let (diagnostics, doubts, budget) = (Diagnostics::default(), ambiguity::Doubts::default(), Budget::default());
    let dotenv = folder.join(".env").display().to_string();
    let context = context::LoadContext {
        folder: &folder,
        environment: &environment,
        unread: &dotenv::unread(&dotenv, &environment),
        diagnostics: &diagnostics,
        doubts: &doubts,
        budget: &budget,
        ports: &0.into(),
    };
    let mut loader = project::Loader::new(builds);
    let mut tree = loader.project(sources, &context, merge::Dialect::Stack)?;
    for name in loader.missing {
        diagnostics.warn(format!("The \"{name}\" variable is not set. Defaulting to a blank string."));
    }
    shorthands::expand(&mut tree, &context);
    // Jobs come first: the mode of a deployed service cannot change with the active profiles.
    let jobs = depends_on::make_jobs(&mut tree);
    if let Some(unread) = context.unread.get(profiles::VARIABLE).filter(|_| profiles.is_empty()) {
        profiles::refuse_unread(&tree, unread, &dotenv, &diagnostics);
    }
    let inactive = profiles::select(&mut tree, profiles, &diagnostics);
    let dependencies = depends_on::graph(&tree, &jobs, &inactive, &diagnostics);
    lint::ineffective_keys(&tree, &diagnostics);
    doubts.report(&tree, builds, &dotenv, &diagnostics);
    depends_on::shorten(&mut tree);
    let merged_volumes = loader.merged_volumes;
    Ok(Stack { tree, dependencies, inactive, merged_volumes, environment, budget, folder, builds, diagnostics })
}

fn absolute(folder: &Path) -> Result<PathBuf, ComposeError> {
    std::path::absolute(folder).map_err(|error| ComposeError::anywhere(format!("{}: {error}", folder.display())))
}

/// The services of a file, by name.
fn services(file: &Node) -> impl Iterator<Item = (&String, &Node)> {
    file.get("services").and_then(Node::map).into_iter().flatten()
}
