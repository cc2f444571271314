//! The rule that denies a source, and the sources that a rule is about to cut off.
//!
//! Recent flows do not show those. A pool or a stream of datagrams opens no new flow, and a nightly client seldom does.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::slice::from_ref;
use std::sync::Arc;
use std::time::Duration;

use mesh_base::access_rule::{ALLOW_LABEL, AccessRule};
use mesh_base::finding::Finding;
use mesh_model::inspection::Inspections;
use mesh_model::network::Network;
use mesh_model::task::Task;
use mesh_store::Tables;
use tokio::time::timeout;

use super::flows;
use super::party::Party;
use super::service_findings::{MAX_LISTED, capped, inspect, listed, nodes_of};
use crate::ApiContext;
use crate::types::Flow;

/// A node that hangs delays the answer to a change by so long.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// A rule that does not allow a source.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Denial {
    /// `service` or `network`.
    pub(super) kind: &'static str,
    /// The one that has the label.
    pub(super) owner: String,
    pub(super) rule: AccessRule,
}

impl Denial {
    /// In one network, or with all the destination's networks at its published ports.
    pub(super) fn of(from: &str, to: &Party, networks: &[Arc<Network>]) -> Option<Self> {
        let rule = to.rule_in(networks).filter(|rule| from != to.name() && !rule.allows(from))?;
        let own = &to.service.spec.annotations;
        // A label of the service would also replace the rules of its other networks.
        let inherited =
            networks.iter().map(|it| &it.spec.annotations).filter(|_| !own.labels.contains_key(ALLOW_LABEL));
        let inherited =
            inherited.filter_map(|it| Some(("network", &it.name, AccessRule::in_network(&own.labels, &it.labels)?)));
        let (kind, owner, rule) =
            inherited.min_by_key(|(_, _, rule)| rule.is_audit).unwrap_or(("service", &own.name, rule));
        Some(Self { kind, owner: owner.clone(), rule })
    }

    /// On any way that a flow may have taken. The rule may have been mended since.
    pub(super) fn of_flow(view: &Tables, flow: &Flow) -> Option<Self> {
        let (source, to) = (Party::find(view, &flow.source).ok()?, Party::find(view, &flow.destination).ok()?);
        let shared = to.networks.iter().filter(|it| source.networks.contains(it)).map(from_ref);
        shared.chain([&to.networks[..]]).find_map(|networks| Self::of(source.name(), &to, networks))
    }

    /// The one command that allows these sources too.
    pub(super) fn advice(&self, sources: &BTreeSet<&str>) -> String {
        let Self { kind, owner, rule } = self;
        let wider = Vec::from_iter(rule.sources.iter().map(String::as_str).chain(sources.iter().copied())).join(",");
        let whom = if sources.len() == 1 { "it" } else { "them" };
        let reach = if *kind == "network" { " at all services of the network" } else { "" };
        format!("to allow {whom}{reach}: `meshctl {kind} update --label-add '{ALLOW_LABEL}={wider}' {owner}`")
    }
}

/// The warnings for a rule that has just changed, and that `guards` these tasks.
pub(crate) async fn warnings(api: &ApiContext, guards: impl Fn(&Task) -> bool) -> Vec<String> {
    let Ok(view) = api.store().map(|store| store.view()) else { return Vec::new() };
    let (nodes, senders) =
        (nodes_of(&view, view.tasks().iter().filter(|task| guards(task))), view.nodes().iter().cloned().collect());
    let answers = async { tokio::join!(inspect(api, nodes), flows::collect(api, senders, None)) };
    let Ok((mut inspections, ever)) = timeout(CHECK_TIMEOUT, answers).await else {
        return vec![
            "WARNING: not checked whom the rule cuts off, because a node is slow: see `meshctl doctor`".to_owned(),
        ];
    };
    inspections.retain(|id, _| view.tasks().get(*id).is_some_and(|task| guards(task)));
    let is_guarded = |flow: &Flow, _: &Denial| {
        Party::find(&view, &flow.destination).is_ok_and(|to| to.tasks.iter().any(|task| guards(task)))
    };
    let findings = findings(&view, &inspections, &ever.flows, is_guarded);
    findings.into_iter().map(|it| format!("WARNING: {}; {}", it.found, it.fix)).collect()
}

/// One finding for each rule: the denied sources that are connected, or that an audit has ever counted in a wanted flow.
pub(super) fn findings(
    view: &Tables,
    inspections: &Inspections,
    ever: &[Flow],
    is_wanted: impl Fn(&Flow, &Denial) -> bool,
) -> Vec<Finding> {
    let parties = Vec::from_iter(Party::all(view));
    let owners = LazyCell::new(|| {
        BTreeMap::from_iter(parties.iter().flat_map(|party| party.addresses().map(move |address| (address, party))))
    });
    let mut denied = BTreeMap::<Denial, BTreeMap<(&str, &str), &str>>::new();
    for flow in ever.iter().filter(|flow| flow.audited != 0) {
        if let Some(denial) = Denial::of_flow(view, flow).filter(|denial| is_wanted(flow, denial)) {
            denied.entry(denial).or_default().insert((&flow.source, &flow.destination), "has called");
        }
    }
    let ways = parties.iter().flat_map(|to| to.networks.iter().map(move |network| (to, network)));
    for (to, network) in ways.filter(|(to, network)| to.rule_in(from_ref(network)).is_some()) {
        let clients = to.serving().filter_map(|task| inspections.get(&task.id)).flat_map(|it| &it.clients);
        let sources = clients.filter_map(|address| owners.get(&(network.id, *address))).map(|it| it.name());
        for from in BTreeSet::from_iter(sources) {
            if let Some(denial) = Denial::of(from, to, from_ref(network)) {
                denied.entry(denial).or_default().insert((from, to.name()), "has connections open to");
            }
        }
    }
    let findings = denied.into_iter().map(|(denial, pairs)| {
        let calls = listed(pairs.iter().map(|((from, to), how)| format!("{from} {how} {to}")));
        let when = if denial.rule.is_audit { "after the audit" } else { "from now on" };
        let found = format!("{calls}: {} {} denies such calls {when}", denial.kind, denial.owner);
        Finding::warning("rule", found, denial.advice(&pairs.keys().map(|(from, _)| *from).collect()))
    });
    capped(findings, MAX_LISTED, "mend these, then see `meshctl doctor`")
}
