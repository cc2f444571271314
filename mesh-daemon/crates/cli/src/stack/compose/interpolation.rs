//! Compose variable interpolation: `$NAME`, `${NAME:-default}`, `${NAME:+replacement}`, `${NAME:?error}`, `$$`.

use std::cell::RefCell;
use std::collections::BTreeSet;

use super::context::LoadContext;
use super::spanned::{Node, Value};

/// Maximum nesting of variables in defaults; deeper nesting is a format error.
const MAX_DEPTH: usize = 16;

/// Gives the value of a variable.
pub(super) type Lookup<'a> = &'a dyn Fn(&str) -> Option<&'a str>;

/// No argument or variable of a program can be longer, and no config.
const MAX_TEXT_BYTES: usize = 1 << 20;

/// Interpolates all strings under `node`, and adds the names of unset variables to `missing`.
pub(super) fn put(node: &mut Node, path: &str, context: &LoadContext<'_>, missing: &mut BTreeSet<String>) {
    match &mut node.value {
        Value::Text(text) if text.contains('$') => {
            let typed = std::mem::take(text);
            if context.pays(&node.at, 0) {
                put_text(node, &typed, path, context, missing);
            }
        }
        Value::List(items) => {
            for (index, item) in items.iter_mut().enumerate() {
                put(item, &format!("{path}.{index}"), context, missing);
            }
        }
        Value::Map(map) => {
            for (name, item) in map {
                let path = if path.is_empty() { name.clone() } else { format!("{path}.{name}") };
                put(item, &path, context, missing);
            }
        }
        Value::Null | Value::Bool(_) | Value::Integer(_) | Value::Number(_) | Value::Text(_) => {}
    }
}

/// Gives a node its text, and notes where that may not be what the user means.
fn put_text(node: &mut Node, typed: &str, path: &str, context: &LoadContext<'_>, missing: &mut BTreeSet<String>) {
    let own = |name: &str| context.environment.get(name).map(String::as_str);
    let (mut unset, unread) = (BTreeSet::new(), RefCell::new(BTreeSet::new()));
    let text = substitute(typed, &own, &mut unset);
    let of_compose = |name: &str| {
        let found = context.unread.get(name).inspect(|_| _ = unread.borrow_mut().insert(name.to_owned()));
        found.map(String::as_str).or_else(|| own(name))
    };
    let differs = !context.unread.is_empty() && substitute(typed, &of_compose, &mut BTreeSet::new()) != text;
    let text = match text {
        Ok(text) => text,
        Err(why) => {
            let hint = if differs { " (meshctl does not read .env)" } else { "" };
            return context.diagnostics.reject(node, why.error_message(path, typed) + hint);
        }
    };
    if differs {
        context.doubts.note_unread(&node.at, unread.take());
    }
    if let Some(first) = unset.first() {
        let marked = |name: &str| own(name).or(unset.contains(name).then_some("\0"));
        let marked = substitute(typed, &marked, &mut BTreeSet::new()).unwrap_or_default();
        let is_in_first_part = marked.split(':').next().is_some_and(|part| part.contains('\0'));
        context.doubts.note_unset(&node.at, first.clone(), is_in_first_part);
    }
    context.pays(&node.at, text.len());
    missing.append(&mut unset);
    node.value = Value::Text(text);
}

#[derive(Debug, PartialEq)]
pub(super) enum InterpolationError {
    Format,
    Required(String),
    TooLong,
}

impl InterpolationError {
    fn error_message(&self, path: &str, text: &str) -> String {
        match self {
            Self::Format => format!(
                "invalid interpolation format for {path}: \"{text}\"; you may need to escape any $ with another $"
            ),
            Self::Required(why) => format!("{path}: {why}"),
            Self::TooLong => format!("{path} expands to more than {MAX_TEXT_BYTES} bytes"),
        }
    }
}

pub(super) fn substitute(
    text: &str,
    lookup: Lookup<'_>,
    missing: &mut BTreeSet<String>,
) -> Result<String, InterpolationError> {
    let mut out = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('$') {
        if out.len() > MAX_TEXT_BYTES {
            return Err(InterpolationError::TooLong);
        }
        out.push_str(before);
        if let Some(after) = after.strip_prefix('$') {
            out.push('$');
            rest = after;
        } else if let Some(after) = after.strip_prefix('{') {
            let (inside, after) = closing_brace(after).ok_or(InterpolationError::Format)?;
            out.push_str(&braced(inside, lookup, missing)?);
            rest = after;
        } else {
            let (name, after) = name(after).ok_or(InterpolationError::Format)?;
            out.push_str(&value(name, lookup, missing));
            rest = after;
        }
    }
    out.push_str(rest);
    Ok(out)
}

