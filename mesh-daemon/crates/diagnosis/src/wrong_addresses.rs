//! The tasks that have called a wrong address in the last minute, or got none for a service, for `doctor` and `explain`.
//!
//! A proxy does so in two ways. It keeps an address that a name had once, as nginx does, or it picks a task's address in a network that
//! it is not in, as Traefik may.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::net::IpAddr;

use jiff::Timestamp;
use mesh_base::access_rule::OUTSIDE_NAME;
use mesh_base::finding::Finding;
use mesh_model::id::NetworkId;
use mesh_model::inspection::{FIRST_EPHEMERAL_PORT, Inspections};
use mesh_model::network::Network;
use mesh_model::service::{Protocol, STACK_LABEL};
use mesh_store::Tables;

use super::party::Party;
use super::service_findings::{MAX_LISTED, capped, listed};
use crate::types::{Call, Flow, Lookup};

/// The unresolved names of one source that are reported.
const MAX_NAMES: usize = 3;

/// One wrong address of a flow.
pub(super) struct Mistake<'a> {
    pub(super) flow: &'a Flow,
    call: &'a Call,
    kind: Kind,
}

enum Kind {
    /// The source has it from a name that no longer leads there.
    Stale,
    /// Nobody has it in this network of the source, and the source has it from elsewhere.
    Vacant { network: String },
    /// A task or VIP has it in a network that the source is not in. `shared` is one that both are in.
    Astray { owner: String, network: String, shared: Option<String> },
}

pub(super) fn find<'a>(
    view: &Tables,
    inspections: &Inspections,
    flows: impl Iterator<Item = &'a Flow>,
    now: Timestamp,
) -> Vec<Mistake<'a>> {
    let parties = LazyCell::new(|| Vec::from_iter(Party::all(view)));
    let by_name = LazyCell::new(|| BTreeMap::from_iter(parties.iter().map(|party| (party.name(), party))));
    let owners = LazyCell::new(|| {
        let own = |party| Party::addresses(party).map(move |(network, address)| (address, (party, network)));
        BTreeMap::<IpAddr, _>::from_iter(parties.iter().flat_map(own))
    });
    let kind = |flow: &Flow, call: &Call| {
        let source = by_name.get(flow.source.as_str())?;
        // The caller has been replaced since, as the advice says.
        let ages = source.serving().map(|task| now.duration_since(task.status.timestamp).as_secs().unsigned_abs());
        if ages.max().is_some_and(|age| age + 1 < call.seconds_ago) {
            return None;
        }
        if !call.former_name.is_empty() {
            // A task that drains has lost its name, and still serves. A service that is gone had the address at the time.
            let reached = by_name.get(flow.destination.as_str());
            let is_meant =
                !flow.destination.starts_with('(') && reached.is_none_or(|party| is_called(party, &call.former_name));
            return (!is_meant).then_some(Kind::Stale);
        }
        let address = call.address.parse().ok()?;
        if let Some(own) =
            source.networks.iter().find(|network| network.subnets.iter().any(|pool| pool.subnet.contains(address)))
        {
            // What goes to a higher port is a reply to a task that has ended.
            let is_call = !flow.drops.is_empty() && (1..FIRST_EPHEMERAL_PORT).contains(&flow.port);
            return is_call.then(|| Kind::Vacant { network: own.spec.annotations.name.clone() });
        }
        // A call to a port that the owner does not serve is one to a host outside with the same address.
        let is_meant =
            |(owner, _): &&(&Party, _)| flow.destination == OUTSIDE_NAME && may_serve(owner, inspections, flow.port);
        let (owner, network) = owners.get(&address).filter(is_meant)?;
        astray(source, owner, *network)
    };
    let calls = flows.flat_map(|flow| flow.calls.iter().map(move |call| (flow, call)));
    calls.filter_map(|(flow, call)| Some(Mistake { kind: kind(flow, call)?, flow, call })).collect()
}

pub(super) fn may_serve(party: &Party, inspections: &Inspections, port: u16) -> bool {
    let mut known = party.serving().filter_map(|task| inspections.get(&task.id)?.listeners.as_ref()).peekable();
    known.peek().is_none() || known.flatten().any(|(_, at)| at.port() == port)
}

/// Begins the advice about a destination, if the name that has led there is one of others too.
pub(super) fn ambiguity_advice(name: &str, others: &str) -> String {
    format!("{name} is a name of {others} too: if that is meant, call it by its full name; else ")
}

