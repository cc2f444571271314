//! The bans and ACLs that the store has: those of the swarm and of a service's labels. A node keeps its own rules to itself.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use mesh_base::cidr::Cidr;
use mesh_base::finding::{Finding, Level};
use mesh_model::cluster::PublishedAt;
use mesh_model::firewall::{Action, EGRESS_LABELS, subnets};
use mesh_model::service::{Port, port_label};
use mesh_store::Tables;

use super::hosts_of;
use crate::party::Party;
use crate::types::Flow;

/// The ban of a client of published ports. Without an address, only a ban of all clients counts.
pub(super) fn of_client(view: &Tables, client: Option<IpAddr>) -> Option<Finding> {
    let rules = &view.cluster()?.firewall;
    let all = Cidr::new(Ipv4Addr::UNSPECIFIED.into(), 0)?;
    let Some(client) = client else {
        let finding = Finding::warning(
            "rule",
            "the swarm bans all clients that it does not admit",
            "give the client's address as the source",
        );
        return (rules.get(&all) == Some(&Action::Ban)).then_some(finding);
    };
    let (subnet, ()) = ban(rules.iter().map(|(subnet, action)| (*subnet, *action, ())), client)?;
    let fix = format!("unless its node admits it: `meshctl firewall admit --all-nodes {client}`");
    Some(Finding::broken("rule", format!("the swarm bans clients from {subnet}"), fix))
}

/// The labels of a published port that keep its client out, or that may.
pub(super) fn at_port(destination: &Party, number: u16, client: Option<IpAddr>) -> Vec<Finding> {
    let labels = &destination.service.spec.annotations.labels;
    let [bind, allow, deny] = ["bind", "allow", "deny"].map(|what| labels.get_key_value(&port_label(number, what)));
    let fix = if client.is_none() { "give its address as the source; a task comes with that of its node" } else { "" };
    let unchecked =
        |(key, value)| Finding::warning("port", format!("not checked: whether {key}={value} admits the client"), fix);
    let Some(client) = client else { return [bind, allow, deny].into_iter().flatten().map(unchecked).collect() };
    let all = Cidr { address: client, prefix: 0 };
    let lists =
        [(allow, Action::Admit), (deny, Action::Ban)].into_iter().filter_map(|(label, action)| Some((label?, action)));
    let listed = lists.flat_map(|(label @ (_, list), action)| subnets(list).map(move |subnet| (subnet, action, label)));
    let denial = ban(allow.map(|label| (all, Action::Ban, label)).into_iter().chain(listed), client);
    let denial = denial.map(|(_, (key, value))| {
        Finding::broken("port", format!("{key}={value} keeps {client} out"), "change that label")
    });
    denial.into_iter().chain(bind.map(unchecked)).collect()
}

/// The swarm may publish only on the data path interface, of whose addresses the store has just the tunnel endpoints.
pub(super) fn of_interface(
    view: &Tables,
    destination: &Party,
    port: &Port,
    address: Option<IpAddr>,
) -> Option<Finding> {
    let cluster = view.cluster()?;
    let at = PublishedAt::of(&cluster.spec.annotations.labels).ok()?.unwrap_or_else(|| cluster.first_published_at());
    let is_bound = port.host_ip.is_some_and(|ip| !ip.is_unspecified())
        || destination.service.spec.annotations.labels.contains_key(&port_label(port.published_port, "bind"));
    let is_on_it = address.is_some_and(|address| view.nodes().iter().any(|node| node.vteps.contains(&address)));
    (at == PublishedAt::DataPath && !is_bound && !is_on_it).then(|| {
        let address = address.map_or_else(|| "the called address".to_owned(), |address| address.to_string());
        let found = format!(
            "the swarm publishes ports only on the data path interface, and refuses the call unless {address} is on it"
        );
        let label = port_label(port.published_port, "bind");
        Finding::warning(
            "port",
            found,
            format!("name another interface in the label {label}, or see `meshctl swarm update --published-at`"),
        )
    })
}

