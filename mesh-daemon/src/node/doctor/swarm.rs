//! Cluster-wide checks, which compare node reports with each other and with the store.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use jiff::Timestamp;

use super::{MAX_MEMBERS, Report};
use crate::doctor::Finding;
use crate::model::cidr::Cidr;
use crate::model::cluster::{COPY_OF_LABEL, ESP_UDP_PORT_LABEL};
use crate::model::id::NodeId;
use crate::model::listener;
use crate::model::reason::Reason;
use crate::model::silence::Stage;
use crate::model::state::TaskState;
use crate::model::task::Task;
use crate::node::manager::former_hostnames;
use crate::store::{Key, Tables};

/// This node has been fenced.
pub(super) fn replaced(view: &Tables, own: NodeId) -> Option<Finding> {
    let found = format!("drained, because its swarm was recovered at {}", view.nodes().get(own)?.replaced_by?);
    let fix = "run `docker swarm leave --force`, and join there; to keep this swarm instead, shut that one down, and run \
               `docker node update --availability active` for each node";
    Some(Finding::broken("swarm", found, fix))
}

/// Hosts that have been renamed, and whose former names services still use.
pub(super) fn renamed(view: &Tables) -> impl Iterator<Item = Finding> {
    let names = view.nodes().iter().flat_map(|node| node.former_hostnames.iter().map(move |former| (node, former)));
    names.filter_map(|(node, former)| {
        let (users, name) =
            (Vec::from_iter(former_hostnames::users(view, former)), &node.description.as_ref()?.hostname);
        let found =
            format!("was renamed from {former}, and constraints on that name still match it: {}", users.join(", "));
        let fix = format!("write {name} in those constraints");
        (!users.is_empty()).then(|| Finding { node: name.clone(), ..Finding::warning("host name", found, fix) })
    })
}

/// This swarm is a copy. That is no fault: its user may have adopted it.
pub(super) fn copy(view: &Tables) -> Option<Finding> {
    let cluster = view.cluster()?;
    let original = cluster.spec.annotations.labels.get(COPY_OF_LABEL)?;
    let found = format!("a copy of the swarm at {original}, without its floating addresses");
    if !cluster.is_rehearsal() {
        return Some(Finding::ok("swarm", found));
    }
    let found = format!("{found}, egress, host network, network file systems and schedules");
    Some(Finding::warning("swarm", found, "to use it for real, run `meshctl swarm update --rehearsal=false`"))
}

/// The brake holds back the replacement of tasks.
pub(super) fn brake(view: &Tables, now: Timestamp) -> Option<Finding> {
    let held = view.nodes().iter().filter(|node| node.status.stage() == Stage::Absent);
    let ends = Vec::from_iter(held.filter_map(|node| node.status.brake_until).filter(|end| *end > now));
    let seconds = ends.iter().min()?.duration_since(now).as_secs();
    let found = format!(
        "the brake is on, because nodes fell silent together: the tasks of {} of {} nodes stay for another {seconds} s",
        ends.len(),
        view.nodes().len()
    );
    Some(Finding::warning(
        "brake",
        found,
        "check the network; if the machines are lost, `docker node rm --force` ends the wait",
    ))
}

/// Networks that will soon have no address for a new task.
pub(super) fn full_networks(view: &Tables) -> impl Iterator<Item = Finding> {
    view.networks().iter().filter_map(|network| {
        let v4 = network.subnets.iter().filter(|it| it.subnet.address.is_ipv4());
        let size: u64 = v4.map(|it| 1 << 32_u8.saturating_sub(it.range.unwrap_or(it.subnet).prefix)).sum();
        let tasks = view.tasks().by_key(Key::Network(network.id)).filter(|task| !task.status.state.is_terminal());
        let tasks = tasks.filter(|task| task.networks.iter().any(|it| it.network_id == network.id));
        let vips = view.services().iter().flat_map(|service| &service.endpoint).flat_map(|endpoint| &endpoint.vips);
        let vips = vips.filter(|vip| vip.network_id == network.id && vip.address.address.is_ipv4());
        // The subnet's first and last address, and the gateway.
        let (used, room) = ((tasks.count() + vips.count()) as u64, size.checked_sub(3)?);
        let found = format!("network {} has {used} of its {room} addresses in use", network.spec.annotations.name);
        let fix = if network.spec.ingress {
            "only tasks without a network of their own take one: attach their services to an overlay network"
        } else {
            "move services to a network with a larger `--subnet`"
        };
        (5 * used >= 4 * room).then(|| Finding::warning("networks", found, fix))
    })
}

/// Published ports that shadow host processes.
pub(super) fn ports(view: &Tables) -> impl Iterator<Item = Finding> {
    let lines = listener::shadowed(view.services().iter().map(|it| &it.spec), view.nodes().iter().map(AsRef::as_ref));
    let fix = "publish another port, or bind it to other addresses with the label mesh.port.N.bind";
    lines.into_iter().map(move |line| Finding::warning("published ports", line, fix))
}

