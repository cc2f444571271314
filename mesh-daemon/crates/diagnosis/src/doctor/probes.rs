//! Judges the probes that the nodes have sent each other.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::num::NonZeroU16;

use jiff::Timestamp;
use mesh_base::finding::Finding;
use mesh_model::cluster::ESP_UDP_PORT_LABEL;
use mesh_store::Tables;
use serde::{Deserialize, Serialize};

/// Maximum number of members to probe; larger clusters need other monitoring.
pub const MAX_MEMBERS: usize = 64;

/// The results of one node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Report {
    /// The node's host name.
    pub hostname: String,
    /// What the node has found out about itself.
    pub findings: Vec<Finding>,
    /// The address of the node's tunnels.
    pub vtep: IpAddr,
    /// The node's smallest path MTU to any node.
    pub mtu: u32,
    /// The VTEPs that the node probed; a subset in a large swarm.
    #[serde(default)]
    pub sent_to: Vec<IpAddr>,
    /// The longest VXLAN probe received from each sender. None if the node could not listen.
    pub heard: Option<BTreeMap<IpAddr, u32>>,
    /// The senders of received ESP probes.
    #[serde(default)]
    pub esp: Option<BTreeSet<IpAddr>>,
    /// The UDP port to which the node sent its ESP probes; None for IP protocol 50.
    #[serde(default)]
    pub esp_udp_port: Option<NonZeroU16>,
    /// The node's clock when the report was finished.
    pub now: Timestamp,
}

/// Evaluates the VXLAN probes between all pairs. `silent` has the name and VTEP of ready nodes that sent no report.
pub(super) fn tunnels(reports: &[Report], silent: &[(String, IpAddr)]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for to in reports {
        let finding = |finding: Finding| Finding { node: to.hostname.clone(), ..finding };
        let Some(heard) = &to.heard else {
            let fix = "try again: its data path may still be loading, as after a join; or stop `meshctl datapath trace` there";
            findings.push(finding(Finding::warning("tunnels", "failed to listen for VXLAN probes", fix)));
            continue;
        };
        let known = reports.iter().filter(|from| from.sent_to.contains(&to.vtep));
        let known = known.map(|from| (&from.hostname, from.vtep, from.mtu));
        // Without a report, assume the receiver's MTU, and that a node in a small swarm probed all others.
        let silent = silent
            .iter()
            .filter(|(_, vtep)| reports.len() + silent.len() <= MAX_MEMBERS && vtep.is_ipv4() == to.vtep.is_ipv4());
        let all = known.chain(silent.map(|(name, vtep)| (name, *vtep, to.mtu)));
        let others: Vec<_> = all.filter(|(_, vtep, _)| *vtep != to.vtep).collect();
        let mut good = 0;
        for (name, vtep, mtu) in &others {
            // Plus the Ethernet header.
            let full = mtu + 14;
            findings.extend(match heard.get(vtep) {
                // It may have sent none, and has a finding of its own.
                None if reports.iter().all(|from| from.vtep != *vtep) => None,
                None => Some(finding(Finding::broken(
                    "tunnels",
                    format!("no probe received from {name} ({vtep})"),
                    "open the VXLAN port between the nodes (4789/udp, or the swarm's --data-path-port)",
                ))),
                Some(longest) if *longest < full => Some(finding(Finding::broken(
                    "path mtu",
                    format!("packets of {mtu} bytes do not arrive from {name} ({vtep})"),
                    format!("lower the MTU of its uplink to the path MTU, or raise the path MTU to {mtu}"),
                ))),
                Some(_) => {
                    good += 1;
                    None
                }
            });
        }
        if good == others.len() && good > 0 {
            let found = format!("full-size probes received from {}", all_others(good));
            findings.push(finding(Finding::ok("tunnels", found)));
        }
    }
    findings
}

/// Judges the ESP probes with [`esp`], unless all ESP of the swarm travels to the VXLAN port, where the tunnel probes cover it.
pub(super) fn esp_of(view: &Tables, reports: &[Report]) -> Vec<Finding> {
    let Some(cluster) = view.cluster() else { return Vec::new() };
    let plain = view.nodes().iter().filter(|node| !cluster.encrypt().applies(&node.vteps, &[])).count();
    let has_pairs = plain < view.nodes().len();
    let has_transport = cluster.spec.annotations.labels.contains_key(ESP_UDP_PORT_LABEL);
    if has_pairs && !has_transport && plain <= 1 {
        return Vec::new();
    }
    esp(reports, has_pairs && has_transport || view.networks().iter().any(|network| network.spec.is_encrypted()))
}

/// Evaluates the ESP probes. Loss is an error if an encrypted network exists, else a warning.
pub(super) fn esp(reports: &[Report], is_used: bool) -> Vec<Finding> {
    let of_one = |to: &Report| {
        let heard = to.esp.as_ref()?;
        let sends = |from: &&Report| from.esp.is_some() && from.vtep != to.vtep && from.sent_to.contains(&to.vtep);
        let (good, lost): (Vec<_>, Vec<_>) = reports.iter().filter(sends).partition(|from| heard.contains(&from.vtep));
        let lost: Vec<_> = lost.iter().map(|from| format!("{} ({})", from.hostname, from.vtep)).collect();
        let found = format!("ESP probes not received from {}", lost.join(", "));
        let (check, fix) = match to.esp_udp_port {
            None => (
                "protocol 50".to_owned(),
                "allow IP protocol 50 (ESP) between the nodes, or use UDP: `meshctl swarm update --esp-udp-port 4500`"
                    .to_owned(),
            ),
            Some(port) => (
                format!("{port}/udp"),
                format!("allow {port}/udp between the nodes, and IP protocol 50 (ESP) in the node's own firewall"),
            ),
        };
        let fix = format!("networks with `--opt encrypted` require it: {fix}");
        let finding = match (good.len(), lost.is_empty()) {
            (0, true) => return None,
            (good, true) => Finding::ok(&check, format!("ESP probes received from {}", all_others(good))),
            (_, false) if is_used => Finding::broken(&check, found, fix),
            (_, false) => Finding::warning(&check, found, fix),
        };
        Some(Finding { node: to.hostname.clone(), ..finding })
    };
    reports.iter().filter_map(of_one).collect()
}

fn all_others(count: usize) -> String {
    if count == 1 { "the other node".to_owned() } else { format!("all {count} other nodes") }
}