/// The recent flows of tasks to a port whose ACL keeps their node out. The drops are counted for a client from outside, at the target port.
pub(crate) fn of_tasks<'a>(view: &Tables, flows: &'a [Flow]) -> impl Iterator<Item = (&'a Flow, Finding)> {
    let key = |flow: &'a Flow| (&flow.destination, &flow.protocol);
    let dropping = BTreeSet::from_iter(flows.iter().filter(|flow| flow.drops.contains_key("NotAdmitted")).map(key));
    flows.iter().filter(move |flow| dropping.contains(&key(flow))).filter_map(|flow| {
        let from = Party::find(view, &flow.source).ok()?;
        let to = Party::find(view, &flow.destination).ok()?;
        let is_at_port = to.is_only_published(flow.port) || from.shared_networks(&to).next().is_none();
        let nodes = Some(hosts_of(view, from.tasks.iter())).filter(|_| is_at_port)?;
        let denial =
            |address| at_port(&to, flow.port, Some(address)).into_iter().find(|finding| finding.level == Level::Broken);
        let addresses = nodes.iter().flat_map(|node| node.vteps.iter().chain(&node.addresses));
        let denials = Vec::from_iter(addresses.copied().map(denial));
        // The node's routes choose the address.
        let level = if denials.iter().all(Option::is_some) { Level::Broken } else { Level::Warning };
        let why = denials.into_iter().flatten().next()?.found;
        let found = format!(
            "{} calls {} at {} with an address of its node, and {why}",
            from.name(),
            to.name(),
            flow.port_text()
        );
        let fix = "if its calls time out, admit the nodes, or call the service's name in a network that both are in";
        Some((flow, Finding { level, ..Finding::warning("port", found, fix) }))
    })
}

/// The ban of a node whose address may be unknown.
pub(super) fn of_node(view: &Tables, source: &Party, address: Option<IpAddr>) -> Option<Finding> {
    if let Some(address) = address {
        return of_destination(view, Some(source), address);
    }
    let (key, value) = source.service.spec.annotations.labels.get_key_value(EGRESS_LABELS[0])?;
    Some(Finding::warning("network", format!("not checked: whether {key}={value} bans that node"), ""))
}

/// The ban of a destination outside the source's networks.
pub(super) fn of_destination(view: &Tables, source: Option<&Party>, address: IpAddr) -> Option<Finding> {
    let source = source.filter(|party| !party.is_in_host())?;
    let name = source.name();
    let labels = &source.service.spec.annotations.labels;
    let of_swarm = view.cluster().into_iter().flat_map(|cluster| &cluster.egress_firewall);
    let of_service = EGRESS_LABELS.into_iter().zip([Action::Ban, Action::Admit]).flat_map(|(label, action)| {
        labels.get(label).into_iter().flat_map(|list| subnets(list)).map(move |subnet| (subnet, action, label))
    });
    let (subnet, owner) =
        ban(of_swarm.map(|(subnet, action)| (*subnet, *action, "the swarm")).chain(of_service), address)?;
    let whom = if source.is_container() { "--all-nodes".to_owned() } else { format!("--service {name}") };
    let fix = format!("unless its node admits it: `meshctl firewall admit --egress {whom} {address}`");
    Some(Finding::broken("rule", format!("{owner} bans {name} from {subnet}"), fix))
}

/// The rule with the longest prefix, and of equal ones the last, if it is a ban.
fn ban<T>(rules: impl Iterator<Item = (Cidr, Action, T)>, address: IpAddr) -> Option<(Cidr, T)> {
    let rules = rules.map(|(subnet, action, owner)| (subnet.canonical(), action, owner));
    let (subnet, action, owner) =
        rules.filter(|(subnet, ..)| subnet.contains(address)).max_by_key(|(subnet, ..)| subnet.prefix)?;
    (action == Action::Ban).then_some((subnet, owner))
}
