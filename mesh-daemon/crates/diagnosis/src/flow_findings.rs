//! The calls that have failed at a rule, at a task or for lack of a route, for `doctor` and `explain`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::slice::from_ref;

use mesh_base::access_rule::ALLOW_LABEL;
use mesh_base::finding::Finding;
use mesh_deployment::condition::task_count;
use mesh_model::firewall::EGRESS_LABELS;
use mesh_model::inspection::FIRST_EPHEMERAL_PORT;
use mesh_model::service::{NEW_FLOWS_LABEL, Protocol, STACK_LABEL};
use mesh_store::Tables;

use super::denial::Denial;
use super::listeners::Entrance;
use super::party::Party;
use super::service_findings::{CHECK, Examined, MAX_LISTED, capped, listed, nodes_of};
use super::wrong_addresses::{ambiguity_advice, may_serve};
use crate::types;

/// The number of calls without a route that mean nothing: programs find their own address by such a call.
const ROUTE_PROBES: u64 = 4;
/// The wrong ports of one service that are named.
const MAX_WRONG_PORTS: usize = 3;
/// When the recent flows were counted.
pub(super) const LATELY: &str = "in the last minute";
/// Where the drops are that have no finding.
const SEE_DROPS: &str = "see `meshctl flows --drops`";

/// The tasks that a rule has refused at a time. One finding for each destination, so that one busy source hides no other.
pub(super) fn denials(view: &Tables, all: &[types::Flow], when: &str) -> Vec<Finding> {
    let mut denied = BTreeMap::<_, Vec<_>>::new();
    for flow in all.iter().filter(|flow| flow.drops.contains_key("NotAllowed")) {
        denied.entry(&flow.destination).or_default().push(flow);
    }
    let finding = |(to, flows): (&String, Vec<&types::Flow>)| {
        let first = flows.iter().take(MAX_LISTED).min_by_key(|flow| !is_denied(view, flow))?;
        let sources = listed(flows.iter().map(|flow| flow.source.clone()));
        let ports = listed(flows.iter().map(|flow| flow.port_text()));
        let found = format!("{to} has refused {sources} at {ports} {when}");
        // A proxy knows many services as `web`. A client that calls that name falls back to the one that lets it in.
        let is_fallback = |other: &Party| {
            all.iter().any(|flow| {
                (&flow.source, flow.port) == (&first.source, first.port) && flow.destination == other.name()
            })
        };
        let doubt =
            ambiguity(view, first, |party| is_in_one_stack(view, first) || is_fallback(party)).unwrap_or_default();
        Some(Finding::warning("rule", found, format!("{doubt}if one should get in, {}", denial_advice(view, first))))
    };
    capped(denied.into_iter().filter_map(finding), MAX_LISTED, SEE_DROPS)
}

/// Whether a rule denies the source now, which it may have been mended to allow.
pub(super) fn is_denied(view: &Tables, flow: &types::Flow) -> bool {
    Denial::of_flow(view, flow).is_some_and(|denial| !denial.rule.is_audit)
}

/// The question that follows a denied flow on its way. A container may be gone.
fn denial_advice(view: &Tables, flow: &types::Flow) -> String {
    let (Ok(source), Ok(destination)) = (Party::find(view, &flow.source), Party::find(view, &flow.destination)) else {
        return format!("add it to the label {ALLOW_LABEL}");
    };
    let node = nodes_of(view, destination.tasks.iter()).iter().find_map(|node| node.vteps.first().copied());
    let is_denied_within = source
        .shared_networks(&destination)
        .any(|network| Denial::of(source.name(), &destination, from_ref(network)).is_some());
    let is_at_port = destination.is_only_published(flow.port)
        || !is_denied_within && destination.published().iter().any(|port| port.published_port == flow.port);
    let to = match node.filter(|_| is_at_port) {
        Some(address) => format!("{}/{}", SocketAddr::new(address, flow.port), flow.protocol),
        None if flow.port == 0 => flow.destination.clone(),
        None => format!("{}:{}", flow.destination, flow.port_text()),
    };
    format!("see `meshctl explain {} {to}`", flow.source)
}

