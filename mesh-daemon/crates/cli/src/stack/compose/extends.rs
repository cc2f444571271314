//! Resolves `extends`: a service is merged over another, of the same file or of one with its own directory.

use std::path::{Path, PathBuf};
use std::rc::Rc;

use super::context::LoadContext;
use super::error::ComposeError;
use super::merge;
use super::project::{Loader, MAX_DEPTH, parse};
use super::spanned::{Map, Node, Value};

/// The key paths that a file tags `!reset` or `!override`.
type Resets = [Vec<String>];

/// A service by its file, which is None for the one being loaded, and its key.
type Name = (Option<PathBuf>, String);

struct Resolver<'a> {
    loader: &'a mut Loader,
    context: &'a LoadContext<'a>,
    /// The file being loaded, and what it includes.
    trees: [&'a Node; 2],
    resets: &'a Resets,
    /// The services that are being resolved.
    chain: Vec<Name>,
}

/// Resolves all services of a normalised file.
pub(super) fn resolve(
    loader: &mut Loader,
    (file, resets): (&mut Node, &Resets),
    included: &Node,
    context: &LoadContext<'_>,
) {
    let mut resolver = Resolver { loader, context, trees: [file, included], resets, chain: Vec::new() };
    let extending = super::services(file).filter_map(|(key, service)| Some((key, service.get("extends")?)));
    let resolved =
        Vec::from_iter(extending.map(|(key, from)| (key.clone(), resolver.service(from, (None, key.clone())))));
    for (key, service) in resolved {
        match service {
            Ok(service) => file.set(&["services", &key], service),
            Err(error) => {
                context.diagnostics.push(error);
                // Or its lack of an image would be reported too.
                file.get_mut("services").and_then(|services| services.take(&key));
            }
        }
    }
}

impl Resolver<'_> {
    /// The service with all that it inherits. `from` is the key that names it.
    fn service(&mut self, from: &Node, name: Name) -> Result<Node, ComposeError> {
        if self.chain.contains(&name) || self.chain.len() == MAX_DEPTH {
            let chain = Vec::from_iter(self.chain.iter().chain([&name]).map(|(_, key)| key.as_str())).join(" -> ");
            return Err(ComposeError::at(
                &from.at,
                format!("extends is circular, or deeper than {MAX_DEPTH} services: {chain}"),
            ));
        }
        let (mut service, resets) = self.find(from, &name)?;
        let Some(extends) = service.take("extends").filter(|it| it.value != Value::Null) else { return Ok(service) };
        let key = extends.get("service").unwrap_or(&extends).text();
        let key =
            key.ok_or_else(|| ComposeError::at(&extends.at, format!("service {}: extends needs a service", name.1)))?;
        let context = LoadContext { folder: folder_of(&name, self.context.folder), ..*self.context };
        let other = extends.get("file").and_then(Node::text).map(|path| context.path(path).into());
        let inherited = (other.or_else(|| name.0.clone()), key.to_owned());
        self.chain.push(name);
        let base = self.service(&extends, inherited);
        self.chain.pop();
        let mut base = base?;
        resets.iter().for_each(|path| merge::reset(&mut base, path));
        merge::extend(&mut base, service);
        Ok(base)
    }

    /// The normalised service as its file has it, and the paths below it that discard what it inherits. The rest of another file is
    /// not checked.
    fn find(&mut self, from: &Node, name @ (file, key): &Name) -> Result<(Node, Vec<Vec<String>>), ComposeError> {
        let budget = self.context.budget;
        let copy = |service: &Node| budget.spend(&from.at, || service.bytes()).map(|()| service.clone());
        let own = |all: &Resets| {
            all.iter()
                .filter_map(|path| path.strip_prefix(&["services".to_owned(), key.clone()]).map(<[_]>::to_vec))
                .collect()
        };
        let undefined = || {
            let place = file.as_ref().map(|path| format!(" in {}", path.display())).unwrap_or_default();
            ComposeError::at(&from.at, format!("cannot extend service \"{key}\": it is not defined{place}"))
        };
        let Some(path) = file else {
            let service =
                self.trees.into_iter().find_map(|tree| tree.below(&["services", key])).ok_or_else(undefined)?;
            return Ok((copy(service)?, own(self.resets)));
        };
        if !self.loader.extended.contains_key(path) {
            let document =
                parse(&[self.loader.read(from, &path.display().to_string())?], budget)?.pop().ok_or_else(undefined)?;
            self.loader.extended.insert(path.clone(), Rc::new(document));
        }
        let document = self.loader.extended.get(path).map(Rc::clone).ok_or_else(undefined)?;
        let service = copy(document.root.below(&["services", key]).ok_or_else(undefined)?)?;
        let mut alone = from.with_value(Value::Map(Map::new()));
        alone.set(&["services", key], service);
        let context = LoadContext { folder: folder_of(name, self.context.folder), ..*self.context };
        self.loader.prepare(&mut alone, &context);
        let service = alone.get_mut("services").and_then(|services| services.take(key));
        Ok((service.ok_or_else(undefined)?, own(&document.resets)))
    }
}

/// The directory against which the paths of a service are resolved.
fn folder_of<'a>((file, _): &'a Name, project: &'a Path) -> &'a Path {
    file.as_deref().and_then(Path::parent).unwrap_or(project)
}
