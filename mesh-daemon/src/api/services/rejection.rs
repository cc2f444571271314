//! Predicts that nodes will reject every task of a service. Swarm stores such specs, so this is only a warning.

use crate::model::id::{NodeId, TaskId};
use crate::model::node::NodeDescription;
use crate::model::service::Service;
use crate::model::task::Task;
use crate::model::template::{NO_LOOKUP, TemplateContext, fill};
use crate::runtime::oci::spec_check;
use crate::store::Tables;

/// The warning for a service, if any. It is judged for one node, by preference one with a Docker Engine.
pub(super) fn warning(service: &Service, view: &Tables) -> Option<String> {
    let node = view.nodes().iter().filter_map(|node| node.description.as_ref()).max_by_key(|node| has_engine(node))?;
    let why = check(service, node).err()?;
    Some(format!(
        "WARNING: tasks of service {} will be rejected until its spec is corrected: {why}",
        service.spec.annotations.name
    ))
}

fn has_engine(node: &NodeDescription) -> bool {
    node.engine.labels.get("mesh.runtime").is_some_and(|runtime| runtime.to_lowercase().starts_with("docker"))
}

fn check(service: &Service, node: &NodeDescription) -> Result<(), String> {
    let mut task = Task::new(TaskId::from_u128(1), Some(service.id), service.spec.task.clone());
    task.node_id = Some(NodeId::from_u128(1));
    task.service_name.clone_from(&service.spec.annotations.name);
    task.service_labels.clone_from(&service.spec.annotations.labels);
    let context = TemplateContext::new(&task, node);
    let container = &mut task.spec.container;
    let paths = container.mounts.iter_mut().flat_map(|mount| [&mut mount.source, &mut mount.target]);
    for text in paths.chain(&mut container.env).chain([&mut container.hostname]) {
        *text = fill(text, &context, NO_LOOKUP).map_err(|why| format!("template: {why}"))?;
    }
    let checked = if has_engine(node) { spec_check::check_process(container) } else { spec_check::check(&task.spec) };
    checked.map_err(|error| error.to_string())
}

#[test]
fn specs_that_no_node_runs_are_recognised() {
    use serde_json::json;

    use crate::model::id::ServiceId;
    use crate::model::service::ServiceSpec;

    for (container, expected) in [
        (json!({"mounts": [{"source": "v-{{.Task.Slot}}", "target": "/a"}, {"target": "/b"}]}), ""),
        (json!({"cap_drop": ["NETRAW"]}), "unknown capability"),
        (json!({"ulimits": [{"name": "nofile", "soft": 9, "hard": 1}]}), "above the hard limit"),
        (json!({"mounts": [{"target": "/"}]}), "Mounts.Target"),
        (json!({"mounts": [{"source": "a b", "target": "/a"}]}), "not a valid volume name"),
        (json!({"mounts": [{"target": "/a", "volume": {"driver": "rexray"}}]}), "volume driver"),
        (json!({"env": ["F={{ .Name }}"]}), "template: \".Name\""),
    ] {
        let mut service = Service::new(ServiceId::from_u128(1), ServiceSpec::default());
        service.spec.task.container = serde_json::from_value(container).unwrap();
        let why = check(&service, &NodeDescription::default()).err().unwrap_or_default();
        assert!(why.contains(expected) && why.is_empty() == expected.is_empty(), "{expected}: {why}");
    }
}
