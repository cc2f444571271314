//! Refuses a spec whose tasks every node would reject: an update to it would stop the running tasks for nothing.

use mesh_model::container::ContainerSpec;
use mesh_model::expansion::{expand_payload, expand_spec};
use mesh_model::id::{NodeId, ServiceId, TaskId};
use mesh_model::node::NodeDescription;
use mesh_model::payload::{PayloadId, PayloadSpec};
use mesh_model::service::{Service, ServiceSpec};
use mesh_model::task::Task;
use mesh_model::template::TemplateContext;
use mesh_runtime::oci::spec_check;
use mesh_store::{Tables, node_matches};

use super::{autoscale, conflicts, data, extensions, labels, schedule};
use crate::{Error, access_rules, https};

/// A longer reason is cut: it may quote the rest of a config.
const MAX_REASON_LEN: usize = 300;

/// Checks the spec that replaces `current`. A fault that the service already has is no reason, so that it can still be scaled.
pub(super) fn check(view: &Tables, spec: &ServiceSpec, current: Option<&Service>) -> Result<(), Error> {
    access_rules::check(&spec.annotations.labels, current.map(|service| &service.spec.annotations.labels))?;
    labels::check(spec, current)?;
    conflicts::check_listeners(view, spec, current)?;
    autoscale::check(spec, current)?;
    data::check(spec, current)?;
    data::check_standby_format(view, spec)?;
    extensions::check(spec)?;
    https::check_alone(spec, current)?;
    schedule::check(spec, current)?;
    let is_new = |why: &String| current.is_none_or(|current| reason(view, &current.spec).as_ref() != Some(why));
    reason(view, spec).filter(is_new).map_or(Ok(()), |why| Err(Error::invalid(why)))
}

/// Checks a spec without secrets and configs for any node with the embedded runtime.
pub(super) fn check_embedded(spec: &ServiceSpec) -> Result<(), Error> {
    let node = NodeDescription { hostname: "node".to_owned(), ..NodeDescription::default() };
    try_task(spec, Some(&node), |_| None).map_err(Error::bad)
}

/// The warning for a service that has kept such a fault.
pub(super) fn warning(service: &Service, view: &Tables) -> Option<String> {
    let name = &service.spec.annotations.name;
    let why = reason(view, &service.spec)?;
    Some(format!("WARNING: tasks of service {name} will be rejected until its spec is corrected: {why}"))
}

/// Judges for one node that meets the constraints, by preference one with a Docker Engine, which accepts more. If there is no
/// such node yet, it may come with an engine.
fn reason(view: &Tables, spec: &ServiceSpec) -> Option<String> {
    let nodes = view.nodes().iter().filter(|node| node_matches(node, &spec.task.placement.constraints));
    let node = nodes.filter_map(|node| node.description.as_ref()).max_by_key(|node| has_engine(node));
    let find = |id| match id {
        PayloadId::Secret(id) => view.secrets().get(id).map(|secret| &secret.spec),
        PayloadId::Config(id) => view.configs().get(id).map(|config| &config.spec),
    };
    try_task(spec, node, find).err().map(|why| why.chars().take(MAX_REASON_LEN).collect())
}

/// Whether any node runs tasks without a Docker Engine.
pub(super) fn has_embedded_runtime(view: &Tables) -> bool {
    view.nodes().iter().filter_map(|node| node.description.as_ref()).any(|node| !has_engine(node))
}

fn has_engine(node: &NodeDescription) -> bool {
    node.engine.labels.get("mesh.runtime").is_some_and(|runtime| runtime.to_lowercase().starts_with("docker"))
}

/// Does with a first task what its node would do before it creates the container.
fn try_task<'a>(
    spec: &ServiceSpec,
    node: Option<&NodeDescription>,
    find: impl Fn(PayloadId) -> Option<&'a PayloadSpec>,
) -> Result<(), String> {
    let mut task = Task::new(TaskId::from_u128(1), Some(ServiceId::from_u128(1)), spec.task.clone());
    task.node_id = Some(NodeId::from_u128(1));
    task.slot = u64::from(!spec.mode.is_global());
    task.service_name.clone_from(&spec.annotations.name);
    task.service_labels.clone_from(&spec.annotations.labels);
    let unknown = NodeDescription { hostname: "node".to_owned(), ..NodeDescription::default() };
    let facts = TemplateContext::new(&task, node.unwrap_or(&unknown));
    expand_spec(&mut task.spec.container, &facts).map_err(|why| format!("template: {why}"))?;
    let container = &task.spec.container;
    try_payloads(container, &facts, find)?;
    let is_embedded = node.is_some_and(|node| !has_engine(node));
    let checked = if is_embedded { spec_check::check(&task.spec) } else { spec_check::check_process(container) };
    checked.map_err(|error| error.to_string())
}

