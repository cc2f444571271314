//! A YAML tree with the source position of every node.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde::de::{Deserialize, Deserializer, Error as _, MapAccess, SeqAccess, Visitor};
use serde::ser::{Serialize, Serializer};
use serde_saphyr::budget::BudgetBreach;
use serde_saphyr::{Error, Location, Spanned};

/// Maximum number of keys and values in a file: ten thousand services with fifty each.
const MAX_NODES: usize = 500_000;

/// A source position.
#[derive(Clone, Debug, PartialEq)]
pub(in crate::cli::stack) struct Span {
    file: Arc<str>,
    line: u64,
    column: u64,
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}", self.file, self.line, self.column)
    }
}

/// An error in a Compose file, with its position if known.
#[derive(Debug)]
pub(in crate::cli::stack) struct ComposeError {
    at: Option<Span>,
    text: String,
}

impl ComposeError {
    pub(in crate::cli::stack) fn at(at: &Span, text: impl Into<String>) -> Self {
        Self { at: Some(at.clone()), text: text.into() }
    }

    /// Creates an error without a position.
    pub(in crate::cli::stack) fn anywhere(text: impl Into<String>) -> Self {
        Self { at: None, text: text.into() }
    }

    /// Line and column, for sorting errors.
    pub(super) fn position(&self) -> (u64, u64) {
        self.at.as_ref().map_or((0, 0), |at| (at.line, at.column))
    }
}

impl fmt::Display for ComposeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.at {
            Some(at) => write!(f, "{at}: {}", self.text),
            None => f.write_str(&self.text),
        }
    }
}

impl std::error::Error for ComposeError {}

/// A value with its position. A mapping entry has the position of its key.
#[derive(Clone, Debug, PartialEq)]
pub(in crate::cli::stack) struct Node {
    pub(in crate::cli::stack) at: Span,
    pub(in crate::cli::stack) value: Value,
}

/// A mapping, sorted by key so that results are deterministic.
pub(in crate::cli::stack) type Map = BTreeMap<String, Node>;

#[derive(Clone, Debug, PartialEq)]
pub(in crate::cli::stack) enum Value {
    Null,
    Bool(bool),
    Integer(i64),
    Number(f64),
    Text(String),
    List(Vec<Node>),
    Map(Map),
}

impl Node {
    /// Creates a derived node at this node's position.
    pub(super) fn with_value(&self, value: Value) -> Self {
        Self { at: self.at.clone(), value }
    }

    pub(super) fn with_text(&self, text: impl Into<String>) -> Self {
        self.with_value(Value::Text(text.into()))
    }

    pub(in crate::cli::stack) fn text(&self) -> Option<&str> {
        if let Value::Text(text) = &self.value { Some(text) } else { None }
    }

    /// The items of a list; empty for other values.
    pub(in crate::cli::stack) fn items(&self) -> &[Node] {
        if let Value::List(items) = &self.value { items } else { &[] }
    }

    pub(in crate::cli::stack) fn map(&self) -> Option<&Map> {
        if let Value::Map(map) = &self.value { Some(map) } else { None }
    }

    pub(super) fn map_mut(&mut self) -> Option<&mut Map> {
        if let Value::Map(map) = &mut self.value { Some(map) } else { None }
    }

    /// Looks up a key of a mapping.
    pub(in crate::cli::stack) fn get(&self, name: &str) -> Option<&Node> {
        self.map()?.get(name)
    }

    /// A scalar as text; `None` for null and collections.
    pub(in crate::cli::stack) fn plain(&self) -> Option<String> {
        match &self.value {
            Value::Bool(is) => Some(is.to_string()),
            Value::Integer(number) => Some(number.to_string()),
            Value::Number(number) => Some(number.to_string()),
            Value::Text(text) => Some(text.clone()),
            Value::Null | Value::List(_) | Value::Map(_) => None,
        }
    }
}

