//! Compares two states of a stack field by field, for `--dry-run` and `stack diff`.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use serde::Serialize;
use serde_json::Value;

use super::super::client::Client;
use super::super::columns::line;
use super::super::service::AUTOSCALE_LABEL;
use crate::types::{Network, ServiceSpec};

/// A variable with one of these in its name is not printed: plans end up in the logs of pipelines.
const SENSITIVE: [&str; 11] =
    ["PASS", "PW", "AUTH", "SECRET", "TOKEN", "KEY", "CREDENTIAL", "DSN", "JWT", "SALT", "HOOK"];

/// A service that differs.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ServiceDifference {
    pub(super) name: String,
    /// `create`, `update` or `remove`.
    action: &'static str,
    fields: Vec<FieldDifference>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct FieldDifference {
    /// As in `service inspect`, without `TaskTemplate`.
    path: String,
    from: Option<String>,
    to: Option<String>,
}

impl ServiceDifference {
    /// Whether it changes each field that `other` does. The values may differ, as after a scaling or by an interim rule.
    pub(super) fn covers(&self, other: &Self) -> bool {
        let has = |field: &FieldDifference| self.fields.iter().any(|it| it.path == field.path);
        (&self.name, self.action) == (&other.name, other.action) && other.fields.iter().all(has)
    }
}

/// The services that differ, by name. Neither a forced update nor the count of an autoscaled service is a difference.
pub(super) fn between(before: &[ServiceSpec], after: &[ServiceSpec]) -> Vec<ServiceDifference> {
    let [before, after] =
        [before, after].map(|specs| BTreeMap::from_iter(specs.iter().map(|spec| (&spec.name, fields(spec)))));
    let (names, none) = (BTreeSet::from_iter(before.keys().chain(after.keys())), BTreeMap::new());
    let differences = names.into_iter().filter(|name| before.get(*name) != after.get(*name)).map(|name| {
        let (action, from, to) = match (before.get(name), after.get(name)) {
            (Some(from), Some(to)) => ("update", from, to),
            (None, Some(to)) => ("create", &none, to),
            (_, None) => ("remove", &none, &none),
        };
        let paths = BTreeSet::from_iter(from.keys().chain(to.keys()))
            .into_iter()
            .filter(|path| from.get(*path) != to.get(*path));
        let field = |path: &String| FieldDifference {
            path: path.clone(),
            from: from.get(path).cloned(),
            to: to.get(path).cloned(),
        };
        ServiceDifference { name: (*name).clone(), action, fields: paths.map(field).collect() }
    });
    differences.collect()
}

fn fields(spec: &ServiceSpec) -> BTreeMap<String, String> {
    let (mut spec, mut fields) = (spec.clone().with_defaults(), BTreeMap::new());
    spec.task_template.force_update = 0;
    if let Some(mode) = spec.mode.replicated.as_mut().filter(|_| spec.labels.contains_key(AUTOSCALE_LABEL)) {
        mode.replicas = None;
    }
    flatten("", &serde_json::to_value(spec).unwrap_or_default(), &mut fields);
    fields.remove("Name");
    fields.remove("ForceUpdate");
    fields
}

/// Omits what is empty, as Docker's clients do or do not.
fn flatten(path: &str, value: &Value, fields: &mut BTreeMap<String, String>) {
    match value {
        Value::Object(map) => {
            for (key, value) in map {
                let path = format!("{path}.{key}");
                flatten(path.trim_start_matches('.').trim_start_matches("TaskTemplate."), value, fields);
            }
            // `Global` says all by being there.
            fields.extend((map.is_empty() && path.starts_with("Mode.")).then(|| (path.to_owned(), "{}".to_owned())));
        }
        Value::Array(items) if path == "ContainerSpec.Env" => {
            for (name, value) in items.iter().filter_map(Value::as_str).map(|it| it.split_once('=').unwrap_or((it, "")))
            {
                fields.insert(format!("{path}.{name}"), Value::from(value).to_string());
            }
        }
        Value::Array(items) if items.iter().all(Value::is_object) => {
            items.iter().enumerate().for_each(|(at, item)| flatten(&format!("{path}[{at}]"), item, fields));
        }
        Value::Null | Value::Bool(false) => {}
        Value::String(text) if text.is_empty() && !path.contains("Labels.") => {}
        Value::Array(_) | Value::Bool(true) | Value::Number(_) | Value::String(_) => {
            drop(fields.insert(path.to_owned(), value.to_string()))
        }
    }
}

