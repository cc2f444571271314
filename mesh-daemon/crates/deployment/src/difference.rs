//! Compares two states of a stack field by field.

use std::collections::{BTreeMap, BTreeSet};

use mesh_api_types::ServiceSpec;
use mesh_model::autoscale::REPLICAS_LABEL;
use serde::Serialize;
use serde_json::Value;

/// A service that differs.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ServiceDifference {
    /// Its name.
    pub name: String,
    /// `create`, `update` or `remove`.
    pub action: &'static str,
    /// What differs.
    pub fields: Vec<FieldDifference>,
}

/// A field that differs.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct FieldDifference {
    /// As in `service inspect`, without `TaskTemplate`.
    pub path: String,
    /// Its former value, as JSON.
    pub from: Option<String>,
    /// Its new value.
    pub to: Option<String>,
}

impl ServiceDifference {
    /// Whether it changes each field that `other` does. The values may differ, as after a scaling or by an interim rule.
    pub fn covers(&self, other: &Self) -> bool {
        let has = |field: &FieldDifference| self.fields.iter().any(|it| it.path == field.path);
        (&self.name, self.action) == (&other.name, other.action) && other.fields.iter().all(has)
    }
}

/// The services that differ, by name. Neither a forced update nor the count of an autoscaled service is a difference.
pub fn between(before: &[ServiceSpec], after: &[ServiceSpec]) -> Vec<ServiceDifference> {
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

/// The values of a spec as JSON, by their path.
pub fn fields(spec: &ServiceSpec) -> BTreeMap<String, String> {
    let (mut spec, mut fields) = (spec.clone().with_defaults(), BTreeMap::new());
    spec.task_template.force_update = 0;
    if let Some(mode) = spec.mode.replicated.as_mut().filter(|_| spec.labels.contains_key(REPLICAS_LABEL)) {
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
}