/// Parses YAML. `name` is the file name for error messages.
pub(super) fn parse(name: &str, text: &str) -> Result<Node, ComposeError> {
    let file: Arc<str> = name.into();
    // As in the docker CLI, 0440 is octal and `yes` is a string.
    let options = serde_saphyr::options! {
        budget: serde_saphyr::budget! { max_nodes: MAX_NODES, max_events: 4 * MAX_NODES },
        legacy_octal_numbers: true,
        strict_booleans: true,
        with_snippet: false,
    };
    let span_of = |location: Location| Span { file: file.clone(), line: location.line(), column: location.column() };
    match serde_saphyr::from_str_with_options::<Spanned<Raw>>(text, options) {
        Ok(raw) => Ok(raw.value.with_spans(span_of(raw.referenced), &span_of)),
        Err(error) => {
            let text = match error.without_snippet() {
                Error::Budget { breach: BudgetBreach::Nodes { .. }, .. } => {
                    format!("the file has more than {MAX_NODES} keys and values: split it into several stacks")
                }
                Error::DuplicateMappingKey { key: Some(key), .. } => format!("duplicate key \"{key}\""),
                other => other.to_string(),
            };
            Err(match error.location() {
                Some(location) => ComposeError::at(&span_of(location), text),
                None => ComposeError::anywhere(format!("{name}: {text}")),
            })
        }
    }
}

/// The parser's output.
enum Raw {
    Scalar(Value),
    List(Vec<Spanned<Raw>>),
    Map(Vec<(Spanned<String>, Spanned<Raw>)>),
}

impl Raw {
    fn with_spans(self, at: Span, span_of: &impl Fn(Location) -> Span) -> Node {
        let value = match self {
            Self::Scalar(value) => value,
            Self::List(items) => Value::List(
                items.into_iter().map(|item| item.value.with_spans(span_of(item.referenced), span_of)).collect(),
            ),
            Self::Map(entries) => {
                let entry = |(key, item): (Spanned<String>, Spanned<Raw>)| {
                    let node = item.value.with_spans(span_of(key.referenced), span_of);
                    (key.value, node)
                };
                Value::Map(entries.into_iter().map(entry).collect())
            }
        };
        Node { at, value }
    }
}

impl<'de> Deserialize<'de> for Raw {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_any(RawVisitor)
    }
}

struct RawVisitor;

impl<'de> Visitor<'de> for RawVisitor {
    type Value = Raw;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    fn visit_unit<E>(self) -> Result<Raw, E> {
        Ok(Raw::Scalar(Value::Null))
    }

    fn visit_none<E>(self) -> Result<Raw, E> {
        Ok(Raw::Scalar(Value::Null))
    }

    fn visit_some<D: Deserializer<'de>>(self, from: D) -> Result<Raw, D::Error> {
        Raw::deserialize(from)
    }

    fn visit_bool<E>(self, is: bool) -> Result<Raw, E> {
        Ok(Raw::Scalar(Value::Bool(is)))
    }

    fn visit_i64<E>(self, number: i64) -> Result<Raw, E> {
        Ok(Raw::Scalar(Value::Integer(number)))
    }

    fn visit_u64<E: serde::de::Error>(self, number: u64) -> Result<Raw, E> {
        let number = i64::try_from(number).map_err(|_| E::custom(format!("{number} is too large")))?;
        Ok(Raw::Scalar(Value::Integer(number)))
    }

    fn visit_f64<E>(self, number: f64) -> Result<Raw, E> {
        Ok(Raw::Scalar(Value::Number(number)))
    }

    fn visit_str<E>(self, text: &str) -> Result<Raw, E> {
        Ok(Raw::Scalar(Value::Text(text.to_owned())))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut from: A) -> Result<Raw, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = from.next_element()? {
            items.push(item);
        }
        Ok(Raw::List(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut from: A) -> Result<Raw, A::Error> {
        let mut entries: Vec<(Spanned<String>, _)> = Vec::new();
        while let Some(entry) = from.next_entry::<Spanned<String>, Spanned<Raw>>()? {
            if entries.len() >= MAX_NAMES {
                return Err(A::Error::custom(format!("more than {MAX_NAMES} keys in one mapping")));
            }
            entries.push(entry);
        }
        Ok(Raw::Map(entries))
    }
}

/// Maximum number of keys in one mapping; a large stack has ten thousand services.
const MAX_NAMES: usize = 100_000;

impl Serialize for Node {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match &self.value {
            Value::Null => to.serialize_unit(),
            Value::Bool(is) => to.serialize_bool(*is),
            Value::Integer(number) => to.serialize_i64(*number),
            Value::Number(number) => to.serialize_f64(*number),
            // Escape `$`, because the output is interpolated again when it is loaded.
            Value::Text(text) => to.serialize_str(&text.replace('$', "$$")),
            Value::List(items) => to.collect_seq(items),
            Value::Map(map) => to.collect_map(map),
        }
    }
}
