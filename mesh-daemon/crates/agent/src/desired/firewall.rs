//! The firewall rules of the node and of its tasks' services, as the data path takes them.

use std::collections::BTreeMap;

use mesh_datapath::desired::{EgressRules, Subnet};
use mesh_model::assignment::Assignments;
use mesh_model::firewall::{Action, EGRESS_LABELS, RuleSets, Rules};
use mesh_model::id::TaskId;

use super::TaskNetwork;

const EVERYTHING: &str = "0.0.0.0/0, ::/0";

/// The banned and the admitted subnets: of clients, and of destinations.
pub(crate) type FirewallSubnets = [[Vec<Subnet>; 2]; 2];

pub(crate) fn firewall(rules: &RuleSets) -> FirewallSubnets {
    let subnets = |rules: &Rules, wanted| {
        let subnets = rules.iter().filter(|(_, action)| **action == wanted);
        subnets.map(|(subnet, _)| *subnet).collect()
    };
    [&rules.ingress, &rules.egress].map(|rules| [Action::Ban, Action::Admit].map(|wanted| subnets(rules, wanted)))
}

/// The rules that labels give the links of local tasks. A task whose service is not known here has those that it was created with.
///
/// In a rehearsal every link is banned from everything, and no label lifts that. A rule of the swarm or the node is longer, and does.
pub(super) fn of_services(assignments: &Assignments, links: &BTreeMap<TaskId, TaskNetwork>) -> Vec<EgressRules> {
    let is_rehearsal = assignments.settings().is_rehearsal;
    let mut by_labels: BTreeMap<_, Vec<String>> = BTreeMap::new();
    for (task, linked) in links.iter().filter_map(|(id, linked)| Some((&assignments.tasks.get(id)?.task, linked))) {
        let service = task.acts_as().and_then(|id| assignments.services.get(&id));
        let labels = service.map_or(&task.service_labels, |service| &service.labels);
        let lists = EGRESS_LABELS.map(|label| labels.get(label));
        if lists != [None; 2] || is_rehearsal {
            by_labels.entry(lists).or_default().extend(linked.names.iter().cloned());
        }
    }
    let subnets = |list: Option<&str>| list.into_iter().flat_map(mesh_model::firewall::subnets).collect::<Vec<_>>();
    let rules = |([ban, admit], links): ([Option<&String>; 2], _)| EgressRules {
        links: Some(links),
        ban: [subnets(ban.map(String::as_str)), subnets(is_rehearsal.then_some(EVERYTHING))].concat(),
        admit: subnets(admit.map(String::as_str).filter(|_| !is_rehearsal)),
    };
    by_labels.into_iter().map(rules).collect()
}