/// Prepares differences for readers: names in place of IDs, and no passwords.
pub(super) fn readable(client: &Client, mut differences: Vec<ServiceDifference>) -> Result<Vec<ServiceDifference>> {
    let networks: Vec<Network> = client.get("/networks")?;
    let networks =
        BTreeMap::from_iter(networks.iter().map(|it| (format!("\"{}\"", it.id), format!("\"{}\"", it.name))));
    for service in &mut differences {
        let is_id = |field: &FieldDifference| field.path.ends_with(".SecretID") || field.path.ends_with(".ConfigID");
        if !service.fields.iter().all(is_id) {
            service.fields.retain(|field| !is_id(field));
        }
        for FieldDifference { path, from, to } in &mut service.fields {
            for value in from.iter_mut().chain(to) {
                *value = if is_sensitive(path, value) { "(hidden)" } else { networks.get(value).unwrap_or(value) }
                    .to_owned();
            }
        }
    }
    Ok(differences)
}

fn is_sensitive(path: &str, value: &str) -> bool {
    let Some(name) = path.strip_prefix("ContainerSpec.Env.").map(str::to_uppercase) else { return false };
    SENSITIVE.iter().any(|word| name.contains(word))
        || ["PASSWORD", "PWD="].iter().any(|word| value.to_uppercase().contains(word))
        || (value.contains(':') && value.contains('@'))
}

pub(super) fn print(differences: &[ServiceDifference]) -> Result<()> {
    for ServiceDifference { name, action, fields } in differences {
        let sign = match *action {
            "create" => '+',
            "remove" => '-',
            _ => '~',
        };
        line(format!("{sign} service {name}"))?;
        for FieldDifference { path, from, to } in fields {
            line(match (from, to) {
                (Some(from), Some(to)) => format!("    ~ {path}: {from} -> {to}"),
                (Some(from), None) => format!("    - {path}: {from}"),
                (None, to) => format!("    + {path}: {}", to.as_deref().unwrap_or_default()),
            })?;
        }
    }
    Ok(())
}

#[test]
fn only_the_fields_that_differ_are_named() {
    use serde_json::json;
    let spec = |name: &str, replicas: u64, container: Value| -> ServiceSpec {
        let task = json!({"ContainerSpec": container, "ForceUpdate": replicas});
        serde_json::from_value(
            json!({"Name": name, "Mode": {"Replicated": {"Replicas": replicas}}, "TaskTemplate": task}),
        )
        .unwrap()
    };
    let before = [
        spec("web", 2, json!({"Env": ["A=1", "B=2"], "Args": ["x"]})),
        spec("old", 1, json!({})),
        spec("db", 1, json!({})),
    ];
    let after = [
        spec("web", 0, json!({"Env": ["B=2", "C="], "Args": ["x"]})),
        spec("db", 1, json!({"Mounts": [], "TTY": false})),
    ];
    let fields = json!([
        {"Path": "ContainerSpec.Env.A", "From": "\"1\"", "To": null},
        {"Path": "ContainerSpec.Env.C", "From": null, "To": "\"\""},
        {"Path": "Mode.Replicated.Replicas", "From": "2", "To": "0"},
    ]);
    let expected = json!([{"Name": "old", "Action": "remove", "Fields": []}, {"Name": "web", "Action": "update", "Fields": fields}]);
    assert_eq!(json!(between(&before, &after)), expected);
    assert!(is_sensitive("ContainerSpec.Env.db_password", "") && is_sensitive("ContainerSpec.Env.URL", "pg://a:b@c"));
    assert!(is_sensitive("ContainerSpec.Env.DB_PW", "") && is_sensitive("ContainerSpec.Env.MYSQL", "a:b@tcp(db)/x"));
}
