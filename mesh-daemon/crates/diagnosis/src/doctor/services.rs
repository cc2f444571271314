//! Gathers the findings about all services.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use mesh_base::finding::{Finding, Level};
use mesh_control::access_rules;
use mesh_deployment::condition::whereabouts;
use mesh_store::{Key, Tables};

use crate::cut_off::Parties;
use crate::earlier_calls::EarlierCalls;
use crate::explain::bans::of_tasks;
use crate::flow_findings::{LATELY, bans, closed_ports, denials, rate_limits};
use crate::service_findings::{CHECK, Examined, MAX_LISTED, capped, nodes_of};
use crate::types::{Flow, Flows, ServiceReason};
use crate::{Evidence, RECENT_SECONDS, Witnesses, wrong_addresses};

/// The only finding about services of a manager that reaches no leader.
pub fn without_leader(view: &Tables) -> Finding {
    let found = format!("the condition of all {} is unknown: this manager reaches no leader", view.services().len());
    Finding::warning(CHECK, found, "`meshctl ps` on a node shows what runs there")
}

/// The nodes that know about the services, and the recent flows.
pub fn witnesses(view: &Tables) -> Witnesses {
    // A caller may have ended, and have been the only task of its node.
    let senders = view.nodes().iter().cloned().collect();
    Witnesses { inspected: nodes_of(view, view.tasks().iter()), only: None, senders, seconds: Some(RECENT_SECONDS) }
}

/// The findings of all services. `ever` has all flows that the nodes remember.
pub fn findings(view: &Tables, recent: Evidence, ever: Flows, now: Timestamp) -> Vec<Finding> {
    let Evidence { inspections, flows } = recent;
    let is_removed = |name: &str| !name.contains([':', '(']) && view.services().by_name(name).next().is_none();
    let (mut flows, mut lookups) = (flows.flows, flows.failed_lookups);
    flows.retain(|flow| !is_removed(&flow.source));
    let mistakes = wrong_addresses::find(view, &inspections, flows.iter(), now);
    // A service that has got another one's address is not to blame for that one's clients.
    let misled = BTreeSet::from_iter(mistakes.iter().map(|mistake| mistake.flow.key()));
    let mut findings = wrong_addresses::findings(mistakes.iter());
    flows.retain(|flow| !is_removed(&flow.destination) && !misled.contains(&flow.key()));
    findings.extend(
        [denials(view, &flows, LATELY), bans(&flows, LATELY), rate_limits(&flows), closed_ports(&flows)].concat(),
    );
    let kept_out = of_tasks(view, &flows).map(|(_, finding)| Finding { level: Level::Warning, ..finding });
    findings.extend(capped(kept_out, MAX_LISTED, "see `meshctl flows --drops`"));
    let mut inward = BTreeMap::<_, Vec<_>>::new();
    for flow in &flows {
        inward.entry(&flow.destination).or_default().push(flow);
    }
    let services: BTreeMap<_, _> =
        view.services().iter().map(|service| (&service.spec.annotations.name, service)).collect();
    let mut healthy = 0;
    let mut failed = BTreeMap::new();
    let doubts = view.networks().iter().flat_map(|network| access_rules::network_doubts(view, &network.spec, &[]));
    findings.extend(doubts.map(|doubt| Finding::warning("rule", doubt, "")));
    for service in services.into_values() {
        let all = &Vec::from_iter(view.tasks().by_key(Key::Service(service.id)).cloned());
        let examined = Examined::new(view, service, all, &inspections, now);
        failed.extend(examined.failed_run().map(|began| (service.spec.annotations.name.as_str(), began)));
        let inward = inward.get(&service.spec.annotations.name).map_or(&[][..], Vec::as_slice);
        let waits_for_node = [ServiceReason::NodeAway, ServiceReason::HomeAway, ServiceReason::NoNode];
        let away = waits_for_node
            .contains(&examined.condition.reason)
            .then(|| whereabouts::absent_node(view, service))
            .flatten();
        let own = [
            examined.tasks().map(|finding| away.into_iter().fold(finding, Finding::because_of)),
            examined.update(),
            examined.images(),
            examined.target_ports(),
            examined.calls_to_none(inward, LATELY).map(|finding| away.into_iter().fold(finding, Finding::because_of)),
            examined.calls_without_route(),
            examined.sick_tasks().or_else(|| examined.backlog(None)),
            examined.spread(),
            examined.killed_processes().or_else(|| examined.killed_run()),
        ];
        let doubts = access_rules::doubts(view, service, &[]).into_iter();
        let own = own.into_iter().flatten().chain(examined.refusals(inward, LATELY));
        let own: Vec<_> = own.chain(doubts.map(|doubt| Finding::warning("rule", doubt, ""))).collect();
        healthy += usize::from(own.is_empty() && examined.condition.state.has_converged());
        findings.extend(own.into_iter().chain(examined.last_move()));
    }
    findings.extend(Parties::of(view).tolerated(&inspections, &ever.flows));
    let earlier = EarlierCalls { view, failed, now };
    let named = BTreeSet::from_iter(flows.iter().filter(|flow| flow.has_trouble()).map(Flow::key).chain(misled));
    let others = ever.flows.into_iter().filter(|flow| flow.has_trouble() && !named.contains(&flow.key()));
    findings.extend(earlier.findings(&inspections, others.collect()));
    lookups.extend(ever.failed_lookups.into_iter().filter(|lookup| earlier.may_be_cause(lookup)));
    findings.extend(wrong_addresses::failed_lookups(view, &lookups));
    findings.extend((healthy != 0).then(|| Finding::ok(CHECK, format!("{healthy} without a problem"))));
    findings
}