fn try_payloads<'a>(
    container: &ContainerSpec,
    facts: &TemplateContext,
    find: impl Fn(PayloadId) -> Option<&'a PayloadSpec>,
) -> Result<(), String> {
    let expand = |id| match find(id).filter(|payload| payload.templating.is_some()) {
        Some(payload) => expand_payload(&payload.data, container, facts, |id| Some(&find(id)?.data)).map(drop),
        None => Ok(()),
    };
    for secret in &container.secrets {
        // The reason would quote the secret.
        let failed = |_| format!("template: secret {} cannot be expanded", secret.secret_name);
        expand(PayloadId::Secret(secret.secret_id)).map_err(failed)?;
    }
    for config in container.configs.iter().filter(|config| config.file.is_some()) {
        let failed = |why| format!("template: config {}: {why}", config.config_name);
        expand(PayloadId::Config(config.config_id)).map_err(failed)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn spec(container: Value) -> ServiceSpec {
        let mut spec = ServiceSpec::default();
        spec.task.container = serde_json::from_value(container).unwrap();
        spec
    }

    #[test]
    fn specs_that_no_node_runs_are_recognised() {
        for (container, expected) in [
            (json!({"mounts": [{"source": "v-{{.Task.Slot}}", "target": "/a"}, {"target": "/b"}]}), ""),
            (json!({"sysctls": {"net/core/somaxconn": "1", "vm.max_map_count": "1"}}), "vm.max_map_count is one for"),
            (json!({"hostname": "{{.Task.ID}}.{{.Node.ID}}.long.example.org"}), "longer than 64 bytes"),
            (json!({"oom_score_adj": 2000}), "not from -1000 to 1000"),
            (json!({"isolation": "hyperv"}), "not supported on Linux"),
            (json!({"mounts": [{"kind": "tmpfs", "target": "/a", "tmpfs": {"options": [["exe"]]}}]}), "\"exe\" is no"),
            (
                json!({"mounts": [{"kind": "tmpfs", "target": "/a", "tmpfs": {"options": [["noexec"], ["uid", "7"]]}}]}),
                "",
            ),
            (json!({"env": ["=1"]}), "has no name"),
            (json!({"mounts": [{"kind": "bind", "source": "a", "target": "/a"}]}), "not an absolute path"),
            (json!({"cap_drop": ["NETRAW"]}), "unknown capability"),
            (json!({"ulimits": [{"name": "nofile", "soft": 9, "hard": 1}]}), "above the hard limit"),
            (json!({"mounts": [{"target": "/"}]}), "Mounts.Target"),
            (json!({"mounts": [{"target": "/a/.."}]}), "Mounts.Target"),
            (json!({"mounts": [{"target": "/a/../b"}]}), ""),
            (json!({"mounts": [{"source": "a b", "target": "/a"}]}), "not a valid volume name"),
            (json!({"mounts": [{"target": "/a", "volume": {"driver": "rexray"}}]}), "volume driver"),
            (json!({"mounts": [{"target": "/a", "volume": {"labels": {"a": "{{.B}}"}}}]}), "template: \".B\""),
            (json!({"mounts": [{"target": "/a", "volume": {"driver_options": {"size": "1g"}}}]}), "unknown option"),
            (json!({"mounts": [{"target": "/a", "volume": {"driver_options": {"type": "nfs"}}}]}), "device option"),
            (json!({"env": ["F={{ .Name }}"]}), "template: \".Name\""),
        ] {
            let why = try_task(&spec(container), Some(&NodeDescription::default()), |_| None).err().unwrap_or_default();
            assert!(why.contains(expected) && why.is_empty() == expected.is_empty(), "{expected}: {why}");
        }
    }

    #[test]
    fn a_service_may_keep_its_fault_but_not_get_another() {
        let view = Tables::default();
        let stored = Service::new(ServiceId::from_u128(1), spec(json!({"env": ["F={{.A}}"]})));
        assert!(check(&view, &stored.spec, None).is_err());
        assert!(check(&view, &spec(json!({"env": ["F={{.A}}", "G=1"]})), Some(&stored)).is_ok());
        assert!(check(&view, &spec(json!({"env": ["F={{.B}}"]})), Some(&stored)).is_err());
        assert!(warning(&stored, &view).unwrap().contains("will be rejected"));
    }

    #[test]
    fn a_node_that_has_not_joined_yet_may_have_a_volume_driver() {
        let wanted = spec(json!({"mounts": [{"target": "/a", "volume": {"driver": "rexray"}}]}));
        assert!(check(&Tables::default(), &wanted, None).is_ok());
    }
}