/// Tasks that run without some of their data. A prepared successor has the same notice.
pub(super) fn left_behind(view: &Tables) -> impl Iterator<Item = Finding> {
    let live = view.tasks().iter().filter(|task| task.desired_state <= TaskState::Running && task.notice.is_some());
    let slots: BTreeMap<_, _> = live.map(|task| ((task.service_id, task.slot, task.node_id), task)).collect();
    slots.into_values().filter_map(|task| {
        let (notice, name) = (task.notice.as_ref()?, &task.service_name);
        let fix = format!(
            "compare the volumes with `meshctl volume ls`; keep this one with `meshctl service update --force {name}`, \
             or scale to 0 and take another with `meshctl volume choose {name}.{} --node NODE`",
            task.slot
        );
        let node = view.nodes().get(task.node_id?)?.name().to_owned();
        Some(Finding { node, ..Finding::warning("volumes", format!("{name}.{}: {notice}", task.slot), fix) })
    })
}

/// Slots that are down because they wait for their data.
pub(super) fn held_for_data(view: &Tables) -> impl Iterator<Item = Finding> {
    let live = view.tasks().iter().filter(|task| task.desired_state <= TaskState::Running);
    live.filter_map(|task| {
        let is_of_data = |it: &Reason| {
            matches!(it, Reason::WaitsAfterRestore(_) | Reason::WaitsForHome { .. } | Reason::WaitsForData(_))
        };
        let error = &task.status.reason().filter(is_of_data)?.to_string();
        let (reason, fix) = error.split_once("; ").unwrap_or((error, "let that node take the task again"));
        Some(Finding::warning("volumes", format!("{}.{}: {reason}", task.service_name, task.slot), fix))
    })
}

/// Slots that are down because a task that nothing is about to stop writes to one of their places.
pub(super) fn held_by_writer(view: &Tables) -> impl Iterator<Item = Finding> {
    view.tasks().iter().filter(|task| task.desired_state <= TaskState::Running).filter_map(|task| {
        let Some(Reason::WaitsForTask(id)) = task.status.reason() else { return None };
        let is_other = |it: &&Arc<Task>| (it.service_id, it.slot) != (task.service_id, task.slot);
        let writer = view.tasks().get(id).filter(is_other).filter(|it| it.desired_state <= TaskState::Running)?;
        let [slot, other] = [task, writer].map(|it| format!("{}.{}", it.service_name, it.slot));
        let mut mounts = task.spec.container.shared_writable_mounts().map(|mount| mount.source.as_str());
        let shared = mounts.find(|own| writer.spec.container.shared_writable_mounts().any(|its| its.source == *own));
        let reason = format!(
            "{slot}: waits for {other}, which writes to {} too",
            shared.unwrap_or("one of its volumes or directories")
        );
        Some(Finding::warning("volumes", reason, "mount that read-only, or give each its own"))
    })
}

/// Networks that overlap a route of some node. A route that covers a whole address pool, as a VPN's does, does not show
/// which addresses are in use and gets a separate warning.
pub(super) fn subnets(view: &Tables) -> Vec<Finding> {
    let pools = view.cluster().map(|cluster| cluster.default_address_pools.clone()).unwrap_or_default();
    let covers = |route: Cidr| pools.iter().any(|pool| route.prefix <= pool.prefix && route.overlaps(*pool));
    let mut findings = Vec::new();
    let covering =
        view.nodes().iter().find_map(|node| Some((node, node.subnets.iter().find(|route| covers(**route))?)));
    findings.extend(covering.map(|(node, route)| {
        let found = format!(
            "the route to {route} covers the address pool: networks use the ranges without a more specific route"
        );
        let fix =
            "tasks cannot reach hosts in those ranges: choose other ranges with `--subnet` or `--default-addr-pool`";
        Finding { node: node.name().to_owned(), ..Finding::warning("address pool", found, fix) }
    }));
    for network in view.networks().iter() {
        for subnet in &network.subnets {
            let meets = |route: &&Cidr| route.overlaps(subnet.subnet) && !covers(**route);
            let met = view.nodes().iter().find_map(|node| Some((node, node.subnets.iter().find(meets)?)));
            findings.extend(met.map(|(node, route)| Finding {
                node: node.name().to_owned(),
                ..Finding::warning(
                    "networks",
                    format!(
                        "network {} ({}) overlaps the route to {route}: tasks cannot reach hosts in the overlap",
                        network.spec.annotations.name, subnet.subnet
                    ),
                    "recreate it with another `--subnet`; the ingress network can be recreated too",
                )
            }));
        }
    }
    findings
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

/// As [`esp`], unless all ESP of the swarm travels to the VXLAN port, where the tunnel probes cover it.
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
