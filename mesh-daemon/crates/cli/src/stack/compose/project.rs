//! Loads the files of one project, with those that they `include`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::super::super::input;
use super::budget::Budget;
use super::context::LoadContext;
use super::error::ComposeError;
use super::merge::Dialect;
use super::spanned::{self, Document, Node, Value};
use super::validator::Validator;
use super::{Builds, Source, dotenv, extends, interpolation, merge, normalize, schema, variables};

/// Files that `include` and `extends` may read. One file can be included on many ways.
const MAX_FILES: usize = 1000;
/// The longest chain of `include`, or of `extends`.
pub(super) const MAX_DEPTH: usize = 32;

/// What all files of a stack share.
pub(super) struct Loader {
    builds: Builds,
    /// The variables that are not set.
    pub(super) missing: BTreeSet<String>,
    /// The files whose `include` is being loaded.
    including: Vec<PathBuf>,
    /// The files that `extends` has named, as they were parsed.
    pub(super) extended: BTreeMap<PathBuf, std::rc::Rc<Document>>,
    files: usize,
    /// See [`Stack::merged_volumes`](super::Stack::merged_volumes).
    pub(super) merged_volumes: BTreeSet<String>,
}

impl Loader {
    pub(super) const fn new(builds: Builds) -> Self {
        Self {
            builds,
            missing: BTreeSet::new(),
            including: Vec::new(),
            extended: BTreeMap::new(),
            files: 0,
            merged_volumes: BTreeSet::new(),
        }
    }

    /// Loads files, and merges them by the rules of `dialect`.
    pub(super) fn project(
        &mut self,
        sources: &[Source],
        context: &LoadContext<'_>,
        dialect: Dialect,
    ) -> Result<Node, ComposeError> {
        let mut merged: Option<Node> = None;
        for Document { root: mut file, resets } in parse(sources, context.budget)? {
            self.prepare(&mut file, context);
            let mut included = file.with_value(Value::Map(BTreeMap::new()));
            for entry in file.take("include").iter().flat_map(Node::items) {
                let project = self.include(entry, context).map_err(|error| context.diagnostics.push(error));
                project.into_iter().for_each(|project| self.merge(&mut included, project, Dialect::Compose, context));
            }
            extends::resolve(self, (&mut file, &resets), &included, context);
            variables::read(&mut file, context);
            resets.iter().for_each(|path| merge::reset(&mut included, path));
            self.merge(&mut included, file, Dialect::Compose, context);
            match &mut merged {
                Some(merged) => {
                    resets.iter().for_each(|path| merge::reset(merged, path));
                    self.merge(merged, included, dialect, context);
                }
                None => merged = Some(included),
            }
        }
        merged.ok_or_else(|| ComposeError::anywhere("specify a Compose file (with --compose-file)"))
    }

    fn merge(&mut self, base: &mut Node, later: Node, dialect: Dialect, context: &LoadContext<'_>) {
        for (section, key, object, setting) in merge::omitted_settings(base, &later) {
            match dialect {
                Dialect::Compose if (section, setting) == ("volumes", "name") => {
                    _ = self.merged_volumes.insert(key.clone())
                }
                Dialect::Compose => {}
                Dialect::Stack => {
                    let found = format!(
                        "{section}.{key} lacks the `{setting}` of an earlier file, which only Compose would keep"
                    );
                    context
                        .diagnostics
                        .error(&object.at, format!("{found}: repeat it, or drop it with the tag !override"));
                }
            }
        }
        merge::merge_into(base, later, dialect);
    }

    /// Interpolates, validates and normalises one file.
    pub(super) fn prepare(&mut self, file: &mut Node, context: &LoadContext<'_>) {
        let diagnostics = context.diagnostics;
        interpolation::put(file, "", context, &mut self.missing);
        let enabled = if self.builds == Builds::Run { schema::BUILD_KEYS } else { &[] };
        Validator { diagnostics, enabled }.check(file, &schema::FILE, "");
        diagnostics.recover(remove_version(file));
        normalize::all(file, context);
        if self.builds == Builds::Run {
            normalize::builds(file, context);
        }
    }