/// Splits at the brace that closes a variable, skipping nested variables.
fn closing_brace(text: &str) -> Option<(&str, &str)> {
    let mut depth = 0;
    for (at, brace) in text.match_indices(['{', '}']) {
        let (before, after) = (&text[..at], &text[at + 1..]);
        match brace {
            "}" if depth == 0 => return Some((before, after)),
            "}" => depth -= 1,
            _ if depth == MAX_DEPTH => return None,
            _ => depth += usize::from(before.ends_with('$')),
        }
    }
    None
}

/// Splits a leading variable name from the rest of the text.
fn name(text: &str) -> Option<(&str, &str)> {
    let end = text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(text.len());
    let (name, rest) = text.split_at(end);
    let begins = name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_');
    begins.then_some((name, rest))
}

fn value(name: &str, lookup: Lookup<'_>, missing: &mut BTreeSet<String>) -> String {
    lookup(name).map(str::to_owned).unwrap_or_else(|| {
        missing.insert(name.to_owned());
        String::new()
    })
}

fn braced(inside: &str, lookup: Lookup<'_>, missing: &mut BTreeSet<String>) -> Result<String, InterpolationError> {
    let (name, how) = name(inside).ok_or(InterpolationError::Format)?;
    let set = lookup(name);
    // With a colon, an empty variable counts as unset.
    let (how, set) = match how.strip_prefix(':') {
        Some(how) => (how, set.filter(|value| !value.is_empty())),
        None => (how, set),
    };
    if inside.len() == name.len() {
        return Ok(value(name, lookup, missing));
    }
    if let Some(replacement) = how.strip_prefix('+') {
        return set.map_or(Ok(String::new()), |_| substitute(replacement, lookup, missing));
    }
    if let Some(default) = how.strip_prefix('-') {
        return match set.map_or_else(|| substitute(default, lookup, missing), |value| Ok(value.to_owned())) {
            // Both Compose and the docker CLI keep a `$` here that starts no variable.
            Err(InterpolationError::Format) if !default.contains("${") => Ok(default.to_owned()),
            result => result,
        };
    }
    let why = how.strip_prefix('?').ok_or(InterpolationError::Format)?;
    set.map(str::to_owned)
        .ok_or_else(|| InterpolationError::Required(format!("required variable {name} is missing a value: {why}")))
}

#[cfg(test)]
mod tests {
    use super::super::Environment;
    use super::*;

    fn check(text: &str, expected: Result<&str, InterpolationError>) {
        let environment = Environment::from([("SET".into(), "x".into()), ("EMPTY".into(), String::new())]);
        let put = substitute(text, &|name| environment.get(name).map(String::as_str), &mut BTreeSet::new());
        assert_eq!(put, expected.map(str::to_owned), "{text}");
    }

    #[test]
    fn variables_are_put_as_compose_puts_them() {
        for (text, put) in [
            ("a $SET b", "a x b"),
            ("${SET}y", "xy"),
            ("$$SET", "$SET"),
            ("$$$SET", "$x"),
            ("${NONE}", ""),
            ("${NONE:-d}", "d"),
            ("${EMPTY:-d}", "d"),
            ("${EMPTY-d}", ""),
            ("${NONE-d}", "d"),
            ("${SET:?why}", "x"),
            ("${EMPTY?why}", ""),
            ("${SET:+-v$SET}${EMPTY:+b}${EMPTY+c}${NONE+d}", "-vxc"),
            ("${NONE:-${EMPTY:-${SET}}/a}", "x/a"),
            ("${SET:-${NONE:?why}}", "x"),
            ("${NONE:-$SET}${NONE:-$$}${NONE:-5$}", "x$5$"),
            ("$SET-alpine", "x-alpine"),
        ] {
            check(text, Ok(put));
        }
        for text in ["$", "$1", "${", "${}", "${1}", "${SET", "${SET/x}", "a $ b"] {
            check(text, Err(InterpolationError::Format));
        }
        check(
            "${EMPTY:?why}",
            Err(InterpolationError::Required("required variable EMPTY is missing a value: why".into())),
        );
    }

    #[test]
    fn a_variable_without_a_value_is_reported() {
        let mut missing = BTreeSet::new();
        assert_eq!(substitute("$A ${B:-b} ${C}", &|_| None, &mut missing).unwrap(), " b ");
        assert_eq!(missing.into_iter().collect::<Vec<_>>(), ["A", "C"]);
    }
}
