//! What the flows of the last minute tell of mistakes, for `doctor` and `explain`.

use std::collections::BTreeMap;

use mesh_base::finding::Finding;
use mesh_model::service::Protocol;

use super::listeners::Entrance;
use super::service_findings::{CHECK, Examined, MAX_LISTED, listed};
use crate::types;

/// What flows call all that is no task.
pub(super) const OUTSIDE: &str = "(outside)";
/// For a client that calls an address which is gone.
pub(super) const RESOLVE_AGAIN: &str =
    "a program may keep an address of a former task or service: make it resolve the name again";
/// Of `net.ipv4.ip_local_port_range` by default.
const FIRST_EPHEMERAL_PORT: u16 = 32_768;
/// Nodes read their counters so often.
const COUNT_SECONDS: u64 = 2;
/// Tasks call these outside the swarm all the time.
const COMMON_PORTS: [u16; 3] = [53, 80, 443];

/// The tasks that a rule has just refused. One finding for each destination, so that one busy source hides no other.
pub(super) fn denials(flows: &[types::Flow]) -> Vec<Finding> {
    let mut denied = BTreeMap::<_, Vec<_>>::new();
    for flow in flows.iter().filter(|flow| flow.drops.contains_key("NotAllowed")) {
        denied.entry(&flow.destination).or_default().push(flow);
    }
    let more = denied.len().checked_sub(MAX_LISTED).filter(|more| *more > 0);
    let more = more.map(|more| Finding::warning("rule", format!("and {more} more"), "see `meshctl flows --drops`"));
    let finding = |(to, flows): (&String, Vec<&types::Flow>)| {
        let (first, sources) = (flows.first()?, listed(flows.iter().map(|it| it.source.clone())));
        let ports = listed(flows.iter().map(|it| it.port_text()));
        let found = format!("{to} has refused {sources} at {ports} in the last minute");
        let port = if first.port == 0 { String::new() } else { format!(":{}", first.port_text()) };
        let fix = format!("if one should get in, see `meshctl explain {} {to}{port}`", first.source);
        Some(Finding::warning("rule", found, if first.source.starts_with('(') { String::new() } else { fix }))
    };
    denied.into_iter().take(MAX_LISTED).filter_map(finding).chain(more).collect()
}

/// The tasks that have just called an address of their network that nobody has.
pub(super) fn stale_addresses<'a>(flows: impl Iterator<Item = &'a types::Flow>) -> Option<Finding> {
    // The caller's neighbour cache has an ended task for a minute. What goes to a higher port is a reply to it.
    let is_cached = |flow: &types::Flow| {
        flow.drops.contains_key("UnknownEndpoint") && (1..FIRST_EPHEMERAL_PORT).contains(&flow.port)
    };
    let stale = flows
        .filter(|flow| (flow.drops.contains_key("OtherNetwork") || is_cached(flow)) && !flow.source.starts_with('('));
    let callers = listed(stale.map(|flow| format!("{} at {}", flow.source, flow.port_text())));
    let found = format!("an address that no task or service has was called in the last minute, by {callers}");
    (!callers.is_empty()).then(|| Finding::warning("network", found, RESOLVE_AGAIN))
}

/// Whether a flow to the outside may have been meant for a task.
pub(super) fn may_be_astray(flow: &types::Flow) -> bool {
    flow.destination == OUTSIDE && (flow.drops.contains_key("NoRoute") || !COMMON_PORTS.contains(&flow.port))
}

fn protocol(flow: &types::Flow) -> Option<Protocol> {
    [Protocol::Tcp, Protocol::Udp].into_iter().find(|it| it.as_str() == flow.protocol)
}

impl Examined<'_> {
    /// A port that is not published, at which a task has just refused another and still does not listen. `flows` lead to this service.
    pub(super) fn refusal(&self, flows: &[&types::Flow]) -> Option<Finding> {
        let published = || self.service.endpoint.iter().flat_map(|it| &it.ports);
        let of_flow = |flow: &&types::Flow| {
            let protocol = protocol(flow)?;
            if published().any(|it| it.protocol == protocol && [it.published_port, it.target_port].contains(&flow.port))
            {
                return None;
            }
            let mut networks = self.service.spec.networks().iter();
            let fault =
                networks.find_map(|it| self.listener(&Entrance::Direct(Some(it.network_id), protocol, flow.port)))?;
            Some(Finding::warning(
                CHECK,
                format!("{} was refused in the last minute: {}", flow.source, fault.found),
                fault.fix,
            ))
        };
        let refused = flows.iter().filter(|flow| flow.refused != 0 && flow.port != 0 && !flow.source.starts_with('('));
        refused.take(MAX_LISTED).find_map(of_flow)
    }

    /// A neighbour that calls this service's port outside its own networks and no longer here, as a proxy does that has chosen a task's
    /// address in another network. Flows have no addresses, so this is a suspicion.
    pub(super) fn missed_call(&self, outward: &[&types::Flow], inward: &[&types::Flow]) -> Option<Finding> {
        let own = self.service.spec.networks();
        let (_, sockets) = self.inspected().next().filter(|_| own.len() > 1)?;
        outward.iter().find_map(|flow| {
            let listens = sockets.iter().any(|(kind, at)| (Some(*kind), at.port()) == (protocol(flow), flow.port));
            let source = self.view.services().by_name(&flow.source).next().filter(|_| listens)?;
            let is_joined = |id: &_| source.spec.networks().iter().any(|it| it.network_id == *id);
            let (shared, others): (Vec<_>, Vec<_>) = own.iter().map(|it| it.network_id).partition(is_joined);
            let name = |id: &_| Some(self.view.networks().get(*id)?.spec.annotations.name.clone());
            let (shared, other) = (name(shared.first()?)?, name(others.first()?)?);
            let (from, port) = (&flow.source, flow.port_text());
            let found = format!(
                "{from} calls {port} outside its networks and not at {}, perhaps at its address in {other}",
                self.name()
            );
            let fix =
                format!("if it means that service, make it use {shared}, as Traefik does by traefik.swarm.network");
            let arrives =
                |it: &&types::Flow| it.source == *from && it.last_seen.saturating_add(COUNT_SECONDS) >= flow.last_seen;
            (!inward.iter().any(arrives)).then(|| Finding::warning("network", found, fix))
        })
    }
}

#[test]
fn one_busy_source_hides_no_other() {
    let flow = |source: &str, port| {
        let (source, destination, protocol) = (source.to_owned(), "db".to_owned(), "tcp".to_owned());
        let drops = [("NotAllowed".to_owned(), 1)].into();
        types::Flow { source, destination, protocol, port, drops, ..types::Flow::default() }
    };
    let found = denials(&Vec::from_iter((1..20).map(|port| flow("bad", port)).chain([flow("far", 1)])));
    assert!(found.len() == 1 && found[0].found.starts_with("db has refused bad, far at 1/tcp"), "{found:?}");
}

#[test]
fn a_call_to_an_ended_task_is_stale_and_a_reply_is_not() {
    for (reason, port, is_stale) in
        [("OtherNetwork", 80, true), ("UnknownEndpoint", 80, true), ("UnknownEndpoint", 40_000, false)]
    {
        let flow = types::Flow { port, drops: [(reason.to_owned(), 1)].into(), ..types::Flow::default() };
        assert_eq!(stale_addresses([flow].iter()).is_some(), is_stale, "{reason} {port}");
    }
}
