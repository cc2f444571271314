//! Reads a file of variables as Compose does: unlike `docker stack`, it removes quotes and comments, and expands variables.

use std::collections::BTreeSet;

use super::super::super::input;
use super::budget::NODE_BYTES;
use super::context::Environment;
use super::interpolation::substitute;

/// A longer value is not expanded: each line could double it.
const MAX_VALUE_BYTES: usize = 4096;
/// Nor is any value once the file has expanded to this.
const MAX_EXPANDED_BYTES: usize = 16 << 20;

/// The variables that only this file sets. None if there is no such file, or it cannot be read.
pub(super) fn unread(path: &str, environment: &Environment) -> Environment {
    let mut found = Environment::new();
    if std::path::Path::new(path).is_file() {
        add(
            &input::read_file(path).and_then(|bytes| input::decode(&bytes)).unwrap_or_default(),
            environment,
            &mut found,
        );
    }
    found.retain(|name, _| !environment.contains_key(name));
    found
}

/// About how much memory variables take.
pub(super) fn bytes(variables: &Environment) -> usize {
    variables.iter().map(|(name, value)| NODE_BYTES + name.len() + value.len()).sum()
}

/// Adds the variables of a file to those `found` so far. In a value, those of the `outer` project come first.
pub(super) fn add(text: &str, outer: &Environment, found: &mut Environment) {
    let mut added = 0;
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        let line = rest.lines().next().unwrap_or_default();
        let Some(at) = line.find(['=', ':']).filter(|_| !line.starts_with('#')) else {
            rest = rest[line.len()..].trim_start();
            continue;
        };
        let (name, start) =
            (line[..at].trim_start_matches("export ").trim(), rest[at + 1..].trim_start_matches([' ', '\t']));
        let (value, is_literal, after) = value(start);
        let known = |name: &str| outer.get(name).or(found.get(name)).map(String::as_str);
        let expands = !is_literal && added < MAX_EXPANDED_BYTES;
        let expanded = expands.then(|| substitute(&value, &known, &mut BTreeSet::new()).ok()).flatten();
        added += expanded.as_ref().map_or(0, String::len);
        let value = expanded.filter(|it| it.len() <= MAX_VALUE_BYTES).unwrap_or(value);
        found.insert(name.to_owned(), value);
        rest = after.trim_start();
    }
}

/// The value at the start of a text, whether it is free of variables, and what follows it. One in quotes may have several lines.
fn value(text: &str) -> (String, bool, &str) {
    let Some(quote) = text.chars().next().filter(|first| ['"', '\''].contains(first)) else {
        let (line, after) = text.split_once('\n').unwrap_or((text, ""));
        return (line.split(" #").next().unwrap_or_default().trim_end().to_owned(), false, after);
    };
    let (mut value, mut letters) = (String::new(), text[1..].chars());
    while let Some(letter) = letters.next().filter(|letter| *letter != quote) {
        match (letter, letters.clone().next(), quote) {
            ('\\', Some(next), _) if next == quote => value.push(quote),
            ('\\', Some('\\'), '"') => value.push('\\'),
            ('\\', Some('n'), '"') => value.push('\n'),
            ('\\', Some('t'), '"') => value.push('\t'),
            ('\\', Some('$'), '"') => value.push_str("$$"),
            _ => {
                value.push(letter);
                continue;
            }
        }
        letters.next();
    }
    (value, quote == '\'', letters.as_str())
}
