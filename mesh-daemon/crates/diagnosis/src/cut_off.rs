//! The clients that a change, or the end of an audit, cuts off from their service.
//!
//! Recent flows do not show those. A pool or a stream of datagrams opens no new flow, and a nightly client seldom does.

use std::collections::{BTreeMap, BTreeSet};
use std::slice::from_ref;

use mesh_base::access_rule::OUTSIDE_NAME;
use mesh_base::finding::Finding;
use mesh_model::id::NetworkId;
use mesh_model::inspection::Inspections;
use mesh_store::Tables;

use super::denial::{Denial, Remedy};
use super::party::{Party, Selection};
use super::service_findings::{MAX_LISTED, capped, listed, nodes_of};
use crate::types::Flow;
use crate::{Evidence, Witnesses};

/// All services and containers by name.
pub(super) struct Parties {
    by_name: BTreeMap<String, Party>,
}

/// A source that is known to use a destination. Either may be outside the swarm.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Client<'a> {
    from: &'a str,
    to: &'a str,
    sign: Sign,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Sign {
    /// The flow's port is both a published one and a target, and the published one has had clients.
    FlowPerhapsAtPort(u16),
    /// A flow does not tell its network.
    FlowInNetwork,
    FlowAtPort(u16),
    FlowToOutside,
    /// An audit has counted a flow, so that has met a rule.
    Audit,
    Connection(NetworkId),
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Cut {
    Removed,
    NoSharedNetwork,
    NoWayOut,
    Unpublished(u16),
    LostAlias(String),
    Rule(Denial),
}

/// A change of the store, as the clients of services see it.
pub struct Change<'a> {
    before: &'a Tables,
    after: &'a Tables,
}

impl<'a> Change<'a> {
    /// A change of services, tasks and networks.
    pub fn new(before: &'a Tables, after: &'a Tables) -> Self {
        Self { before, after }
    }

    /// The nodes to ask about this change. There are none unless a service goes, or gets other networks, ports or rules.
    pub fn witnesses(&self) -> Option<Witnesses> {
        let access = |party: &Party| {
            let rules = party.networks.chunks(1).chain([&party.networks[..]]).map(|networks| party.rule_in(networks));
            (Vec::from_iter(rules), party.spec.networks.clone(), party.service.spec.endpoint.ports.clone())
        };
        let touched = Selection::of_change(self.before, self.after);
        let [before, after] = [self.before, self.after].map(|view| Parties::new(touched.parties(view)));
        let has_changed = |party: &&Party| after.by_name.get(party.name()).map(access) != Some(access(party));
        let changed = Vec::from_iter(before.by_name.values().filter(has_changed));
        (!changed.is_empty()).then(|| Witnesses {
            inspected: nodes_of(self.before, changed.iter().flat_map(|party| &party.tasks)),
            only: None,
            senders: self.before.nodes().iter().cloned().collect(),
            seconds: None,
        })
    }

    /// Names the clients that the change cuts off. The evidence is missing if a node was too slow.
    pub fn warnings(&self, evidence: Option<Evidence>, remedy: Remedy) -> Vec<String> {
        let unchecked = |why: &str| format!("WARNING: not checked whom this cuts off{why}: see `meshctl doctor`");
        let Some(Evidence { inspections, flows }) = evidence else {
            return vec![unchecked(", because a node is slow")];
        };
        let silent = Some(listed(flows.silent_nodes.into_keys())).filter(|nodes| !nodes.is_empty());
        let [before, after] = [self.before, self.after].map(Parties::of);
        let findings = before.cut_by(&after, &inspections, &flows.flows, remedy).into_iter();
        let findings = findings.map(|finding| format!("WARNING: {}; {}", finding.found, finding.fix));
        findings.chain(silent.map(|nodes| unchecked(&format!(" on {nodes}")))).collect()
    }
}

impl Parties {
    pub(super) fn of(view: &Tables) -> Self {
        Self::new(Party::all(view).collect())
    }

    fn new(mut all: Vec<Party>) -> Self {
        // Containers on different nodes may have one name.
        all.sort_by_key(|party| party.running);
        Self { by_name: all.into_iter().map(|party| (party.name().to_owned(), party)).collect() }
    }

