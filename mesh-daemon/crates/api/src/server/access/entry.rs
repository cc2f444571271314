//! Describes a request for the audit log.
//!
//! Only the parameters and fields listed here are copied. Error messages are not, because they may quote the request.

use axum::extract::Query;
use axum::http::{StatusCode, Uri};
use mesh_base::access_rule::is_label;
use mesh_model::service::PORT_LABEL;
use serde_json::Value;

use super::Caller;
use super::caller::cut;
use super::routes::Route;
use crate::audit::Log;
use crate::local::remote_containers;
use crate::types::AuditEntry;
use crate::{ApiContext, convert};

const PARAMETERS: &[&str] = &[
    "name",
    "names",
    "fromImage",
    "repo",
    "tag",
    "path",
    "port",
    "signal",
    "force",
    "replace",
    "rollback",
    "rotateWorkerToken",
    "rotateManagerToken",
    "rotateManagerUnlockKey",
];

/// Paths in a request body.
const FIELDS: &[&str] = &[
    "Name",
    "Image",
    "TaskTemplate.ContainerSpec.Image",
    "Mode.Replicated.Replicas",
    "Role",
    "Availability",
    "Container",
    "User",
    "Privileged",
    "ReadOnlyVolumes",
    "Action",
    "Subnets",
    "AllNodes",
    "CAConfig.ForceRotate",
];

/// An entry that is written when it is dropped, so that a cancelled request leaves one too.
pub(super) struct PendingEntry<'a> {
    api: &'a ApiContext,
    log: Log,
    entry: AuditEntry,
}

impl<'a> PendingEntry<'a> {
    pub(super) fn new(api: &'a ApiContext, caller: &Caller, route: &Route, uri: &Uri) -> Self {
        let query: Vec<(String, String)> = Query::try_from_uri(uri).map(|query| query.0).unwrap_or_default();
        let details = PARAMETERS.iter().filter_map(|wanted| {
            let values = query.iter().filter(|(name, value)| name == wanted && !value.is_empty());
            let values: Vec<_> = values.map(|(_, value)| value.as_str()).collect();
            (!values.is_empty()).then(|| ((*wanted).to_owned(), cut(&values.join(","))))
        });
        // The ID of a container says nothing once that is gone.
        let path = uri.path().find("/containers/").and_then(|start| uri.path().get(start..));
        let task = path.and_then(|path| remote_containers::task_name(api, path));
        let details = details.chain(task.map(|name| ("task".to_owned(), cut(&name))));
        let entry = AuditEntry {
            time: convert::time(api.node.now()),
            node: node(api),
            listener: caller.listener.to_owned(),
            who: caller.identity.clone(),
            action: cut(&route.action),
            object: cut(&route.object),
            details: details.collect(),
            result: "cancelled".to_owned(),
            ..AuditEntry::default()
        };
        Self { api, log: Log::Changes, entry }
    }

    /// Adds the listed fields of a request body.
    pub(super) fn describe(&mut self, body: &[u8]) {
        let Ok(body) = serde_json::from_slice::<Value>(body) else { return };
        for path in FIELDS {
            let text = match path.split('.').try_fold(&body, member) {
                Some(Value::String(text)) if !text.is_empty() => cut(text),
                Some(value @ (Value::Bool(true) | Value::Number(_) | Value::Array(_))) => cut(&value.to_string()),
                _ => continue,
            };
            let name = path.rsplit('.').next().unwrap_or(path);
            self.entry.details.insert(name.to_ascii_lowercase(), text);
        }
        let grants = grants(&self.entry.action, &body);
        self.entry.details.extend(grants.map(|(name, text)| (name.to_owned(), cut(&text))));
    }

    /// Adds the id from the response to a creation.
    pub(super) fn created(&mut self, body: &[u8]) {
        let body = serde_json::from_slice::<Value>(body).unwrap_or_default();
        let id = member(&body, "Id").and_then(Value::as_str);
        self.entry.details.extend(id.map(|id| ("id".to_owned(), cut(id))));
    }

    pub(super) fn answered(&mut self, status: StatusCode) {
        let has_failed = status.is_client_error() || status.is_server_error();
        self.entry.status = status.as_u16();
        self.entry.result = if has_failed { "failed" } else { "ok" }.to_owned();
    }

    pub(super) fn refused(mut self) {
        (self.log, self.entry.status) = (Log::Refusals, StatusCode::FORBIDDEN.as_u16());
        "refused".clone_into(&mut self.entry.result);
    }
}

