//! Findings that come of comparing nodes with each other, and with what the swarm holds.

use std::net::IpAddr;

use super::{MAX_MEMBERS, Report};
use crate::doctor::Finding;
use crate::model::cidr::Cidr;
use crate::model::listener;
use crate::store::Tables;

/// Ports that services take from programs.
pub(super) fn ports(view: &Tables) -> impl Iterator<Item = Finding> {
    let lines = listener::shadowed(view.services().iter().map(|it| &it.spec), view.nodes().iter().map(AsRef::as_ref));
    let fix = "publish another port, or only at other addresses: label mesh.port.N.bind";
    lines.into_iter().map(move |line| Finding::warning("published ports", line, fix))
}

/// Networks that have addresses in common with a subnet to which a node has a way of its own. Routes that cover all that networks
/// can have, as those of a VPN, say nothing of who is there.
pub(super) fn subnets(view: &Tables) -> Vec<Finding> {
    let pools = view.cluster().map(|cluster| cluster.default_address_pools.clone()).unwrap_or_default();
    let covers = |way: Cidr| pools.iter().any(|pool| way.prefix <= pool.prefix && way.overlaps(*pool));
    let mut findings = Vec::new();
    let covering = view.nodes().iter().find_map(|node| Some((node, node.subnets.iter().find(|way| covers(**way))?)));
    findings.extend(covering.map(|(node, way)| {
        let found = format!("the route to {way} covers the address pool: networks take parts without a more specific route");
        let fix = "tasks reach no host in those parts: give networks a `--subnet` elsewhere, or the swarm a `--default-addr-pool`";
        Finding { node: node.name().to_owned(), ..Finding::warning("address pool", found, fix) }
    }));
    for network in view.networks().iter() {
        for subnet in &network.subnets {
            let meets = |way: &&Cidr| way.overlaps(subnet.subnet) && !covers(**way);
            let met = view.nodes().iter().find_map(|node| Some((node, node.subnets.iter().find(meets)?)));
            findings.extend(met.map(|(node, way)| Finding {
                node: node.name().to_owned(),
                ..Finding::warning(
                    "networks",
                    format!(
                        "{} has {}: tasks reach no host of {way} that has an address of it",
                        network.spec.annotations.name, subnet.subnet
                    ),
                    "make it anew with another `--subnet`; the ingress network too can be removed and made again",
                )
            }));
        }
    }
    findings
}

/// What went from each node to each other by the port of tunnels; of those that are there and silent (name, where their
/// tunnels end), what they sent.
pub(super) fn tunnels(reports: &[Report], silent: &[(String, IpAddr)]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for to in reports {
        let finding = |finding: Finding| Finding { node: to.hostname.clone(), ..finding };
        let Some(heard) = &to.heard else {
            let fix = "another `meshctl datapath trace` may run there; or no packet path is in force yet";
            findings.push(finding(Finding::warning("tunnels", "nobody could listen for them", fix)));
            continue;
        };
        let known = reports.iter().filter(|from| from.sent_to.contains(&to.vtep));
        let known = known.map(|from| (&from.hostname, from.vtep, from.mtu));
        // Nobody knows what they would send: as much as this one, most likely, and to all if those are few enough.
        let silent = silent
            .iter()
            .filter(|(_, vtep)| reports.len() + silent.len() <= MAX_MEMBERS && vtep.is_ipv4() == to.vtep.is_ipv4());
        let all = known.chain(silent.map(|(name, vtep)| (name, *vtep, to.mtu)));
        let others: Vec<_> = all.filter(|(_, vtep, _)| *vtep != to.vtep).collect();
        let mut good = 0;
        for (name, vtep, mtu) in &others {
            // An Ethernet header before the packet.
            let full = mtu + 14;
            findings.extend(match heard.get(vtep) {
                None => Some(finding(Finding::broken(
                    "tunnels",
                    format!("nothing comes from {name} ({vtep})"),
                    "open the UDP port of tunnels (4789, or as the swarm was made) between the nodes",
                ))),
                Some(longest) if *longest < full => Some(finding(Finding::broken(
                    "path mtu",
                    format!("packets of {mtu} bytes do not come from {name} ({vtep})"),
                    format!("set the MTU of its uplink to what the path carries, or have the path carry {mtu}"),
                ))),
                Some(_) => {
                    good += 1;
                    None
                }
            });
        }
        if good == others.len() && good > 0 {
            let found = format!("come from all {good} other nodes, in full size");
            findings.push(finding(Finding::ok("tunnels", found)));
        }
    }
    findings
}

/// Whether each node gets what the others would send it on encrypted networks. Those matter more where there are some.
pub(super) fn esp(reports: &[Report], is_used: bool) -> Vec<Finding> {
    const CHECK: &str = "protocol 50";
    let of_one = |to: &Report| {
        let heard = to.esp.as_ref()?;
        let sends = |from: &&Report| from.esp.is_some() && from.vtep != to.vtep && from.sent_to.contains(&to.vtep);
        let (good, lost): (Vec<_>, Vec<_>) = reports.iter().filter(sends).partition(|from| heard.contains(&from.vtep));
        let lost: Vec<_> = lost.iter().map(|from| format!("{} ({})", from.hostname, from.vtep)).collect();
        let found = format!("does not come from {}", lost.join(", "));
        let fix = "networks with `--opt encrypted` need it: let IP protocol 50 (ESP) in between the nodes";
        let finding = match (good.len(), lost.is_empty()) {
            (0, true) => return None,
            (good, true) => Finding::ok(CHECK, format!("comes from all {good} other nodes")),
            (_, false) if is_used => Finding::broken(CHECK, found, fix),
            (_, false) => Finding::warning(CHECK, found, fix),
        };
        Some(Finding { node: to.hostname.clone(), ..finding })
    };
    reports.iter().filter_map(of_one).collect()
}