    /// The clients that get through now, and not `after` a change.
    pub(super) fn cut_by(
        &self,
        after: &Self,
        inspections: &Inspections,
        ever: &[Flow],
        remedy: Remedy,
    ) -> Vec<Finding> {
        findings(self.clients(inspections, ever), remedy, |client| {
            let before = self.obstacle(client);
            let gets_through = client.is_connected() || before.as_ref().is_none_or(Cut::is_audit);
            after
                .obstacle(client)
                .or_else(|| self.lost_alias(after, client))
                .filter(|cut| gets_through && Some(cut) != before.as_ref())
        })
    }

    /// The clients that get through only because of an audit, or because their connections are older than the rule.
    pub(super) fn tolerated(&self, inspections: &Inspections, ever: &[Flow]) -> Vec<Finding> {
        findings(self.clients(inspections, ever), Remedy::Command, |client| {
            // An audit settles that doubt by itself.
            let is_certain = !matches!(client.sign, Sign::FlowPerhapsAtPort(_));
            self.obstacle(client)
                .filter(|cut| cut.is_audit() && is_certain || client.is_connected() && matches!(cut, Cut::Rule(_)))
        })
    }

    fn clients(&self, inspections: &Inspections, ever: &[Flow]) -> BTreeSet<Client<'_>> {
        let mut clients = BTreeSet::new();
        // A task that calls a published port is counted again as a client from outside.
        let entered = BTreeSet::from_iter(
            ever.iter().filter(|flow| flow.source == OUTSIDE_NAME).map(|flow| (&flow.destination, flow.port)),
        );
        for flow in ever {
            clients.extend(self.with_outside(flow));
            let Some((from, to)) = self.by_name.get(&flow.source).zip(self.by_name.get(&flow.destination)) else {
                continue;
            };
            let is_published = to.published().iter().any(|published| published.published_port == flow.port);
            let is_at_port =
                to.is_only_published(flow.port) || is_published && from.shared_networks(to).next().is_none();
            let way = if is_at_port { Sign::FlowAtPort(flow.port) } else { Sign::FlowInNetwork };
            let is_in_doubt = is_published && !is_at_port && entered.contains(&(&flow.destination, flow.port));
            // Of a UDP flow, each refused datagram counts, and its beginning may have been dropped.
            let was_served = flow.connections > flow.refused || flow.protocol == "udp";
            let sign = [
                was_served.then_some(way),
                (was_served && is_in_doubt).then_some(Sign::FlowPerhapsAtPort(flow.port)),
                (flow.audited != 0).then_some(Sign::Audit),
            ];
            clients.extend(sign.into_iter().flatten().map(|sign| Client { from: from.name(), to: to.name(), sign }));
        }
        let owners = BTreeMap::from_iter(
            self.by_name.values().flat_map(|party| party.addresses().map(|address| (address, party.name()))),
        );
        for to in self.by_name.values() {
            let addresses =
                to.serving().filter_map(|task| inspections.get(&task.id)).flat_map(|inspection| &inspection.clients);
            for key @ (network, _) in
                addresses.flat_map(|address| to.networks.iter().map(|network| (network.id, *address)))
            {
                let sign = Sign::Connection(network);
                clients.extend(owners.get(&key).map(|from| Client { from, to: to.name(), sign }));
            }
        }
        clients
    }

    /// A flow from outside has only the target port, so each published one that leads there counts.
    fn with_outside(&self, flow: &Flow) -> Vec<Client<'_>> {
        match (self.by_name.get(&flow.source), self.by_name.get(&flow.destination)) {
            _ if flow.connections == 0 => Vec::new(),
            (Some(from), _) if flow.destination == OUTSIDE_NAME => {
                vec![Client { from: from.name(), to: OUTSIDE_NAME, sign: Sign::FlowToOutside }]
            }
            (_, Some(to)) if flow.source == OUTSIDE_NAME => {
                let ports = to.published().into_iter().filter(|published| published.target_port == flow.port);
                let sign = ports.map(|published| Sign::FlowAtPort(published.published_port));
                sign.map(|sign| Client { from: OUTSIDE_NAME, to: to.name(), sign }).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Nothing records by which name a client calls.
    fn lost_alias(&self, after: &Self, client: Client<'_>) -> Option<Cut> {
        let knows =
            |all: &Self, alias: &str| Some(all.by_name.get(client.from)?.knows(all.by_name.get(client.to)?, alias));
        let mut aliases = self.by_name.get(client.to)?.spec.networks.iter().flat_map(|attachment| &attachment.aliases);
        aliases
            .find(|alias| [self, after].map(|all| knows(all, alias)) == [Some(true), Some(false)])
            .cloned()
            .map(Cut::LostAlias)
    }

    fn obstacle(&self, client: Client<'_>) -> Option<Cut> {
        let source = if client.from == OUTSIDE_NAME { None } else { Some(self.by_name.get(client.from)?) };
        let shut_in = source.filter(|party| has_no_way_out(party)).map(|_| Cut::NoWayOut);
        let Some(to) = self.by_name.get(client.to) else {
            return if client.to == OUTSIDE_NAME { shut_in } else { Some(Cut::Removed) };
        };
        let denial = match client.sign {
            Sign::FlowToOutside => None,
            Sign::Audit => Denial::on_any_way(source?, to),
            Sign::FlowAtPort(port) | Sign::FlowPerhapsAtPort(port) => {
                // Port 0 is chosen later.
                let is_open = to
                    .service
                    .spec
                    .endpoint
                    .ports
                    .iter()
                    .any(|published| [0, port].contains(&published.published_port));
                let closed = (!is_open && !to.is_container()).then_some(Cut::Unpublished(port));
                return closed.or(shut_in).or_else(|| Denial::of(source?.name(), to, &to.networks).map(Cut::Rule));
            }
            Sign::FlowInNetwork | Sign::Connection(_) => {
                let network =
                    source?.shared_networks(to).min_by_key(|network| client.sign != Sign::Connection(network.id));
                let Some(network) = network else { return Some(Cut::NoSharedNetwork) };
                Denial::of(client.from, to, from_ref(network))
            }
        };
        denial.map(Cut::Rule)
    }
}

impl Client<'_> {
    fn is_connected(self) -> bool {
        matches!(self.sign, Sign::Connection(_))
    }
}

