//! The names that a container knows itself by. Programs announce them to their peers, so they resolve in its networks.

use crate::node::NodeDescription;
use crate::task::Task;
use crate::template::{self, TemplateContext};

/// Maximum length of a name (RFC 1035 section 2.3.4). A longer host name or template gets no record.
const MAX_NAME: usize = 253;
/// Digits of a short container id, which is the default host name.
const SHORT_ID: usize = 12;

/// The host name of a task's spec, and its short container id.
#[must_use]
pub fn host_names(task: &Task, node: Option<&NodeDescription>) -> Vec<String> {
    let is_name = |name: &String| (1..=MAX_NAME).contains(&name.len());
    // Only the templates of services are expanded: a worker must not give the leader that work.
    let hostname = Some(task.spec.container.hostname.clone()).filter(is_name).and_then(|name| {
        if !name.contains("{{") {
            return Some(name);
        }
        let node = node.filter(|_| task.service_id.is_some())?;
        template::fill(&name, &TemplateContext::new(task, node), None).ok().filter(is_name)
    });
    // The node reports the id, and could otherwise choose any name.
    let id = task.status.container.as_ref().and_then(|container| container.container_id.get(..SHORT_ID));
    let id = id.filter(|id| id.bytes().all(|byte| byte.is_ascii_hexdigit()));
    hostname.into_iter().chain(id.map(str::to_owned)).collect()
}
