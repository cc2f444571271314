//! The tasks that are connected to one whose rule does not allow them.
//!
//! A rule judges only new connections. So a client with a pool passes an audit unseen, and fails at its next restart.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::time::Duration;

use mesh_base::access_rule::AccessRule;
use mesh_base::finding::{Finding, Level};
use mesh_model::inspection::Inspections;
use mesh_model::task::Task;
use mesh_store::Tables;

use super::explain::rule;
use super::party::Party;
use super::service_findings::{MAX_LISTED, capped, inspect, nodes_of};
use crate::ApiContext;

/// A node that hangs delays the answer to a change by so long, which then has no warning.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The warnings for a rule that has just changed, and that `guards` these tasks.
pub(crate) async fn warnings(api: &ApiContext, guards: impl Fn(&Task) -> bool) -> Vec<String> {
    let Ok(view) = api.store().map(|store| store.view()) else { return Vec::new() };
    let nodes = nodes_of(&view, view.tasks().iter().filter(|task| guards(task)));
    let mut inspections = tokio::time::timeout(INSPECT_TIMEOUT, inspect(api, nodes)).await.unwrap_or_default();
    inspections.retain(|id, _| view.tasks().get(*id).is_some_and(|task| guards(task)));
    findings(&view, &inspections).into_iter().map(|it| format!("WARNING: {}; {}", it.found, it.fix)).collect()
}

/// One finding for each pair.
pub(super) fn findings(view: &Tables, inspections: &Inspections) -> Vec<Finding> {
    let parties = Vec::from_iter(Party::all(view));
    let owners = LazyCell::new(|| {
        BTreeMap::from_iter(parties.iter().flat_map(|party| party.addresses().map(move |address| (address, party))))
    });
    let mut pairs = BTreeMap::new();
    for (to, network) in parties.iter().flat_map(|to| to.networks.iter().map(move |network| (to, network))) {
        let labels = (&to.service.spec.annotations.labels, &network.spec.annotations.labels);
        let Some(own) = AccessRule::in_network(labels.0, labels.1) else { continue };
        let clients = to.serving().filter_map(|task| inspections.get(&task.id)).flat_map(|it| &it.clients);
        let sources = clients.filter_map(|address| owners.get(&(network.id, *address))).map(|it| it.name());
        let denied = sources.filter(|from| *from != to.name() && !own.allows(from));
        pairs.extend(denied.map(|from| ((to.name(), from), (to, network))));
    }
    let findings = pairs.into_iter().map(|((name, from), (to, network))| {
        let denial = rule(from, to, std::slice::from_ref(network));
        let when = if denial.level == Level::Broken { "" } else { " after the audit" };
        let found = format!("{from} has connections open to {name}, whose rule denies its next ones{when}");
        Finding::warning("rule", found, denial.fix)
    });
    capped(findings, MAX_LISTED, "mend these, then see `meshctl doctor`")
}
