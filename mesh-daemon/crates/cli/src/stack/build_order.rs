//! The order of a stack's builds. An image that another is made from comes first, or that one would get yesterday's code.

use std::collections::{BTreeMap, BTreeSet};

use super::super::registry::tagged;
use crate::types::Labels;

/// One spelling for the names by which a builder finds a local image.
pub(super) fn local_name(image: &str) -> String {
    let image =
        ["localhost/", "index.docker.io/", "docker.io/"].iter().find_map(|it| image.strip_prefix(it)).unwrap_or(image);
    tagged(image.strip_prefix("library/").unwrap_or(image))
}

/// The images that a Dockerfile names in `FROM`, `COPY --from` and `RUN --mount`, up to the end of the `target` stage.
pub(super) fn references(dockerfile: &str, arguments: &Labels, target: &str) -> BTreeSet<String> {
    let (mut values, mut stages, mut images) = (arguments.clone(), BTreeSet::new(), BTreeSet::new());
    let lines = dockerfile.lines().map(str::trim).filter(|line| !line.starts_with('#') && !line.is_empty());
    for line in Vec::from_iter(lines).join("\n").replace("\\\n", " ").replace(['"', '\''], "").lines() {
        let words = Vec::from_iter(line.split_whitespace().map(|word| expand(word, &values)));
        let Some((instruction, rest)) = words.split_first() else { continue };
        let (options, rest) = rest.split_at(rest.iter().take_while(|word| word.starts_with("--")).count());
        let sources =
            options.iter().flat_map(|it| it.trim_start_matches("--mount=").trim_start_matches('-').split(','));
        let (mut named, mut stage) = (Vec::from_iter(sources.filter_map(|it| it.strip_prefix("from="))), None);
        match instruction.to_uppercase().as_str() {
            "ARG" => {
                for (name, value) in rest.iter().filter_map(|it| it.split_once('=')) {
                    values.entry(name.to_owned()).or_insert_with(|| value.to_owned());
                }
            }
            "FROM" if stages.contains(&target.to_lowercase()) => break,
            "FROM" => (named, stage) = (Vec::from_iter(rest.first().map(String::as_str)), rest.get(2)),
            _ => {}
        }
        images.extend(named.into_iter().filter(|it| !stages.contains(&it.to_lowercase())).map(local_name));
        stages.extend(stage.map(|it| it.to_lowercase()));
    }
    images
}

/// Replaces `$NAME`, `${NAME}` and `${NAME:-DEFAULT}`.
fn expand(word: &str, values: &Labels) -> String {
    let mut parts = word.split('$');
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let bare = || part.split_at(part.find(|it: char| !it.is_alphanumeric() && it != '_').unwrap_or(part.len()));
        let (variable, rest) = part.strip_prefix('{').and_then(|it| it.split_once('}')).unwrap_or_else(bare);
        let (name, default) = variable.split_once('-').unwrap_or((variable, ""));
        text += values.get(name.trim_end_matches(':')).filter(|it| !it.is_empty()).map_or(default, String::as_str);
        text += rest;
    }
    text
}

/// Orders images, each with those that it is made from and those that its service depends on. The latter may be circular. The error has
/// the images that are left when all are made from each other.
pub(super) fn order(mut left: BTreeMap<String, [BTreeSet<String>; 2]>) -> Result<Vec<String>, Vec<String>> {
    let mut ordered = Vec::new();
    while !left.is_empty() {
        let waits =
            |own: &String, others: &BTreeSet<String>| others.iter().any(|it| it != own && left.contains_key(it));
        let free = left.iter().filter(|(name, [bases, _])| !waits(name, bases));
        let next = free.min_by_key(|(name, [_, dependencies])| waits(name, dependencies)).map(|(name, _)| name.clone());
        let Some(next) = next else { return Err(left.into_keys().collect()) };
        left.remove(&next);
        ordered.push(next);
    }
    Ok(ordered)
}

#[test]
fn a_dockerfile_names_its_bases_in_many_ways() {
    for (text, expected) in [
        ("from --platform=$P docker.io/library/a AS a\r\nFROM a\r\nCOPY --from=b:2 x y", "a:latest b:2"),
        ("ARG TAG=1\nARG BASE=\"a:$TAG\"\nFROM ${BASE}\nFROM ${NONE:-b}-x", "a:7 b-x:latest"),
        ("FROM a AS b\nRUN \\\n# why\n --mount=type=bind,from=c --mount=from=B cp --from=d", "a:latest c:latest"),
        ("FROM a AS last\nFROM b", "a:latest"),
    ] {
        assert_eq!(Vec::from_iter(references(text, &[("TAG".into(), "7".into())].into(), "last")).join(" "), expected);
    }
}

#[test]
fn only_a_circle_of_images_is_refused() {
    for (a, b, expected) in [
        (["b", ""], ["", "a"], "ba"),
        (["", "b"], ["b", ""], "ba"),
        (["", "b"], ["", "a"], "ab"),
        (["b", ""], ["a", ""], ""),
    ] {
        let images =
            [("a", a), ("b", b)].map(|(name, others)| (name.to_owned(), others.map(|it| [it.to_owned()].into())));
        assert_eq!(order(images.into()).unwrap_or_default().concat(), expected);
    }
}
