//! Reads `env_file` and `label_file`. That follows `extends`, because a service's own values win over all its files.

use std::path::Path;

use super::super::super::{env_file, input};
use super::ambiguity::USE_COMPOSE;
use super::context::LoadContext;
use super::error::ComposeError;
use super::spanned::{Map, Node, Value};
use super::{Environment, dotenv};

/// Reads the files of all services.
pub(super) fn read(file: &mut Node, context: &LoadContext<'_>) {
    for (_, service) in file.get_mut("services").and_then(Node::map_mut).into_iter().flatten() {
        if let Some(service) = service.map_mut() {
            label_files(service, context);
            environment(service, context);
        }
    }
}

/// Merges `env_file` and then `environment`. A variable without a value inherits the user's.
fn environment(service: &mut Map, context: &LoadContext<'_>) {
    let mut all = Map::new();
    for file in service.remove("env_file").iter().flat_map(Node::items) {
        all.extend(context.diagnostics.recover(variables(file, context)));
    }
    if let Some(Node { value: Value::Map(own), .. }) = service.remove("environment") {
        all.extend(own);
    }
    for (name, node) in &mut all {
        let found = context.environment.get(name).filter(|found| !found.is_empty() || node.value == Value::Null);
        match (node.plain(), found) {
            (None, Some(found)) if context.pays(&node.at, found.len()) => {
                node.value = Value::Text(found.clone());
            }
            (None, _) => context.doubts.note_unread(&node.at, context.unread.contains_key(name).then(|| name.clone())),
            (Some(value), Some(_)) if value.is_empty() => {
                let found = format!(
                    "variable {name} is empty here, and `docker stack` would pass your own {name} in its place"
                );
                context.doubts.note_variable(
                    &node.at,
                    name,
                    format!("{found}: write ${{{name}}} to pass it, or unset yours"),
                );
            }
            (Some(value), _) => node.value = Value::Text(value),
        }
    }
    if let Some(at) = all.values().next().map(|first| first.at.clone()) {
        service.insert("environment".to_owned(), Node { at, value: Value::Map(all), literal: None });
    }
}

/// Adds the labels of `label_file`, which only Compose has. Later files take precedence, and `labels` over all.
fn label_files(service: &mut Map, context: &LoadContext<'_>) {
    let Some(files) = service.remove("label_file") else { return };
    let mut labels = Map::new();
    for file in files.items() {
        let read = context.diagnostics.recover(as_compose(file, context));
        labels.extend(read.into_iter().map(|(name, value)| (name, file.with_text(value))));
    }
    labels.extend(service.get("labels").and_then(Node::map).cloned().unwrap_or_default());
    service.insert("labels".to_owned(), files.with_value(Value::Map(labels)));
}

/// Reads one entry of `env_file` as `docker stack` does, and notes each value that Compose reads in another way.
fn variables(entry: &Node, context: &LoadContext<'_>) -> Result<Map, ComposeError> {
    let is_optional = entry.get("required").is_some_and(|required| required.value == Value::Bool(false));
    let (is_raw, file) = (entry.get("format").is_some(), entry.get("path").unwrap_or(entry));
    let path = file.text().ok_or_else(|| ComposeError::at(&file.at, "env_file needs a path"))?;
    if is_optional && !Path::new(path).exists() {
        return Ok(Map::new());
    }
    let of_compose = as_compose(file, context)?;
    let is_set = |name: &str| context.environment.contains_key(name) || context.unread.contains_key(name);
    let read = env_file::read(path, is_set, drop).map_err(|why| ComposeError::at(&file.at, why))?;
    let node = |value: Option<String>| file.with_value(value.map_or(Value::Null, Value::Text));
    let read = Map::from_iter(read.into_iter().map(|(name, value)| (name, node(value))));
    for (name, value) in of_compose.iter().filter(|_| !is_raw) {
        let Some(own) = read.get(name) else {
            let text = format!(
                "{path}: only Compose finds variable {name}: write NAME=VALUE, and end each line with LF or CRLF"
            );
            return Err(ComposeError::at(&file.at, text));
        };
        if own.text().is_some_and(|own| own != value) {
            let found =
                format!("{path}: Compose would remove quotes, spaces or a comment from {name}, or expand a `$` in it");
            let ways =
                format!("write the bare value or {USE_COMPOSE}; to keep it as it stands, give the file `format: raw`");
            context.doubts.note_variable(&file.at, name, format!("{found}, and `docker stack` would not: {ways}"));
        }
    }
    Ok(read)
}

fn as_compose(file: &Node, context: &LoadContext<'_>) -> Result<Environment, ComposeError> {
    context.budget.check(&file.at)?;
    let (path, mut found) = (file.text().unwrap_or_default(), Environment::new());
    let text = input::read_file(path).and_then(|bytes| input::decode(&bytes));
    let text = text.map_err(|why| ComposeError::at(&file.at, format!("{path}: {why}")))?;
    dotenv::add(&text, context.environment, &mut found);
    context.budget.spend(&file.at, || text.len() + dotenv::bytes(&found))?;
    Ok(found)
}
