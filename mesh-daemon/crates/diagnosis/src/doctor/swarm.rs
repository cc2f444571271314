//! The checks of the swarm that need only the store.

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::Timestamp;
use mesh_base::finding::Finding;
use mesh_model::cidr::Cidr;
use mesh_model::cluster::COPY_OF_LABEL;
use mesh_model::listener;
use mesh_model::reason::Reason;
use mesh_model::silence::Stage;
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_store::{Key, Tables};

/// Hosts that have been renamed, and whose former names services still use.
pub(super) fn renamed(view: &Tables) -> impl Iterator<Item = Finding> {
    let names = view.nodes().iter().flat_map(|node| node.former_hostnames.iter().map(move |former| (node, former)));
    names.filter_map(|(node, former)| {
        let users = view.services().iter().filter(|service| service.spec.task.placement.names_host(former));
        let users = Vec::from_iter(users.map(|service| service.spec.annotations.name.as_str()));
        let name = &node.description.as_ref()?.hostname;
        let found =
            format!("was renamed from {former}, and constraints on that name still match it: {}", users.join(", "));
        let fix = format!("write {name} in those constraints");
        (!users.is_empty()).then(|| Finding { node: name.clone(), ..Finding::warning("host name", found, fix) })
    })
}

/// Reports that this swarm is a copy. That is no fault: its user may have adopted it.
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

/// Nobody else would learn that the messages do not arrive.
pub(super) fn notifications(view: &Tables) -> Option<Finding> {
    let failure = &view.cluster()?.notifications.as_ref()?.failure;
    Some(if failure.is_empty() {
        Finding::ok("notifications", "the swarm posts its troubles")
    } else {
        let fix = "mend the receiver, or name another with `meshctl swarm update --notify URL`";
        Finding::warning("notifications", format!("the last message has not arrived: {failure}"), fix)
    })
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
        let v4 = network.subnets.iter().filter(|pool| pool.subnet.address.is_ipv4());
        let size: u64 = v4.map(|pool| 1 << 32_u8.saturating_sub(pool.range.unwrap_or(pool.subnet).prefix)).sum();
        let tasks = view.tasks().by_key(Key::Network(network.id)).filter(|task| !task.status.state.is_terminal());
        let tasks = tasks.filter(|task| task.networks.iter().any(|attachment| attachment.network_id == network.id));
        let vips = view.services().iter().flat_map(|service| &service.endpoint).flat_map(|endpoint| &endpoint.vips);
        let vips = vips.filter(|vip| vip.network_id == network.id && vip.address.address.is_ipv4());
        // The subnet's first and last address, and the gateway.
        let used = (tasks.count() + vips.count()) as u64;
        let room = size.checked_sub(3)?;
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
    let lines =
        listener::shadowed(view.services().iter().map(|service| &service.spec), view.nodes().iter().map(AsRef::as_ref));
    let fix = "publish another port, or bind it to other addresses with the label mesh.port.N.bind";
    lines.into_iter().map(move |line| Finding::warning("published ports", line, fix))
}

/// Tasks that run without some of their data. A prepared successor has the same notice.
pub(super) fn left_behind(view: &Tables) -> impl Iterator<Item = Finding> {
    let live = view.tasks().iter().filter(|task| task.desired_state <= TaskState::Running && task.notice.is_some());
    let slots: BTreeMap<_, _> = live.map(|task| ((task.service_id, task.slot, task.node_id), task)).collect();
    slots.into_values().filter_map(|task| {
        let notice = task.notice.as_ref()?;
        let name = &task.service_name;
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
        let is_of_data = |reason: &Reason| {
            matches!(reason, Reason::WaitsAfterRestore(_) | Reason::WaitsForHome { .. } | Reason::WaitsForData(_))
        };
        let reason = task.status.reason().filter(is_of_data)?;
        let error = &reason.to_string();
        let (found, fix) = error.split_once("; ").unwrap_or((error, "let that node take the task again"));
        let finding = Finding::warning("volumes", format!("{}.{}: {found}", task.service_name, task.slot), fix);
        let Reason::WaitsForHome { node, .. } = reason else { return Some(finding) };
        Some(view.nodes().by_name(&node).fold(finding, |finding, home| finding.because_of(home.id)))
    })
}

/// Slots that are down because a task that nothing is about to stop writes to one of their places.
pub(super) fn held_by_writer(view: &Tables) -> impl Iterator<Item = Finding> {
    view.tasks().iter().filter(|task| task.desired_state <= TaskState::Running).filter_map(|task| {
        let Some(Reason::WaitsForTask(id)) = task.status.reason() else { return None };
        let is_other = |other: &&Arc<Task>| (other.service_id, other.slot) != (task.service_id, task.slot);
        let writer = view.tasks().get(id).filter(is_other).filter(|other| other.desired_state <= TaskState::Running)?;
        let [slot, other] = [task, writer].map(|task| format!("{}.{}", task.service_name, task.slot));
        if writer.one_off.is_some() {
            let found = format!("{slot}: waits for a `meshctl run`, which writes to its volumes");
            return Some(Finding::warning(
                "volumes",
                found,
                format!("let that end, or run `meshctl kill {}`", writer.name()),
            ));
        }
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

/// The addresses that no node is eligible for, of which the nodes know nothing.
pub(super) fn addresses_without_nodes(view: &Tables) -> impl Iterator<Item = Finding> {
    let all = view.cluster().into_iter().flat_map(|cluster| &cluster.floating_addresses);
    all.filter(|floating| !view.nodes().iter().any(|node| floating.admits(node))).map(|floating| {
        let found =
            format!("no node meets the constraints of {}: {}", floating.address, floating.constraints.join(", "));
        Finding::broken("floating address", found, "label a node, or run `meshctl address add` with other constraints")
    })
}