/// The connections that a service's rate limit has just dropped.
pub(super) fn rate_limits(flows: &[types::Flow]) -> Vec<Finding> {
    let finding = |flow: &types::Flow| {
        let from = &flow.source;
        let to = &flow.destination;
        let port = flow.port_text();
        let found = || format!("a rate limit has dropped connections from {from} to {to} at {port} in the last minute");
        rate_advice(flow).map(|fix| Finding::warning("rule", found(), fix))
    };
    capped(flows.iter().filter_map(finding), MAX_LISTED, SEE_DROPS)
}

pub(super) fn rate_advice(flow: &types::Flow) -> Option<String> {
    flow.drops
        .contains_key("OverBudget")
        .then(|| format!("if they should get in, raise the service's label {NEW_FLOWS_LABEL}"))
}

/// The published ports whose clients the firewall of a host has kept out.
pub(super) fn closed_ports(flows: &[types::Flow]) -> Vec<Finding> {
    capped(flows.iter().filter_map(closed_port), MAX_LISTED, SEE_DROPS)
}

pub(super) fn closed_port(flow: &types::Flow) -> Option<Finding> {
    let nodes = listed(flow.closed_at.iter().cloned());
    let port = flow.port_text();
    let found = format!("the firewall of {nodes} has kept clients from port {port} of {} {LATELY}", flow.destination);
    let fix = format!("if they should get in, allow the port there, as with `ufw allow {port}`");
    (!flow.closed_at.is_empty()).then(|| Finding::warning("firewall", found, fix))
}

/// The tasks that a rule for egress has stopped.
pub(super) fn bans(flows: &[types::Flow], when: &str) -> Vec<Finding> {
    let finding = |flow: &types::Flow| {
        let addresses = listed(flow.calls.iter().map(|call| call.address.clone()));
        // A flow has one count for all its addresses.
        let to = match flow.calls.len() {
            0 => "a host outside".to_owned(),
            1 => addresses,
            _ => format!("at least one of {addresses}"),
        };
        let found = format!("a ban has kept {} from {to} at {} {when}", flow.source, flow.port_text());
        let fix = format!(
            "if it should get there, name the address in its label {}, or see `meshctl firewall ls --egress`",
            EGRESS_LABELS[1]
        );
        Finding::warning("egress", found, fix)
    };
    capped(flows.iter().filter(|flow| flow.drops.contains_key("EgressBanned")).map(finding), MAX_LISTED, SEE_DROPS)
}

/// Begins the advice if the source knows another by a name of the destination.
fn ambiguity(view: &Tables, flow: &types::Flow, may_be_meant: impl Fn(&Party) -> bool) -> Option<String> {
    let source = Party::find(view, &flow.source).ok()?;
    let reached = Party::find(view, &flow.destination).ok()?;
    let names = Vec::from_iter(reached.names().into_iter().filter(|name| source.knows(&reached, name)));
    Party::all(view).filter(|party| party.name() != reached.name()).find_map(|other| {
        let name = names.iter().find(|name| source.knows(&other, name))?;
        may_be_meant(&other).then(|| ambiguity_advice(name, other.name()))
    })
}

/// The resolver prefers the source's own stack.
fn is_in_one_stack(view: &Tables, flow: &types::Flow) -> bool {
    let stack = |name| view.services().by_name(name).next()?.spec.annotations.labels.get(STACK_LABEL);
    stack(&flow.source).is_some_and(|own| stack(&flow.destination) == Some(own))
}

fn protocol(flow: &types::Flow) -> Option<Protocol> {
    [Protocol::Tcp, Protocol::Udp].into_iter().find(|protocol| protocol.as_str() == flow.protocol)
}