/// Begins the advice if only another stack has a short name. Joining its network may lead staging to the database of production.
pub(super) fn other_stack_advice(source: &Party, owner: &Party, name: &str) -> Option<String> {
    let [own, its] = [source, owner].map(|party| party.service.spec.annotations.labels.get(STACK_LABEL));
    let (own, its) = own.zip(its).filter(|(own, its)| own != its && !own.is_empty())?;
    (owner.name().eq_ignore_ascii_case(&format!("{its}_{name}")) && !source.knows(owner, name)).then(|| {
        format!("stack {own} has no {name}: take a name from `meshctl stack services {own}`; only if another stack's is meant, ")
    })
}

/// The two reasons for a call to an address that nobody has in the caller's network.
pub(super) fn vacancy_advice(network: &str) -> String {
    format!(
        "if a host outside the swarm has it, {network} hides that host: give the network another subnet; \
         if a task or service had it, restart the caller, and make it resolve the name regularly (nginx: `resolver`) \
         or call the VIP (Traefik: traefik.swarm.lbswarm=true)"
    )
}

fn astray(source: &Party, owner: &Party, network: NetworkId) -> Option<Kind> {
    let name = |network: &Network| network.spec.annotations.name.clone();
    let network = name(owner.networks.iter().find(|joined| joined.id == network)?);
    let shared = owner.networks.iter().find(|joined| source.networks.contains(joined)).map(|joined| name(joined));
    Some(Kind::Astray { owner: owner.name().to_owned(), network, shared })
}

/// Whether a name of a service or of its tasks is one of this party, with or without a network after it.
fn is_called(party: &Party, name: &str) -> bool {
    let first = name.trim_start_matches("tasks.").split('.').next().unwrap_or(name);
    party.has_idle_host(first) || party.networks.iter().any(|network| party.answers_to(first, network.id))
}

/// Why the host name of a task that does not run has no address, and the advice.
pub(super) fn idle_host(owner: &Party) -> (String, String) {
    let name = owner.name();
    let command = if owner.is_container() { "ps -a` on its node".to_owned() } else { format!("service ps {name}`") };
    (format!("no task of {name} runs with that host name"), format!("see `meshctl {command}"))
}

/// The tasks that have asked for a name that no service has, or only one with which they share no network.
pub(super) fn failed_lookups(view: &Tables, lookups: &[Lookup]) -> Vec<Finding> {
    let parties = LazyCell::new(|| Vec::from_iter(Party::all(view)));
    let by_name = LazyCell::new(|| {
        let mut by_name = BTreeMap::<_, Vec<_>>::new();
        for party in parties.iter() {
            party.names().into_iter().for_each(|name| by_name.entry(name).or_default().push(party));
        }
        by_name
    });
    let finding = |Lookup { source: from, name, seconds_ago: age, is_unanswered, .. }: &Lookup| {
        let source = by_name.get(&from.to_ascii_lowercase())?.iter().find(|party| party.name() == from)?;
        let age = if *age < 120 { format!("{age} s") } else { format!("{} min", age / 60) };
        let failed = format!("{from} could not resolve {name} {age} ago");
        let Some(owners) = by_name.get(name) else {
            if let Some((cause, fix)) = parties.iter().find(|party| party.has_idle_host(name)).map(idle_host) {
                return Some(Finding::warning("dns", format!("{failed}: {cause}"), fix));
            }
            if *is_unanswered {
                let fix = "check its --dns servers, else those of its node; if it is meant to be a service, none has that name";
                return Some(Finding::warning("dns", format!("{failed}: no DNS server outside has answered"), fix));
            }
            let fix = "correct the name, or create that service: see `meshctl service ls`";
            return Some(Finding::warning("dns", format!("{failed}: no service has that name or alias"), fix));
        };
        let is_off = |party: &&&Party| {
            party.service.replicas() == Some(0) && !party.service.is_asleep() && source.knows(party, name)
        };
        if let Some(owner) = owners.iter().find(is_off).map(|party| party.name()) {
            let fix = format!("run `meshctl service scale {owner}=1`");
            return Some(Finding::warning("dns", format!("{failed}: {owner} is scaled to 0"), fix));
        }
        if owners.iter().any(|owner| owner.name() == from || source.knows(owner, name)) {
            return None;
        }
        let shares = |owner: &&Party| owner.networks.iter().any(|network| source.networks.contains(network));
        if let Some(owner) = owners.iter().copied().find(shares).map(Party::name) {
            let found = format!("{failed}: it is an alias of {owner} only in a network that {from} is not in");
            return Some(Finding::warning(
                "dns",
                found,
                format!("call {owner}, or give it that alias in the network of both"),
            ));
        }
        let can_join = !source.is_in_host() && !owners.iter().all(|party| party.is_in_host());
        let how = if can_join { "put both into one network" } else { "the host's network has no names of services" };
        let doubts: Option<Vec<_>> = owners.iter().map(|owner| other_stack_advice(source, owner, name)).collect();
        let doubt = doubts.and_then(|mut all| all.pop()).unwrap_or_default();
        let owners = listed(owners.iter().map(|party| party.name().to_owned()));
        let found = format!("{failed}: it shares no network with {owners}");
        Some(Finding::warning("dns", found, format!("{doubt}{how}: see `meshctl explain {from} {name}`")))
    };
    let mut newest = Vec::from_iter(lookups);
    newest.sort_by_key(|lookup| (&lookup.source, &lookup.name, lookup.seconds_ago));
    newest.dedup_by_key(|lookup| (&lookup.source, &lookup.name));
    // Names of services come first, and one source that guesses names hides no other.
    newest.sort_by_key(|lookup| (&lookup.source, !by_name.contains_key(&lookup.name), lookup.name.contains('.')));
    let of_source = |own: &[&Lookup]| {
        capped(own.iter().copied().filter_map(finding), MAX_NAMES, "see `meshctl flows --all -o json`")
    };
    newest.chunk_by(|one, other| one.source == other.source).flat_map(of_source).collect()
}