impl Cut {
    fn is_audit(&self) -> bool {
        matches!(self, Self::Rule(denial) if denial.rule.is_audit)
    }
}

/// Whether a party has no route out of its networks. Its spec decides, because a planned service has no endpoint yet.
fn has_no_way_out(party: &Party) -> bool {
    let is_internal = !party.networks.is_empty() && party.networks.iter().all(|network| network.spec.internal);
    is_internal && party.service.spec.endpoint.ports.is_empty() && !party.is_container()
}

/// Makes one finding for each obstacle, so that one command allows all clients of a rule.
fn findings(
    clients: BTreeSet<Client<'_>>,
    remedy: Remedy,
    obstacle: impl Fn(Client<'_>) -> Option<Cut>,
) -> Vec<Finding> {
    let mut stopped = BTreeMap::<_, BTreeMap<_, _>>::new();
    for (obstacle, client) in clients.into_iter().filter_map(|client| Some((obstacle(client)?, client))) {
        let how = match client.sign {
            Sign::FlowPerhapsAtPort(_) => "may have called a published port of",
            Sign::FlowAtPort(_) => "has called a published port of",
            Sign::FlowInNetwork | Sign::FlowToOutside | Sign::Audit => "has called",
            Sign::Connection(_) => "has connections open to",
        };
        stopped.entry(obstacle).or_default().insert((client.from, client.to), how);
    }
    let findings = stopped.into_iter().map(|(obstacle, pairs)| {
        let calls = listed(pairs.iter().map(|((from, to), how)| format!("{from} {how} {to}")));
        let (why, fix) = match obstacle {
            Cut::Removed => ("that service is removed".to_owned(), "give its clients another".to_owned()),
            Cut::NoSharedNetwork => {
                ("they no longer share a network".to_owned(), "if those calls go on, keep both in one".to_owned())
            }
            Cut::NoWayOut => ("the caller has only internal networks".to_owned(), "keep one that is not".to_owned()),
            Cut::LostAlias(alias) => (format!("it loses the alias {alias}"), "keep that if they use it".to_owned()),
            Cut::Unpublished(port) => (format!("port {port} is closed"), "give its clients another".to_owned()),
            Cut::Rule(denial) => {
                let when = if denial.rule.is_audit { "such calls after the audit" } else { "further calls" };
                let fix = denial.advice(&pairs.keys().map(|(from, _)| *from).collect(), remedy);
                (format!("{} {} denies {when}", denial.kind, denial.owner), fix)
            }
        };
        Finding::warning("rule", format!("{calls}: {why}"), fix)
    });
    capped(findings, MAX_LISTED, "mend these first")
}