impl Examined<'_> {
    /// The ports that are no target of a published one, at which a task has refused another and still does not listen. `flows` lead to this service.
    pub(super) fn refusals(&self, flows: &[&types::Flow], when: &str) -> Vec<Finding> {
        let published = || self.service.endpoint.iter().flat_map(|endpoint| &endpoint.ports);
        let of_flow = |flow: &&types::Flow| {
            let protocol = protocol(flow)?;
            // A reply that comes after its client has closed the socket.
            let is_reply = protocol == Protocol::Udp && flow.port >= FIRST_EPHEMERAL_PORT;
            if is_reply || published().any(|port| port.protocol == protocol && port.target_port == flow.port) {
                return None;
            }
            let mut networks = self.service.spec.networks().iter();
            let fault = networks.find_map(|attachment| {
                self.listener(&Entrance::Direct(Some(attachment.network_id), protocol, flow.port))
            })?;
            let may_be_meant =
                |party: &Party| !is_in_one_stack(self.view, flow) || may_serve(party, self.inspections, flow.port);
            Some(Finding::warning(
                CHECK,
                format!("{} was refused {when}: {}", flow.source, fault.found),
                ambiguity(self.view, flow, may_be_meant).unwrap_or_default() + &fault.fix,
            ))
        };
        let refused = flows.iter().filter(|flow| flow.refused != 0 && flow.port != 0 && !flow.source.starts_with('('));
        // One that was refused only while the task started comes last.
        let mut refused = Vec::from_iter(refused);
        refused.sort_by_key(|flow| Reverse(flow.refused));
        let mut ports = BTreeSet::new();
        refused.retain(|flow| ports.insert((&flow.protocol, flow.port)));
        refused.into_iter().take(MAX_LISTED).filter_map(of_flow).take(MAX_WRONG_PORTS).collect()
    }

    /// A task with only internal networks that keeps calling a host outside. Its kernel does not say when, so once a minute on average counts.
    pub(super) fn calls_without_route(&self) -> Option<Finding> {
        let (task, count) = self.serving().find_map(|task| {
            let minutes = self.now.duration_since(task.status.timestamp).as_mins().unsigned_abs();
            let count = self.inspections.get(&task.id)?.no_routes;
            (count > minutes + ROUTE_PROBES).then_some((task, count))
        })?;
        let found = format!(
            "{} has tried {count} times to reach a host outside: all its networks are internal",
            self.label(task)
        );
        let fix = format!("if it should, add {} to a network that is not internal", self.name());
        Party::find(self.view, self.name()).ok()?.is_shut_in().then(|| Finding::warning(CHECK, found, fix))
    }

    /// The tasks that have called a service which is scaled to 0, or waits for its next periodic run.
    pub(super) fn calls_to_none(&self, flows: &[&types::Flow], when: &str) -> Option<Finding> {
        let unserved =
            flows.iter().filter(|flow| flow.drops.contains_key("NoBackend") && !flow.source.starts_with('('));
        let name = self.name();
        let callers = listed(unserved.map(|flow| flow.source.clone()));
        let (state, fix) = if self.service.replicas() == Some(0) && !self.service.is_asleep() {
            ("is scaled to 0", format!("run `meshctl service scale {name}=1`"))
        } else if self.serving().next().is_none() && !task_count::next_runs(self.view, self.service).is_empty() {
            ("has exited with 0 and waits for its restart delay", "if it is a server, shorten that delay".to_owned())
        } else {
            return None;
        };
        let found = format!("{name} {state}, and was called {when} by {callers}");
        (!callers.is_empty()).then(|| Finding::warning(CHECK, found, fix))
    }
}

#[test]
fn one_busy_source_hides_no_other() {
    let flow = |source: &str, port| {
        let source = source.to_owned();
        let destination = "db".to_owned();
        let protocol = "tcp".to_owned();
        let drops = [("NotAllowed".to_owned(), 1)].into();
        types::Flow { source, destination, protocol, port, drops, ..types::Flow::default() }
    };
    let flows = Vec::from_iter((1..20).map(|port| flow("bad", port)).chain([flow("far", 1)]));
    let found = denials(&Tables::default(), &flows, "");
    assert!(found.len() == 1 && found[0].found.starts_with("db has refused bad, far at 1/tcp"), "{found:?}");
}

#[test]
fn a_ban_is_named_with_its_source() {
    let drops = [("EgressBanned".to_owned(), 1)].into();
    let flow =
        types::Flow { source: "web".to_owned(), protocol: "tcp".to_owned(), port: 25, drops, ..types::Flow::default() };
    let call = |address: &str| types::Call { address: address.to_owned(), ..types::Call::default() };
    let found = bans(&[types::Flow::default(), types::Flow { calls: vec![call("::1"), call("::2")], ..flow }], "");
    assert!(
        found.len() == 1 && found[0].found.contains("kept web from at least one of ::1, ::2 at 25/tcp"),
        "{found:?}"
    );
}

#[test]
fn bans_beyond_the_limit_are_counted() {
    let flow = types::Flow { drops: [("EgressBanned".to_owned(), 1)].into(), ..types::Flow::default() };
    let last = |count| bans(&vec![flow.clone(); count], "").pop().unwrap().found;
    assert_eq!(last(MAX_LISTED + 2), "and 2 more");
    assert!(last(MAX_LISTED).starts_with("a ban has kept"));
}
