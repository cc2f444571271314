//! Normalisation: expands short syntax and resolves paths, so that later stages handle one form only.

use super::super::super::shlex;
use super::context::LoadContext;
use super::diagnostics::Diagnostics;
use super::error::ComposeError;
use super::ports;
use super::spanned::{Map, Node, Value};

/// Service keys that are short for a key below `deploy`: the key, the section, and the key there.
const DEPLOY_KEYS: [(&str, &[&str], &str); 5] = [
    ("cpus", &["deploy", "resources", "limits"], "cpus"),
    ("mem_limit", &["deploy", "resources", "limits"], "memory"),
    ("mem_reservation", &["deploy", "resources", "reservations"], "memory"),
    ("pids_limit", &["deploy", "resources", "limits"], "pids"),
    ("scale", &["deploy"], "replicas"),
];

/// Normalises a whole file.
pub(super) fn all(file: &mut Node, context: &LoadContext<'_>) {
    let Some(file) = file.map_mut() else { return };
    for (section, service) in each(file, &["services"]) {
        let path = format!("{section}.{}", service.0);
        if let Some(map) = service.1.map_mut() {
            self::service(map, &path, context);
        }
        move_to_deploy(service.1, &path, context.diagnostics);
    }
    for (section, (name, object)) in each(file, &["networks", "volumes", "secrets", "configs"]) {
        if matches!(object.value, Value::Null) {
            object.value = Value::Map(Map::new());
        }
        let Some(map) = object.map_mut() else { continue };
        pairs(map, "labels");
        texts(map, "driver_opts");
        context.diagnostics.recover(external(section, name, map));
        if section == "networks"
            && let Some(driver) = map.get_mut("driver").filter(|driver| driver.text() == Some("bridge"))
        {
            context
                .diagnostics
                .warn(format!("{}: networks.{name}: using the overlay driver instead of bridge", driver.at));
            *driver = driver.with_text("overlay");
        }
        let is_file = matches!(section, "secrets" | "configs");
        if is_file && let Some(file) = map.get_mut("file") {
            let path = context.path(file.text().unwrap_or_default());
            file.value = Value::Text(path);
        }
    }
}

/// Normalises the `build` sections. An argument without a value takes that of the environment, or is left to the Dockerfile.
pub(super) fn builds(file: &mut Node, context: &LoadContext<'_>) {
    for (_, (_, service)) in file.map_mut().into_iter().flat_map(|file| each(file, &["services"])) {
        let Some(build) = service.get_mut("build") else { continue };
        if build.text().is_some() {
            build.value = Value::Map([("context".to_owned(), build.clone())].into_iter().collect());
        }
        let here = build.with_text(".");
        let Some(build) = build.map_mut() else { continue };
        build.entry("context".to_owned()).or_insert(here);
        if let Some(folder) = build.get_mut("context")
            && let Some(text) = folder.text().filter(|text| !text.contains("://") && !text.starts_with("git@"))
        {
            folder.value = Value::Text(context.path(text));
        }
        if let Some(args) = build.get_mut("args") {
            let listed =
                args.items().iter().filter_map(|item| Some((item.text()?, item))).map(|(text, item)| {
                    match text.split_once('=') {
                        Some((name, value)) => (name, Some(value.to_owned()), item),
                        None => (text, None, item),
                    }
                });
            let mapped = args.map().into_iter().flatten().map(|(name, node)| (name.as_str(), node.plain(), node));
            let set = listed.chain(mapped).filter_map(|(name, value, node)| {
                Some((name.to_owned(), node.with_text(value.or_else(|| context.environment.get(name).cloned())?)))
            });
            args.value = Value::Map(set.collect());
        }
        if let Some(ssh) = build.get_mut("ssh")
            && let Some(keys) = ssh.map()
        {
            let path =
                |node: &Node| node.plain().filter(|it| !it.is_empty()).map(|it| format!("={it}")).unwrap_or_default();
            ssh.value = Value::List(keys.iter().map(|(id, node)| node.with_text(id.clone() + &path(node))).collect());
        }
        hosts(build);
        pairs(build, "labels");
        pairs(build, "additional_contexts");
        for place in build.get_mut("additional_contexts").and_then(Node::map_mut).into_iter().flat_map(Map::values_mut)
        {
            if let Some(path) = place.text().filter(|text| !text.contains(':')) {
                place.value = Value::Text(context.path(path));
            }
        }
        sources(build, "secrets");
    }
}