/// Makes one finding for each source and what it has meant, so that one busy source hides no other.
pub(super) fn findings<'a>(mistakes: impl Iterator<Item = &'a Mistake<'a>>) -> Vec<Finding> {
    let mut sorted = Vec::from_iter(mistakes);
    sorted.sort_by_key(|mistake| (&mistake.flow.source, mistake.meant(), mistake.call.seconds_ago));
    sorted.dedup_by_key(|mistake| (&mistake.flow.source, mistake.meant()));
    let of_source = |own: &[&Mistake<'_>]| {
        capped(own.iter().map(|mistake| mistake.finding()), MAX_LISTED, "see `meshctl flows -o json`")
    };
    sorted.chunk_by(|one, other| one.flow.source == other.flow.source).flat_map(of_source).collect()
}

impl Mistake<'_> {
    /// Whether the source may have meant this party and port.
    pub(super) fn concerns(&self, party: &Party, port: Option<(Protocol, u16)>) -> bool {
        match &self.kind {
            Kind::Stale => is_called(party, &self.call.former_name),
            Kind::Vacant { network } => {
                party.networks.iter().any(|joined| joined.spec.annotations.name == *network)
                    && port.is_none_or(|(_, port)| port == self.flow.port)
            }
            Kind::Astray { owner, .. } => owner == party.name(),
        }
    }

    fn meant(&self) -> &str {
        match &self.kind {
            Kind::Stale | Kind::Vacant { .. } => &self.call.former_name,
            Kind::Astray { owner, .. } => owner,
        }
    }

    fn finding(&self) -> Finding {
        let Flow { source, destination, .. } = self.flow;
        let Call { address, former_name, seconds_ago, .. } = self.call;
        let (what, fix) = match &self.kind {
            Kind::Stale => {
                let heir = if destination.starts_with('(') { "nobody" } else { destination };
                let fix = format!(
                    "if this goes on, restart it, and make it resolve {former_name} regularly, as nginx does with `resolver`"
                );
                (format!("it got that address for {former_name}, and {heir} has it now"), fix)
            }
            Kind::Vacant { network } => {
                (format!("no task or service had that address in {network} then"), vacancy_advice(network))
            }
            Kind::Astray { owner, network, shared } => {
                let fix = match shared {
                    Some(shared) => {
                        format!("make it use {shared}: for Traefik, label {owner} traefik.swarm.network={shared}")
                    }
                    None => format!("put {source} and {owner} into one network"),
                };
                let what = format!("{owner} has that address in {network}, which {source} is not in");
                (what, format!("unless a host outside the swarm has it too, {fix}"))
            }
        };
        let found = format!("{source} called {address} at {} {seconds_ago} s ago: {what}", self.flow.port_text());
        Finding::warning("network", found, fix)
    }
}
