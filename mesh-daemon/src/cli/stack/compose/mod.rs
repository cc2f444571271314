//! Loader for version 3 Compose files: parses, validates, normalises and merges them into one tree in long syntax, with
//! the source position of every node.
//!
//! serde-saphyr parses the YAML. The only I/O here is reading files that the Compose files refer to.
//!
//! The tree is untyped because interpolation precedes type checks, and untagged serde enums lose source positions. The typed Compose
//! crates reject files that Docker accepts, and a JSON schema validator gives neither lines nor Docker's messages. The cost is a
//! hand-maintained `schema`: a field of a later Compose version is an error until it is listed there.

mod interpolation;
mod merge;
mod normalize;
mod ports;
mod schema;
mod spanned;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

pub(super) use interpolation::Environment;
pub(super) use spanned::{ComposeError, Map, Node, Value};

/// An unparsed Compose file.
pub(super) struct Source {
    /// File name for error messages.
    pub(super) name: String,
    pub(super) text: String,
}

/// The merged Compose files.
pub(super) struct Stack {
    pub(super) tree: Node,
    /// Warnings about ignored options and unset variables.
    pub(super) warnings: Vec<String>,
}

/// Unsupported service options, ignored with a warning.
const IGNORED: [&str; 18] = [
    "build",
    "cgroup_parent",
    "cgroupns_mode",
    "devices",
    "domainname",
    "external_links",
    "group_add",
    "ipc",
    "links",
    "mac_address",
    "network_mode",
    "pid",
    "privileged",
    "restart",
    "security_opt",
    "shm_size",
    "tmpfs",
    "userns_mode",
];

/// Deprecated options, each with its warning.
const DEPRECATED: [(&str, &str); 2] = [
    ("container_name", "Setting the container name is not supported."),
    (
        "expose",
        "Exposing ports is unnecessary - services on the same network can access each other's containers on any port.",
    ),
];

/// Options removed in version 3, each with its replacement.
const FORBIDDEN: [(&str, &str); 8] = [
    ("cpu_quota", "set resource limits using deploy.resources"),
    ("cpu_shares", "set resource limits using deploy.resources"),
    ("cpuset", "set resource limits using deploy.resources"),
    ("extends", "`extends` is not implemented"),
    ("mem_limit", "set resource limits using deploy.resources"),
    ("memswap_limit", "set resource limits using deploy.resources"),
    ("volume_driver", "define a volume using the top-level `volumes` option and specify the driver there"),
    ("volumes_from", "define a volume using the top-level `volumes` option and reference it from each service"),
];

/// Loads and merges files. Relative paths are resolved against `folder`.
pub(super) fn load(sources: &[Source], folder: &Path, environment: &Environment) -> Result<Stack, ComposeError> {
    let folder = absolute(folder)?;
    let context = normalize::LoadContext { folder: &folder, environment };
    let mut missing = BTreeSet::new();
    let mut warnings = Vec::new();
    let mut merged: Option<Node> = None;
    let mut ignored = BTreeSet::new();
    let mut deprecated = BTreeSet::new();
    for source in sources {
        let mut file = spanned::parse(&source.name, &source.text)?;
        if file.map().is_none() {
            return Err(ComposeError::at(&file.at, "top-level object must be a mapping"));
        }
        check_version(&file)?;
        check_forbidden(&file)?;
        interpolation::put(&mut file, "", environment, &mut missing)?;
        let mut errors = Vec::new();
        schema::check(&mut file, &schema::FILE, "", &mut errors);
        if let Some(first) = errors.into_iter().min_by_key(ComposeError::position) {
            return Err(first);
        }
        let used = |name: &str| services(&file).any(|(_, service)| service.get(name).is_some());
        ignored.extend(IGNORED.into_iter().filter(|name| used(name)));
        deprecated.extend(DEPRECATED.into_iter().filter(|(name, _)| used(name)));
        normalize::all(&mut file, &context)?;
        match &mut merged {
            Some(merged) => merge::merge_into(merged, file),
            None => merged = Some(file),
        }
    }
    let tree = merged.ok_or_else(|| ComposeError::anywhere("specify a Compose file (with --compose-file)"))?;
    for name in missing {
        warnings.push(format!("The \"{name}\" variable is not set. Defaulting to a blank string."));
    }
    if !ignored.is_empty() {
        let names: Vec<_> = ignored.into_iter().collect();
        warnings.push(format!("Ignoring unsupported options: {}\n", names.join(", ")));
    }
    if !deprecated.is_empty() {
        let lines: Vec<_> = deprecated.into_iter().map(|(name, why)| format!("{name}: {why}")).collect();
        warnings.push(format!("Ignoring deprecated options:\n\n{}\n", lines.join("\n")));
    }
    Ok(Stack { tree, warnings })
}

fn absolute(folder: &Path) -> Result<PathBuf, ComposeError> {
    std::path::absolute(folder).map_err(|error| ComposeError::anywhere(format!("{}: {error}", folder.display())))
}

/// The services of a file, by name.
fn services(file: &Node) -> impl Iterator<Item = (&String, &Node)> {
    file.get("services").and_then(Node::map).into_iter().flatten()
}

fn check_version(file: &Node) -> Result<(), ComposeError> {
    let Some(version) = file.get("version") else { return Ok(()) };
    let text = version.plain().unwrap_or_default();
    let minor = match text.split_once('.') {
        Some(("3", minor)) => minor.parse::<u32>().ok(),
        _ => (text == "3").then_some(0),
    };
    if minor.is_some_and(|minor| minor <= 14) {
        return Ok(());
    }
    Err(ComposeError::at(&version.at, format!("unsupported Compose file version: {text}")))
}

fn check_forbidden(file: &Node) -> Result<(), ComposeError> {
    for (service, node) in services(file) {
        for (name, instead) in FORBIDDEN {
            if let Some(found) = node.get(name) {
                return Err(ComposeError::at(
                    &found.at,
                    format!("services.{service}.{name} is not supported: {instead}"),
                ));
            }
        }
    }
    Ok(())
}