fn move_to_deploy(service: &mut Node, path: &str, diagnostics: &Diagnostics) {
    for (key, section, name) in DEPLOY_KEYS {
        let Some(node) = service.map_mut().and_then(|service| service.remove(key)) else { continue };
        let Some(map) = service.section(section) else { continue };
        if map.entry(name.to_owned()).or_insert_with(|| node.clone()).value != node.value {
            diagnostics.warn(format!("{}: {path}.{key} is overridden by {}.{name}", node.at, section.join(".")));
        }
    }
}

/// Iterates over the objects of the given top-level sections.
fn each<'a>(
    file: &'a mut Map,
    sections: &'static [&'static str],
) -> impl Iterator<Item = (&'static str, (&'a String, &'a mut Node))> {
    let named = |name: &String| sections.iter().find(|section| *section == name).copied();
    file.iter_mut()
        .filter_map(move |(name, node)| Some((named(name)?, node.map_mut()?)))
        .flat_map(|(section, map)| map.iter_mut().map(move |object| (section, object)))
}

/// Normalises `external`. The object's name is `external.name`, `name`, or else its key.
fn external(section: &str, name: &str, map: &mut Map) -> Result<(), ComposeError> {
    let Some(mut external) = map.remove("external") else { return Ok(()) };
    let what = section.trim_end_matches('s');
    let given = external.get("name").and_then(Node::text).map(str::to_owned);
    if external.value == Value::Bool(false) {
        return Ok(());
    }
    if section == "volumes" {
        for key in ["driver", "driver_opts", "labels"] {
            if let Some(node) = map.get(key) {
                return Err(ComposeError::at(
                    &node.at,
                    format!("conflicting parameters \"external\" and \"{key}\" specified for volume \"{name}\""),
                ));
            }
        }
    }
    if given.is_some() && map.contains_key("name") {
        return Err(ComposeError::at(
            &external.at,
            format!("{what} {name}: {what}.external.name and {what}.name conflict; only use {what}.name"),
        ));
    }
    let own = external.with_text(given.unwrap_or_else(|| name.to_owned()));
    map.entry("name".to_owned()).or_insert(own);
    external.value = Value::Bool(true);
    map.insert("external".to_owned(), external);
    Ok(())
}

fn service(service: &mut Map, path: &str, context: &LoadContext<'_>) {
    let diagnostics = context.diagnostics;
    for key in ["labels", "sysctls"] {
        pairs(service, key);
    }
    if let Some(deploy) = service.get_mut("deploy").and_then(Node::map_mut) {
        diagnostics.recover(deploy.get("labels").map_or(Ok(()), has_no_repeated_label));
        pairs(deploy, "labels");
    }
    for key in ["dns", "dns_search", "env_file", "label_file", "tmpfs"] {
        diagnostics.recover(listed(service, key, |text| Ok(vec![text.to_owned()])));
    }
    for key in ["command", "entrypoint"] {
        diagnostics
            .recover(listed(service, key, |text| shlex::split(text).map_err(|why| format!("{path}.{key}: {why}"))));
    }
    if let Some(check) = service.get_mut("healthcheck").and_then(Node::map_mut) {
        diagnostics.recover(listed(check, "test", |text| Ok(vec!["CMD-SHELL".to_owned(), text.to_owned()])));
    }
    if let Some(logging) = service.get_mut("logging").and_then(Node::map_mut) {
        texts(logging, "options");
    }
    hosts(service);
    for key in ["networks", "depends_on"] {
        named(service, key);
    }
    for key in ["secrets", "configs"] {
        sources(service, key);
    }
    if let Some(ports) = service.get_mut("ports") {
        ports::expand(ports, &format!("{path}.ports"), context);
    }
    if let Some(volumes) = service.get_mut("volumes")
        && let Value::List(items) = &mut volumes.value
    {
        for (index, item) in items.iter_mut().enumerate() {
            diagnostics.recover(volume(item, &format!("{path}.volumes.{index}"), context));
        }
    }
    let files = service.iter_mut().filter(|(key, _)| ["env_file", "label_file"].contains(&key.as_str()));
    for file in files
        .filter_map(|(_, list)| if let Value::List(items) = &mut list.value { Some(items) } else { None })
        .flatten()
    {
        let file = if file.map().is_some() { file.get_mut("path") } else { Some(file) };
        if let Some(Value::Text(path)) = file.map(|file| &mut file.value) {
            *path = context.path(path);
        }
    }
    service.get_mut("environment").into_iter().for_each(environment);
}

