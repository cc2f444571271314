//! A YAML tree with the source position of every node.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde::de::{Deserialize, Deserializer, Error as _, MapAccess, SeqAccess, Visitor};
use serde::ser::{Serialize, Serializer};
use serde_saphyr::budget::BudgetBreach;
use serde_saphyr::{Error, Location, Spanned, Tagged};

use super::budget::{Budget, NODE_BYTES};
use super::error::{ComposeError, Span};

/// Maximum number of keys and values in a file: ten thousand services with fifty each.
const MAX_NODES: usize = 500_000;

/// A value with its position. A mapping entry has the position of its key.
#[derive(Clone, Debug, PartialEq)]
pub(in crate::stack) struct Node {
    pub(in crate::stack) at: Span,
    pub(in crate::stack) value: Value,
    /// The other form of the value. Of a number like `1.10` or `0755`, that is the typed text, and once it has become that text, the
    /// number. Of a short mount, it is the options that `docker stack` drops.
    pub(super) literal: Option<Box<str>>,
}

/// A mapping, sorted by key so that results are deterministic.
pub(in crate::stack) type Map = BTreeMap<String, Node>;

#[derive(Clone, Debug, PartialEq)]
pub(in crate::stack) enum Value {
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
        Self { at: self.at.clone(), value, literal: None }
    }

    pub(super) fn with_text(&self, text: impl Into<String>) -> Self {
        self.with_value(Value::Text(text.into()))
    }

    pub(in crate::stack) fn text(&self) -> Option<&str> {
        if let Value::Text(text) = &self.value { Some(text) } else { None }
    }

    /// The items of a list; empty for other values.
    pub(in crate::stack) fn items(&self) -> &[Node] {
        if let Value::List(items) = &self.value { items } else { &[] }
    }

    pub(in crate::stack) fn map(&self) -> Option<&Map> {
        if let Value::Map(map) = &self.value { Some(map) } else { None }
    }

    pub(super) fn map_mut(&mut self) -> Option<&mut Map> {
        if let Value::Map(map) = &mut self.value { Some(map) } else { None }
    }

    /// Looks up a key of a mapping.
    pub(in crate::stack) fn get(&self, name: &str) -> Option<&Node> {
        self.map()?.get(name)
    }

    pub(super) fn get_mut(&mut self, name: &str) -> Option<&mut Node> {
        self.map_mut()?.get_mut(name)
    }

    /// The mapping at a path of keys, created if it is missing. `None` if another kind of value is in the way.
    pub(super) fn section(&mut self, path: &[&str]) -> Option<&mut Map> {
        let Some((key, rest)) = path.split_first() else { return self.map_mut() };
        let empty = self.with_value(Value::Map(Map::new()));
        self.map_mut()?.entry((*key).to_owned()).or_insert(empty).section(rest)
    }

    /// The position of a field, or of this node if it lacks the field.
    pub(in crate::stack) fn at_field(&self, name: &str) -> &Span {
        &self.get(name).unwrap_or(self).at
    }

    /// The value at a path of keys.
    pub(super) fn below(&self, path: &[&str]) -> Option<&Node> {
        path.iter().try_fold(self, |node, key| node.get(key))
    }

    /// This node and all below it.
    pub(super) fn all(&self) -> impl Iterator<Item = &Node> {
        let mut open = vec![self];
        std::iter::from_fn(move || {
            let node = open.pop()?;
            open.extend(node.items().iter().chain(node.map().into_iter().flat_map(Map::values)).rev());
            Some(node)
        })
    }

    /// About how much memory a copy takes.
    pub(in crate::stack) fn bytes(&self) -> usize {
        let keys = |node: &Node| node.map().into_iter().flat_map(Map::keys).map(String::len).sum::<usize>();
        self.all().map(|node| NODE_BYTES + node.text().map_or(0, str::len) + keys(node)).sum()
    }

    /// Removes a key of a mapping.
    pub(super) fn take(&mut self, name: &str) -> Option<Node> {
        self.map_mut()?.remove(name)
    }

    /// Sets the value at a path of keys.
    pub(super) fn set(&mut self, path: &[&str], value: Node) {
        if let Some((key, parents)) = path.split_last()
            && let Some(map) = self.section(parents)
        {
            map.insert((*key).to_owned(), value);
        }
    }

    /// Appends to the list at a path of keys.
    pub(super) fn push(&mut self, path: &[&str], item: Node) {
        let Some((key, parents)) = path.split_last() else { return };
        let empty = item.with_value(Value::List(Vec::new()));
        if let Some(Value::List(items)) =
            self.section(parents).map(|map| &mut map.entry((*key).to_owned()).or_insert(empty).value)
        {
            items.push(item);
        }
    }

    /// A scalar as text; `None` for null and collections.
    pub(in crate::stack) fn plain(&self) -> Option<String> {
        match &self.value {
            Value::Bool(is) => Some(is.to_string()),
            Value::Integer(number) => Some(number.to_string()),
            Value::Number(number) => Some(number.to_string()),
            Value::Text(text) => Some(text.clone()),
            Value::Null | Value::List(_) | Value::Map(_) => None,
        }
    }
}

/// A parsed file.
pub(super) struct Document {
    pub(super) root: Node,
    /// Key paths tagged `!reset` or `!override`, whose values from earlier files are discarded.
    pub(super) resets: Vec<Vec<String>>,
}