impl Drop for PendingEntry<'_> {
    fn drop(&mut self) {
        let Some(audit) = &self.api.audit else { return };
        let mut entry = std::mem::take(&mut self.entry);
        // The request may have created or joined the swarm.
        if entry.node.is_empty() {
            entry.node = node(self.api);
        }
        if entry.object.is_empty() {
            entry.object = entry.details.remove("name").unwrap_or_default();
        }
        audit.record(self.log, entry);
    }
}

/// The parts of a spec that decide who can read secrets and reach a service. Other labels than these may hold credentials.
fn grants(action: &str, body: &Value) -> impl Iterator<Item = (&'static str, String)> + use<> {
    let at = |path: &str| path.split('.').try_fold(body, member);
    let autolock = at("EncryptionConfig.AutoLockManagers").and_then(Value::as_bool).unwrap_or(false);
    let has_root = at("CAConfig.SigningCACert").and_then(Value::as_str).is_some_and(|pem| !pem.is_empty());
    let secrets = at("TaskTemplate.ContainerSpec.Secrets").and_then(Value::as_array).into_iter().flatten();
    let secrets: Vec<_> = secrets.filter_map(|secret| member(secret, "SecretName")?.as_str()).collect();
    let labels = at("Labels").or(at("Add")).and_then(Value::as_object).into_iter().flatten();
    let removed = at("Remove").and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str);
    let labels = labels.filter(|(key, _)| action == "node.update" || key.starts_with(PORT_LABEL) || is_label(key));
    let labels: Vec<_> = labels.map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or_default())).collect();
    let ports = at("EndpointSpec.Ports").and_then(Value::as_array).into_iter().flatten();
    let ports: Vec<_> = ports.map(published).collect();
    let all = [
        Some(("ports", ports.join(","))),
        (action == "swarm.update").then(|| ("autolock", autolock.to_string())),
        has_root.then(|| ("signingcacert", "given".to_owned())),
        Some(("secrets", secrets.join(","))),
        Some(("labels", labels.join(","))),
        Some(("removed", Vec::from_iter(removed.filter(|key| is_label(key))).join(","))),
    ];
    all.into_iter().flatten().filter(|(_, text)| !text.is_empty())
}

/// A port of a service as `PUBLISHED:TARGET/PROTOCOL`; 0 stands for one that the swarm chooses.
fn published(port: &Value) -> String {
    let number = |name| member(port, name).and_then(Value::as_u64).unwrap_or(0);
    let protocol = member(port, "Protocol").and_then(Value::as_str).filter(|it| !it.is_empty()).unwrap_or("tcp");
    format!("{}:{}/{protocol}", number("PublishedPort"), number("TargetPort"))
}

fn node(api: &ApiContext) -> String {
    api.node.local().node_id.map(|id| id.to_string()).unwrap_or_default()
}

/// Ignores case, as the handlers do.
fn member<'a>(value: &'a Value, name: &str) -> Option<&'a Value> {
    value.as_object()?.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value)
}

#[test]
fn an_entry_names_what_decides_about_secrets_and_ports() {
    use serde_json::json;
    let secrets = json!({"ContainerSpec": {"Secrets": [{"SecretName": "a"}, {"secretname": "b"}]}});
    let root = json!({"SigningCACert": "PEM", "SigningCAKey": "KEY"});
    let ports = json!([{"PublishedPort": 8080, "TargetPort": 80}, {"TargetPort": 53, "Protocol": "udp"}]);
    for (action, body, expected) in [
        ("service.update", json!({"EndpointSpec": {"Ports": ports}}), "ports=8080:80/tcp,0:53/udp"),
        ("swarm.update", json!({}), "autolock=false"),
        ("swarm.update", json!({"EncryptionConfig": {"AutoLockManagers": true}}), "autolock=true"),
        ("swarm.update", json!({"CAConfig": root}), "autolock=false signingcacert=given"),
        ("service.update", json!({"Labels": {"mesh.port.80.allow": "::1"}}), "labels=mesh.port.80.allow=::1"),
        (
            "network.update",
            json!({"Add": {"mesh.allow-from": "a"}, "Remove": ["mesh.allow-from-mode"]}),
            "labels=mesh.allow-from=a removed=mesh.allow-from-mode",
        ),
        ("node.update", json!({"Labels": {"zone": "dmz"}}), "labels=zone=dmz"),
        ("service.update", json!({"Labels": {"basicauth": "x"}, "TaskTemplate": secrets}), "secrets=a,b"),
    ] {
        let shown: Vec<_> = grants(action, &body).map(|(name, text)| format!("{name}={text}")).collect();
        assert_eq!(shown.join(" "), expected);
    }
}