/// Converts a list of variables to a mapping, in which one without a value is null.
fn environment(node: &mut Node) {
    let variable = |item: &Node| match item.text().unwrap_or_default().split_once('=') {
        Some((name, value)) => (name.to_owned(), item.with_text(value)),
        None => (item.text().unwrap_or_default().to_owned(), item.with_value(Value::Null)),
    };
    if let Value::List(items) = &node.value {
        node.value = Value::Map(items.iter().map(variable).collect());
    }
}

/// Converts a `KEY=VALUE` list or a mapping to a mapping of strings.
fn pairs(map: &mut Map, key: &str) {
    let Some(node) = map.get_mut(key) else { return };
    if let Value::List(items) = &node.value {
        let pair = |item: &Node| {
            let (name, value) = item
                .text()
                .unwrap_or_default()
                .split_once('=')
                .unwrap_or_else(|| (item.text().unwrap_or_default(), ""));
            (name.to_owned(), item.with_text(value))
        };
        node.value = Value::Map(items.iter().map(pair).collect());
    }
    texts(map, key);
}

/// Only the last value of a label counts, so a restriction would lose its first one.
fn has_no_repeated_label(labels: &Node) -> Result<(), ComposeError> {
    let Value::List(items) = &labels.value else { return Ok(()) };
    let mut seen = std::collections::BTreeMap::new();
    for item in items {
        let Some((name, value)) = item.text().and_then(|text| text.split_once('=')) else { continue };
        if name.starts_with(mesh_model::service::OWN_LABELS)
            && seen.insert(name, value).is_some_and(|first| first != value)
        {
            return Err(ComposeError::at(
                &item.at,
                format!("label {name} is given twice: join the entries of a list with commas"),
            ));
        }
    }
    Ok(())
}

/// Converts the values of a mapping to strings.
fn texts(map: &mut Map, key: &str) {
    for node in map.get_mut(key).and_then(Node::map_mut).into_iter().flat_map(Map::values_mut) {
        node.value = Value::Text(node.plain().unwrap_or_default());
    }
}

/// Replaces a string by the list that `of` makes from it.
fn listed(map: &mut Map, key: &str, of: impl Fn(&str) -> Result<Vec<String>, String>) -> Result<(), ComposeError> {
    let Some(node) = map.get_mut(key) else { return Ok(()) };
    let Some(text) = node.text() else { return Ok(()) };
    let items = of(text).map_err(|why| ComposeError::at(&node.at, why))?;
    node.value = Value::List(items.into_iter().map(|item| node.with_text(item)).collect());
    Ok(())
}

/// Converts `extra_hosts` to a list of NAME:ADDRESS.
fn hosts(service: &mut Map) {
    let Some(node) = service.get_mut("extra_hosts") else { return };
    if let Value::Map(map) = &node.value {
        let mut hosts = Vec::new();
        for (name, value) in map {
            let addresses = value.items().iter().chain([value]).filter_map(Node::plain);
            hosts.extend(addresses.map(|address| value.with_text(format!("{name}:{address}"))));
        }
        node.value = Value::List(hosts);
    }
}