    /// Reads a file that another names at `from`.
    pub(super) fn read(&mut self, from: &Node, path: &str) -> Result<Source, ComposeError> {
        self.files += 1;
        if self.files > MAX_FILES {
            return Err(ComposeError::at(&from.at, format!("include and extends read more than {MAX_FILES} files")));
        }
        let text = input::read_file(path).and_then(|bytes| input::decode(&bytes));
        Ok(Source {
            name: path.to_owned(),
            text: text.map_err(|why| ComposeError::at(&from.at, format!("{path}: {why}")))?,
        })
    }

    /// Loads one entry of `include`. It has its own directory and, as in Compose, its own `.env`.
    fn include(&mut self, entry: &Node, context: &LoadContext<'_>) -> Result<Node, ComposeError> {
        let paths = |node: &Node| {
            Vec::from_iter(node.items().iter().chain([node]).filter_map(Node::text).map(|it| context.path(it)))
        };
        let files = paths(entry.get("path").unwrap_or(entry));
        let first = Path::new(files.first().ok_or_else(|| ComposeError::at(&entry.at, "include needs a path"))?);
        let identity = first.canonicalize().unwrap_or_else(|_| first.to_owned());
        if self.including.contains(&identity) || self.including.len() == MAX_DEPTH {
            let chain = Vec::from_iter(self.including.iter().chain([&identity]).map(|it| it.display().to_string()))
                .join(" -> ");
            return Err(ComposeError::at(
                &entry.at,
                format!("include is circular, or deeper than {MAX_DEPTH} files: {chain}"),
            ));
        }
        let sources = files.iter().map(|path| self.read(entry, path)).collect::<Result<Vec<_>, _>>()?;
        let given = entry.get("project_directory").map(paths).and_then(|mut all| all.pop());
        let folder = given.map_or_else(|| first.parent().unwrap_or(first).to_owned(), PathBuf::from);
        let default = Some(folder.join(".env")).filter(|path| path.is_file()).map(|path| path.display().to_string());
        let mut environment = BTreeMap::new();
        for path in entry.get("env_file").map_or(Vec::from_iter(default), paths) {
            dotenv::add(&self.read(entry, &path)?.text, context.environment, &mut environment);
            context.budget.spend(&entry.at, || dotenv::bytes(&environment))?;
        }
        environment.extend(context.environment.clone());
        self.including.push(identity);
        let project = self.project(
            &sources,
            &LoadContext { folder: &folder, environment: &environment, ..*context },
            Dialect::Compose,
        );
        self.including.pop();
        let mut project = project?;
        project.take("name");
        Ok(project)
    }
}

/// Parses the files. Values that a later file discards are dropped unchecked; those in short syntax go in the merge.
pub(super) fn parse(sources: &[Source], budget: &Budget) -> Result<Vec<Document>, ComposeError> {
    let mut documents: Vec<Document> = Vec::new();
    for source in sources {
        let document = spanned::parse(&source.name, &source.text, budget)?;
        if document.root.map().is_none() {
            return Err(ComposeError::at(&document.root.at, "top-level object must be a mapping"));
        }
        for earlier in &mut documents {
            document.resets.iter().for_each(|path| merge::reset(&mut earlier.root, path));
        }
        documents.push(document);
    }
    Ok(documents)
}

/// Checks and removes `version`: the normalised tree has keys that an old version does not allow.
fn remove_version(file: &mut Node) -> Result<(), ComposeError> {
    let Some(version) = file.take("version") else { return Ok(()) };
    let text = version.text().unwrap_or_default();
    match text.split('.').next() {
        Some("2" | "3") => Ok(()),
        _ => Err(ComposeError::at(&version.at, format!("unsupported Compose file version: {text}"))),
    }
}
