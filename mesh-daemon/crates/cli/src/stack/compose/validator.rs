//! Checks a file against the schema, and casts scalars to the types that the schema expects.

use super::super::super::units;
use super::diagnostics::Diagnostics;
use super::schema::BUILD_KEYS;
use super::schema::Shape::{
    self, Any, Bool, Duration, Either, Fields, Free, Ignored, Integer, Judged, List, Mode, Named, Null, Number, Plain,
    Refused, Size, Text, Word,
};
use super::spanned::{Map, Node, Value};

pub(super) struct Validator<'a> {
    pub(super) diagnostics: &'a Diagnostics,
    /// Keys with the shapes that they have in place of [`Ignored`].
    pub(super) enabled: &'static [(&'static str, Shape)],
}

impl Validator<'_> {
    /// Validates a node recursively.
    pub(super) fn check(&self, node: &mut Node, shape: &'static Shape, path: &str) {
        let Some(shape) = matching(node, shape) else {
            let message = match shape {
                Refused(advice) => format!("{path} is not supported: {advice}"),
                Text if node.map().is_some() => format!("{path} must be a string: quote a value that contains \": \""),
                _ => format!("{path} must be {}", describe(shape)),
            };
            return self.diagnostics.reject(node, message);
        };
        if let Some(value) = cast(node, shape) {
            node.value = value;
        }
        // Both `docker stack` and Compose pass such a number on by its value, which changes a version or a password.
        if let (Plain, Value::Integer(_) | Value::Number(_), Some(typed)) = (shape, &node.value, node.literal.clone()) {
            (node.literal, node.value) = (node.plain().map(Into::into), Value::Text(typed.into()));
        }
        match (&mut node.value, shape) {
            (Value::List(items), List(shape)) => {
                for (index, item) in items.iter_mut().enumerate() {
                    self.check(item, shape, &format!("{path}.{index}"));
                }
            }
            (Value::Map(map), Named(inner) | Free(inner)) => {
                for (name, item) in map {
                    self.check(item, inner, &format!("{path}.{name}"));
                    if matches!(shape, Named(_)) && !is_name(name) {
                        self.diagnostics.reject(item, invalid_name(path, name));
                    }
                }
            }
            (Value::Map(map), Fields(fields)) => self.check_fields(map, fields, path),
            _ => {}
        }
    }

    fn check_fields(&self, map: &mut Map, fields: &'static [(&'static str, Shape)], path: &str) {
        for (mut name, mut item) in std::mem::take(map) {
            match fields.iter().find(|(field, _)| *field == name) {
                // A key without a value is absent.
                Some(_) if item.value == Value::Null && !self.diagnostics.is_rejected(&item.at) => continue,
                Some((field, Ignored)) => match self.enabled.iter().find(|(enabled, _)| enabled == field) {
                    Some((_, shape)) => self.check(&mut item, shape, &format!("{path}.{name}")),
                    None => {
                        let unless =
                            if BUILD_KEYS.iter().any(|(key, _)| key == field) { " without --build" } else { "" };
                        self.diagnostics.warn(format!("{}: {path}.{name} has no effect{unless}", item.at));
                    }
                },
                Some((_, shape)) => self.check(&mut item, shape, format!("{path}.{name}").trim_start_matches('.')),
                None if name.starts_with("x-") => {}
                None => {
                    let parent = if path.is_empty() { "(root)" } else { path };
                    let mut message = format!("{parent} Additional property {name} is not allowed");
                    let near = fields.iter().map(|(field, _)| (distance(field, &name), *field)).min();
                    if let Some((..=2, field)) = near {
                        message += &format!(": did you mean \"{field}\"?");
                        // Later stages then do not report the field as missing.
                        field.clone_into(&mut name);
                    }
                    self.diagnostics.reject(&mut item, message);
                    map.entry(name).or_insert(item);
                    continue;
                }
            }
            map.insert(name, item);
        }
    }
}

fn invalid_name(path: &str, name: &str) -> String {
    let advice = match name.contains('$') {
        true => "keys take no variables: use a fixed key, and put the variable in its `name`",
        false => "use letters, digits, \".\", \"_\" and \"-\"",
    };
    format!("{path}: invalid key \"{name}\": {advice}")
}

/// Levenshtein distance.
fn distance(a: &str, b: &str) -> usize {
    let b: Vec<char> = b.chars().collect();
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, one) in a.chars().enumerate() {
        let mut corner = i;
        row[0] = i + 1;
        for (j, other) in b.iter().enumerate() {
            let replaced = corner + usize::from(one != *other);
            corner = row[j + 1];
            row[j + 1] = replaced.min(row[j] + 1).min(corner + 1);
        }
    }
    row[b.len()]
}

fn is_name(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

/// The shape, or its first alternative, that a node matches if its children are ignored.
fn matching(node: &Node, shape: &'static Shape) -> Option<&'static Shape> {
    let matches = match (&node.value, shape) {
        (_, Either(shapes)) => return shapes.iter().find_map(|shape| matching(node, shape)),
        (_, Any | Judged)
        | (Value::Text(_), Text)
        | (Value::Bool(_), Bool)
        | (Value::Integer(_), Integer | Number | Size | Mode)
        | (Value::Number(_), Number)
        | (Value::Null, Null)
        | (Value::List(_), List(_))
        | (Value::Map(_), Named(_) | Free(_) | Fields(_)) => true,
        (value, Plain) => !matches!(value, Value::List(_) | Value::Map(_)),
        (Value::Text(text), Word(words)) => words.contains(&text.as_str()),
        _ => cast(node, shape).is_some(),
    };
    matches.then_some(shape)
}

/// Converts a scalar to the type that `shape` expects.
pub(super) fn cast(node: &Node, shape: &Shape) -> Option<Value> {
    let text = node.plain()?;
    match shape {
        Text => Some(Value::Text(node.literal.as_deref().map_or(text, str::to_owned))),
        Duration => units::duration(&text).is_ok().then_some(Value::Text(text)),
        Integer => text.parse().ok().map(Value::Integer),
        Number => text.parse().ok().filter(|number: &f64| number.is_finite()).map(Value::Number),
        Size => units::size(&text).ok().map(Value::Integer),
        Mode => {
            let octal = i64::from_str_radix(node.text()?.trim_start_matches("0o"), 8);
            octal.or_else(|_| text.parse()).ok().map(Value::Integer)
        }
        Bool => match text.to_lowercase().as_str() {
            "y" | "yes" | "true" | "on" => Some(Value::Bool(true)),
            "n" | "no" | "false" | "off" => Some(Value::Bool(false)),
            _ => None,
        },
        Any | Plain | Null | Ignored | Judged | Word(_) | List(_) | Named(_) | Free(_) | Fields(_) | Either(_)
        | Refused(_) => None,
    }
}

fn describe(shape: &Shape) -> String {
    let fixed = match shape {
        Any | Ignored | Judged => "a value",
        Refused(_) => "absent",
        Size => "a size such as 64m",
        Mode => "a file mode such as 0440",
        Text => "a string",
        Bool => "a boolean",
        Integer => "an integer",
        Number => "a number",
        Duration => "a duration such as 1m30s",
        Plain => "a string, a number or null",
        List(_) => "a list",
        Named(_) | Free(_) | Fields(_) => "a mapping",
        Null => "null",
        Word(words) => return format!("one of {}", words.join(", ")),
        Either(shapes) => return shapes.iter().map(describe).collect::<Vec<_>>().join(" or "),
    };
    fixed.to_owned()
}