/// Converts a list of names to a mapping.
fn named(service: &mut Map, key: &str) {
    let Some(node) = service.get_mut(key) else { return };
    if let Value::List(items) = &node.value {
        let named = items.iter().filter_map(|item| Some((item.text()?.to_owned(), item.with_value(Value::Null))));
        node.value = Value::Map(named.collect());
    }
}

fn sources(service: &mut Map, key: &str) {
    let Some(Value::List(items)) = service.get_mut(key).map(|node| &mut node.value) else { return };
    for item in items {
        if let Some(text) = item.text() {
            let source = item.with_text(text);
            item.value = Value::Map(Map::from([("source".to_owned(), source)]));
        }
    }
}

/// Expands `SOURCE:TARGET:OPTIONS` and resolves the source path of a bind mount.
fn volume(item: &mut Node, path: &str, context: &LoadContext<'_>) -> Result<(), ComposeError> {
    if let Some(text) = item.text() {
        let invalid = |why| ComposeError::at(&item.at, format!("{path}: invalid spec: {text}: {why}"));
        let (map, others) = short_volume(item, text).map_err(invalid)?;
        (item.literal, item.value) = ((!others.is_empty()).then(|| others.join(",").into()), Value::Map(map));
    }
    let (at, source_at) = (item.at_field("type").clone(), item.at_field("source").clone());
    if let Some(options) = item.get_mut("volume").and_then(Node::map_mut) {
        pairs(options, "labels");
    }
    let Some(map) = item.map_mut() else { return Ok(()) };
    let Some(kind) = map.get("type").and_then(Node::text) else {
        return Err(ComposeError::at(&at, format!("{path} type is required")));
    };
    if kind != "bind" {
        return Ok(());
    }
    let Some(source) = map.get_mut("source").filter(|source| source.text().is_some_and(|text| !text.is_empty())) else {
        return Err(ComposeError::at(
            &source_at,
            "invalid mount config for type \"bind\": field Source must not be empty",
        ));
    };
    source.value = Value::Text(context.path(source.text().unwrap_or_default()));
    Ok(())
}

const PROPAGATIONS: [&str; 6] = ["rprivate", "private", "rshared", "shared", "rslave", "slave"];

/// Also returns the options that `docker stack` drops although they have a meaning, or may be meant to.
fn short_volume<'a>(item: &Node, text: &'a str) -> Result<(Map, Vec<&'a str>), &'static str> {
    if text.is_empty() {
        return Err("invalid empty volume spec");
    }
    let parts: Vec<_> = text.split(':').collect();
    if parts.iter().any(|part| part.is_empty()) {
        return Err("empty section between colons");
    }
    let (source, target, options) = match parts.as_slice() {
        [target] => ("", *target, ""),
        [source, target] => (*source, *target, ""),
        [source, target, options] => (*source, *target, *options),
        _ => return Err("too many colons"),
    };
    let (mut map, mut others) = (Map::new(), Vec::new());
    let mut put = |key: &str, value: Value| drop(map.insert(key.to_owned(), item.with_value(value)));
    let is_path = source.starts_with(['.', '/', '~']);
    put("type", Value::Text(if is_path { "bind" } else { "volume" }.to_owned()));
    put("target", Value::Text(target.to_owned()));
    if !source.is_empty() {
        put("source", Value::Text(source.to_owned()));
    }
    for option in options.split(',') {
        let of = |key: &str, value: Value| Value::Map(Map::from([(key.to_owned(), item.with_value(value))]));
        match option {
            "ro" => put("read_only", Value::Bool(true)),
            "nocopy" => put("volume", of("nocopy", Value::Bool(true))),
            other if PROPAGATIONS.contains(&other) => put("bind", of("propagation", Value::Text(other.to_owned()))),
            // Volumes always get the shared label, and Linux has one consistency.
            "z" | "Z" if !is_path => {}
            "" | "rw" | "cached" | "delegated" | "consistent" => {}
            other => others.push(other),
        }
    }
    Ok((map, others))
}
