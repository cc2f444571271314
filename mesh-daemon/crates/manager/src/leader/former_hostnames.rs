//! Forgets the former name of a host once no service uses it. Another host may get that name, and later constraints mean that one.

use std::time::Duration;

use mesh_base::report::chain;
use mesh_model::node::Node;
use mesh_model::task::TaskSpec;
use mesh_store::{Store, Tables};

/// The time between two calls of [`forget_unused`], which reads all services while a node has a former name.
pub(super) const INTERVAL: Duration = Duration::from_secs(5);

/// A rollback may need it too, unless it is another host's by now. So does a task that its update has not replaced yet.
fn is_used(view: &Tables, hostname: &str) -> bool {
    let names = |task: &TaskSpec| task.placement.names_host(hostname);
    let is_taken = view
        .nodes()
        .iter()
        .flat_map(|node| &node.description)
        .any(|description| description.hostname.eq_ignore_ascii_case(hostname));
    view.services().iter().any(|service| names(&service.spec.task))
        || !is_taken
            && view.services().iter().flat_map(|service| &service.previous_spec).any(|previous| names(&previous.task))
        || view.tasks().iter().any(|task| task.status.state.is_on_node() && names(&task.spec))
}

/// The next call retries a failure.
pub(super) async fn forget_unused(store: &Store, term: Option<u64>) {
    let view = store.view();
    for node in view.nodes().iter() {
        for name in node.former_hostnames.iter().filter(|name| !is_used(&view, name)) {
            let forget = store.update_fenced(term, |tx| {
                tx.modify::<Node>(node.id, |stored| stored.former_hostnames.retain(|former| former != name))
            });
            if let Err(error) = forget.await {
                tracing::debug!(node = %node.id, error = chain(&error), "failed to forget a former host name; retrying");
            }
        }
    }
}
