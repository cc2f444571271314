//! The schema of Compose file format 3.13, and its validator.
//!
//! Strings are cast where the schema expects a number or a boolean, because interpolation yields strings.

use super::super::super::units;
use super::spanned::{ComposeError, Node, Value};

/// The type that the schema allows for a node.
pub(super) enum Shape {
    Any,
    Text,
    Bool,
    Integer,
    Number,
    /// A duration such as `1m30s`.
    Duration,
    /// A scalar or null.
    Plain,
    /// One of these strings.
    Word(&'static [&'static str]),
    List(&'static Shape),
    /// A mapping whose keys are object names.
    Named(&'static Shape),
    /// A mapping with arbitrary keys.
    Free(&'static Shape),
    /// A mapping with only these keys and `x-` extensions.
    Fields(&'static [(&'static str, Shape)]),
    Null,
    /// The first alternative that matches.
    Either(&'static [Shape]),
}

use Shape::{Any, Bool, Duration, Either, Fields, Free, Integer, List, Named, Null, Number, Plain, Text, Word};

const TEXTS: Shape = List(&Text);
const TEXT_OR_TEXTS: Shape = Either(&[Text, List(&Text)]);
const PAIRS: Shape = Either(&[Free(&Plain), List(&Text)]);
const OPTIONS: Shape = Free(&Plain);

/// The whole file.
pub(super) const FILE: Shape = Fields(&[
    ("version", Text),
    ("services", Named(&SERVICE)),
    ("networks", Named(&NETWORK)),
    ("volumes", Named(&VOLUME)),
    ("secrets", Named(&FILE_OBJECT)),
    ("configs", Named(&FILE_OBJECT)),
]);

const SERVICE: Shape = Fields(&[
    ("build", Either(&[Text, Free(&Any)])),
    ("cap_add", TEXTS),
    ("cap_drop", TEXTS),
    ("cgroup_parent", Text),
    ("cgroupns_mode", Text),
    ("command", TEXT_OR_TEXTS),
    ("configs", List(&FILE_USE)),
    ("container_name", Text),
    ("credential_spec", Fields(&[("config", Text), ("file", Text), ("registry", Text)])),
    ("depends_on", TEXTS),
    ("deploy", Either(&[DEPLOY, Null])),
    ("devices", TEXTS),
    ("dns", TEXT_OR_TEXTS),
    ("dns_search", TEXT_OR_TEXTS),
    ("domainname", Text),
    ("entrypoint", TEXT_OR_TEXTS),
    ("env_file", TEXT_OR_TEXTS),
    ("environment", PAIRS),
    ("expose", List(&Either(&[Text, Number]))),
    ("external_links", TEXTS),
    ("extra_hosts", PAIRS),
    ("group_add", List(&Either(&[Text, Number]))),
    ("healthcheck", HEALTHCHECK),
    ("hostname", Text),
    ("image", Text),
    ("init", Bool),
    ("ipc", Text),
    ("isolation", Text),
    ("labels", PAIRS),
    ("links", TEXTS),
    ("logging", Fields(&[("driver", Text), ("options", OPTIONS)])),
    ("mac_address", Text),
    ("network_mode", Text),
    ("networks", Either(&[List(&Text), Named(&Either(&[NETWORK_USE, Null]))])),
    ("oom_score_adj", Integer),
    ("pid", Either(&[Text, Null])),
    ("ports", List(&Either(&[Text, Integer, PORT]))),
    ("privileged", Bool),
    ("read_only", Bool),
    ("restart", Text),
    ("secrets", List(&FILE_USE)),
    ("security_opt", TEXTS),
    ("shm_size", Either(&[Text, Number])),
    ("stdin_open", Bool),
    ("stop_grace_period", Duration),
    ("stop_signal", Text),
    ("sysctls", PAIRS),
    ("tmpfs", TEXT_OR_TEXTS),
    ("tty", Bool),
    ("ulimits", Free(&Either(&[Integer, Fields(&[("hard", Integer), ("soft", Integer)])]))),
    ("user", Text),
    ("userns_mode", Text),
    ("volumes", List(&Either(&[Text, VOLUME_USE]))),
    ("working_dir", Text),
]);

const PORT: Shape = Fields(&[("mode", Text), ("protocol", Text), ("published", Integer), ("target", Integer)]);

const FILE_USE: Shape =
    Either(&[Text, Fields(&[("gid", Text), ("mode", Integer), ("source", Text), ("target", Text), ("uid", Text)])]);

const NETWORK_USE: Shape =
    Fields(&[("aliases", TEXTS), ("driver_opts", OPTIONS), ("ipv4_address", Text), ("ipv6_address", Text)]);

const VOLUME_USE: Shape = Fields(&[
    ("bind", Fields(&[("propagation", Text)])),
    ("cluster", Fields(&[])),
    ("consistency", Text),
    ("read_only", Bool),
    ("source", Text),
    ("target", Text),
    ("tmpfs", Fields(&[("size", Integer)])),
    ("type", Word(&["volume", "bind", "tmpfs", "npipe", "cluster"])),
    ("volume", Fields(&[("nocopy", Bool)])),
]);

const HEALTHCHECK: Shape = Fields(&[
    ("disable", Bool),
    ("interval", Duration),
    ("retries", Integer),
    ("start_interval", Duration),
    ("start_period", Duration),
    ("test", TEXT_OR_TEXTS),
    ("timeout", Duration),
]);

const DEPLOY: Shape = Fields(&[
    ("endpoint_mode", Text),
    ("labels", PAIRS),
    ("mode", Word(&["replicated", "global", "replicated-job", "global-job"])),
    (
        "placement",
        Fields(&[
            ("constraints", TEXTS),
            ("max_replicas_per_node", Integer),
            ("preferences", List(&Fields(&[("spread", Text)]))),
        ]),
    ),
    ("replicas", Integer),
    (
        "resources",
        Fields(&[
            ("limits", Fields(&[("cpus", Text), ("memory", Text), ("pids", Integer)])),
            ("reservations", Fields(&[("cpus", Text), ("generic_resources", List(&GENERIC)), ("memory", Text)])),
        ]),
    ),
    (
        "restart_policy",
        Fields(&[
            ("condition", Word(&["none", "on-failure", "any"])),
            ("delay", Duration),
            ("max_attempts", Integer),
            ("window", Duration),
        ]),
    ),
    ("rollback_config", UPDATE),
    ("update_config", UPDATE),
]);

const GENERIC: Shape = Fields(&[("discrete_resource_spec", Fields(&[("kind", Text), ("value", Integer)]))]);

const UPDATE: Shape = Fields(&[
    ("delay", Duration),
    ("failure_action", Word(&["pause", "continue", "rollback"])),
    ("max_failure_ratio", Number),
    ("monitor", Duration),
    ("order", Word(&["start-first", "stop-first"])),
    ("parallelism", Integer),
]);

const EXTERNAL: Shape = Either(&[Bool, Fields(&[("name", Text)])]);

const NETWORK: Shape = Either(&[
    Null,
    Fields(&[
        ("attachable", Bool),
        ("driver", Text),
        ("driver_opts", OPTIONS),
        ("external", EXTERNAL),
        ("internal", Bool),
        ("ipam", Fields(&[("config", List(&Fields(&[("subnet", Text)]))), ("driver", Text)])),
        ("labels", PAIRS),
        ("name", Text),
    ]),
]);

const VOLUME: Shape = Either(&[
    Null,
    Fields(&[
        ("driver", Text),
        ("driver_opts", OPTIONS),
        ("external", EXTERNAL),
        ("labels", PAIRS),
        ("name", Text),
        ("spec", Any),
    ]),
]);

const FILE_OBJECT: Shape = Fields(&[
    ("driver", Text),
    ("driver_opts", OPTIONS),
    ("external", EXTERNAL),
    ("file", Text),
    ("labels", PAIRS),
    ("name", Text),
    ("template_driver", Text),
]);

/// Validates a node recursively and casts strings to the expected types.
pub(super) fn check(node: &mut Node, shape: &'static Shape, path: &str, errors: &mut Vec<ComposeError>) {
    if let Either(shapes) = shape {
        return match shapes.iter().find(|shape| matches_shape(node, shape)) {
            Some(shape) => check(node, shape, path, errors),
            None => errors.push(ComposeError::at(&node.at, format!("{path} must be {}", describe(shape)))),
        };
    }
    if !matches_shape(node, shape) {
        errors.push(ComposeError::at(&node.at, format!("{path} must be {}", describe(shape))));
        return;
    }
    cast(node, shape);
    let below = |name: &str| if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") };
    match (&mut node.value, shape) {
        (Value::List(items), List(shape)) => {
            for (index, item) in items.iter_mut().enumerate() {
                check(item, shape, &below(&index.to_string()), errors);
            }
        }
        (Value::Map(map), Named(shape) | Free(shape)) => {
            for (name, item) in map {
                check(item, shape, &below(name), errors);
            }
        }
        (Value::Map(map), Fields(fields)) => {
            for (name, item) in map {
                match fields.iter().find(|(field, _)| field == name) {
                    Some((_, shape)) => check(item, shape, &below(name), errors),
                    None if name.starts_with("x-") => {}
                    None => errors.push(ComposeError::at(&item.at, unknown(path, name, fields))),
                }
            }
        }
        _ => {}
    }
}

fn unknown(path: &str, name: &str, fields: &[(&'static str, Shape)]) -> String {
    let parent = if path.is_empty() { "(root)" } else { path };
    let near = fields.iter().map(|(field, _)| *field).filter(|field| distance(field, name) <= 2);
    let suggestion = near.min_by_key(|field| distance(field, name));
    let suggestion = suggestion.map(|field| format!(": did you mean \"{field}\"?")).unwrap_or_default();
    format!("{parent} Additional property {name} is not allowed{suggestion}")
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

/// Whether a node matches a shape, ignoring its children.
fn matches_shape(node: &Node, shape: &Shape) -> bool {
    match (&node.value, shape) {
        (_, Any)
        | (Value::Text(_), Text)
        | (Value::Bool(_), Bool)
        | (Value::Integer(_), Integer | Number)
        | (Value::Number(_), Number)
        | (Value::Null, Null)
        | (Value::List(_), List(_))
        | (Value::Map(_), Free(_) | Fields(_)) => true,
        (value, Plain) => !matches!(value, Value::List(_) | Value::Map(_)),
        (Value::Map(map), Named(_)) => map.keys().all(|name| is_name(name)),
        (Value::Text(text), Word(words)) => words.contains(&text.as_str()),
        (Value::Text(text), Duration) => units::duration(text).is_ok(),
        (Value::Text(_), Bool | Integer | Number) => parse_as(node, shape).is_some(),
        (_, Either(shapes)) => shapes.iter().any(|shape| matches_shape(node, shape)),
        _ => false,
    }
}

/// Parses a string as the boolean or number that `shape` expects.
fn parse_as(node: &Node, shape: &Shape) -> Option<Value> {
    let text = node.text()?;
    match shape {
        Integer => text.parse().ok().map(Value::Integer),
        Number => text.parse().ok().map(Value::Number),
        Bool => match text.to_lowercase().as_str() {
            "y" | "yes" | "true" | "on" => Some(Value::Bool(true)),
            "n" | "no" | "false" | "off" => Some(Value::Bool(false)),
            _ => None,
        },
        _ => None,
    }
}

fn cast(node: &mut Node, shape: &Shape) {
    if let Some(value) = parse_as(node, shape) {
        node.value = value;
    }
}

fn describe(shape: &Shape) -> String {
    let fixed = match shape {
        Any => "a value",
        Text => "a string",
        Bool => "a boolean",
        Integer => "an integer",
        Number => "a number",
        Duration => "a duration such as 1m30s",
        Plain => "a string, a number or null",
        List(_) => "a list",
        Named(_) => "a mapping whose keys consist of letters, digits, \".\", \"_\" and \"-\"",
        Free(_) | Fields(_) => "a mapping",
        Null => "null",
        Word(words) => return format!("one of {}", words.join(", ")),
        Either(shapes) => return shapes.iter().map(describe).collect::<Vec<_>>().join(" or "),
    };
    fixed.to_owned()
}