/// Parses YAML. `name` is the file name for error messages.
pub(super) fn parse(name: &str, text: &str, budget: &Budget) -> Result<Document, ComposeError> {
    let mut builder = TreeBuilder { file: name.into(), text, path: Vec::new(), resets: Vec::new(), budget };
    // As in the docker CLI, 0440 is octal and `yes` is a string. Many services may share one anchor: what aliases
    // expand to counts against the limits.
    let options = serde_saphyr::options! {
        budget: serde_saphyr::budget! { max_nodes: MAX_NODES, max_events: 4 * MAX_NODES, enforce_alias_anchor_ratio: false },
        legacy_octal_numbers: true,
        strict_booleans: true,
        with_snippet: false,
    };
    match serde_saphyr::from_str_with_options::<RawNode>(text, options) {
        Ok(raw) => {
            let root = builder.node(raw.referenced, raw);
            budget.spend(&root.at, || root.bytes())?;
            Ok(Document { root, resets: builder.resets })
        }
        Err(error) => {
            let text = match error.without_snippet() {
                Error::Budget { breach: BudgetBreach::Nodes { .. }, .. } => {
                    format!("the file has more than {MAX_NODES} keys and values: split it into several stacks")
                }
                Error::MultipleDocuments { .. } => {
                    "the file has several YAML documents: pass each as a file of its own".to_owned()
                }
                Error::DuplicateMappingKey { key: Some(key), .. } => format!("duplicate key \"{key}\""),
                other if text.contains('\u{a0}') => format!("{other}: the file has no-break spaces: use plain spaces"),
                other => other.to_string(),
            };
            Err(match error.location() {
                Some(location) => {
                    let repeated = format!(" at line {}, column {}", location.line(), location.column());
                    ComposeError::at(&builder.span(location), text.replace(&repeated, ""))
                }
                None => ComposeError::anywhere(format!("{name}: {text}")),
            })
        }
    }
}

type RawNode = Spanned<Tagged<Raw>>;

/// The parser's output.
enum Raw {
    Scalar(Value),
    List(Vec<RawNode>),
    Map(Vec<(Spanned<String>, RawNode)>),
}

/// Converts the parser's output to nodes.
struct TreeBuilder<'a> {
    file: Arc<str>,
    text: &'a str,
    /// The keys that lead to the current node.
    path: Vec<String>,
    resets: Vec<Vec<String>>,
    budget: &'a Budget,
}

impl TreeBuilder<'_> {
    fn span(&self, location: Location) -> Span {
        Span { file: self.file.clone(), line: location.line(), column: location.column() }
    }

    fn node(&mut self, at: Location, raw: RawNode) -> Node {
        let value = match raw.value.0 {
            Raw::Scalar(value) => value,
            Raw::List(items) => Value::List(items.into_iter().map(|item| self.node(item.referenced, item)).collect()),
            Raw::Map(entries) => {
                Value::Map(entries.into_iter().filter_map(|(key, item)| self.entry(key, item)).collect())
            }
        };
        let mut node = Node { at: self.span(at), value, literal: None };
        match (&node.value, self.source(raw.defined)) {
            // The parser rounds an integer that exceeds 64 bits.
            (Value::Number(number), Some(typed)) if number.abs() > 9e18 && !typed.contains(['.', 'e', 'E']) => {
                node.value = Value::Text(typed.to_owned());
            }
            (Value::Integer(_) | Value::Number(_), Some(typed)) if node.plain().as_deref() != Some(typed) => {
                node.literal = Some(typed.into());
            }
            _ => {}
        }
        node
    }

    fn entry(&mut self, key: Spanned<String>, item: RawNode) -> Option<(String, Node)> {
        self.path.push(key.value);
        let tag = item.value.1.clone().unwrap_or_default();
        let bytes = || self.path.iter().map(|key| NODE_BYTES + key.len()).sum();
        // The file's own payment reports a refusal.
        if (tag == "!reset" || tag == "!override") && self.budget.spend(&self.span(key.referenced), bytes).is_ok() {
            self.resets.push(self.path.clone());
        }
        let node = self.node(key.referenced, item);
        self.path.pop().filter(|_| tag != "!reset").map(|key| (key, node))
    }

    fn source(&self, location: Location) -> Option<&str> {
        let start = usize::try_from(location.span().byte_offset()?).ok()?;
        self.text.get(start..)?.get(..usize::try_from(location.span().byte_len()?).ok()?)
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

    fn visit_u64<E>(self, number: u64) -> Result<Raw, E> {
        Ok(Raw::Scalar(i64::try_from(number).map_or_else(|_| Value::Text(number.to_string()), Value::Integer)))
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
        while let Some(entry) = from.next_entry::<Spanned<String>, RawNode>()? {
            if entries.len() >= MAX_NAMES {
                return Err(A::Error::custom(format!("more than {MAX_NAMES} keys in one mapping")));
            }
            if entry.0.value.len() > MAX_KEY_BYTES {
                return Err(A::Error::custom(format!("a key is longer than {MAX_KEY_BYTES} bytes")));
            }
            entries.push(entry);
        }
        Ok(Raw::Map(entries))
    }
}

/// Maximum number of keys in one mapping; a large stack has ten thousand services.
const MAX_NAMES: usize = 100_000;
/// YAML's own limit for a key without `?`. The path of each value below it repeats the key.
const MAX_KEY_BYTES: usize = 1024;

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
