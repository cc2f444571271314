//! Follows an address to its owner: a published port, a task in the host's network, a VIP or a task.

use std::net::IpAddr;
use std::sync::Arc;

use mesh_base::finding::{Finding, Level};
use mesh_model::id::NodeId;
use mesh_model::inspection::Inspections;
use mesh_model::network::Network;
use mesh_model::node::{Node, NodeState};
use mesh_model::service::{Protocol, PublishMode};
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_store::Tables;

use super::bans;
use super::way::{Way, is_at, parse_address, rule, shut_in};
use crate::listeners::Entrance;
use crate::party::Party;
use crate::service_findings::{listed, nodes_of};
use crate::wrong_addresses;

impl Way {
    /// The way to a port at the address of a node or at a floating one, or else to a VIP or a task.
    pub(super) fn to_address(
        view: &Tables,
        inspections: &Inspections,
        source: Option<Party>,
        address: IpAddr,
        port: Option<(Protocol, u16)>,
    ) -> Result<Self, Finding> {
        if address.is_loopback() {
            return Self::to_itself(view, inspections, source, address, port);
        }
        let is_floating = view.cluster().is_some_and(|cluster| {
            cluster.floating_addresses.iter().any(|floating| floating.address.address == address)
        });
        let nodes = view.nodes().iter().filter(|node| !is_floating && is_node_at(node, address));
        let node = nodes.min_by_key(|node| node.status.state == NodeState::Down);
        if let Some(node) = node.filter(|node| node.status.state == NodeState::Down) {
            let found = format!("{address} is an address of {}, which is down", node.name());
            return Err(Finding::broken("node", found, "use the address of another node"));
        }
        let is_there = |party: &Party| {
            let mut running = party.tasks.iter().filter(|task| task.status.state == TaskState::Running);
            running.any(|task| {
                let mut ports = task.endpoint.iter().flat_map(|endpoint| &endpoint.ports).chain(&task.status.ports);
                node.is_none_or(|node| task.node_id == Some(node.id)) && ports.any(|published| is_at(published, port))
            })
        };
        let is_on_link = source.iter().flat_map(|party| &party.networks).any(|network| has_address(network, address));
        if is_on_link || !is_floating && node.is_none() {
            return Self::to_overlay(view, source, address, port);
        }
        let publishers =
            Party::all(view).filter(|party| party.published().iter().any(|published| is_at(published, port)));
        let Some(destination) = publishers.min_by_key(|party| (!is_there(party), party.running == 0)) else {
            return Self::to_host(view, inspections, source, (node, address), port);
        };
        let mut ports = destination.published().into_iter().filter(|published| is_at(published, port));
        let is_served = ports.any(|published| {
            (published.publish_mode == PublishMode::Ingress || is_there(&destination))
                && published.host_ip.is_none_or(|ip| ip.is_unspecified() || ip == address)
        });
        let mut way = Self::new(source, destination, port).by_port(view, Some(address));
        if !is_served && way.destination.running != 0 {
            let found = format!("{} does not publish that port at {address}", way.destination.name());
            way.steps.push(Finding::broken("port", found, "use an address at which it does"));
        }
        Ok(way)
    }

    /// The way to a loopback address.
    fn to_itself(
        view: &Tables,
        inspections: &Inspections,
        source: Option<Party>,
        address: IpAddr,
        port: Option<(Protocol, u16)>,
    ) -> Result<Self, Finding> {
        let (destination, found) = match &source {
            Some(own) if !own.is_in_host() => (Some(own.clone()), "the task itself"),
            _ => {
                let node = source.iter().flat_map(Party::serving).find_map(|task| task.node_id);
                (node.zip(port).and_then(|(node, port)| in_host(view, inspections, node, port)), "its node")
            }
        };
        let Some(destination) = destination else {
            let found = format!(
                "not checked: {address} is the client's host, where no task in the host's network has that port"
            );
            return Err(Finding::warning("network", found, "a published port or a program of the host may"));
        };
        let steps = vec![Finding::ok("network", format!("{address} is {found}"))];
        let entrance = port.map(|(protocol, number)| Entrance::At(address, protocol, number));
        Ok(Self { steps, entrance, ..Self::new(source, destination, port) })
    }

    /// The way to a port that nobody publishes, at the address of a node or at a floating one.
    fn to_host(
        view: &Tables,
        inspections: &Inspections,
        source: Option<Party>,
        (node, address): (Option<&Arc<Node>>, IpAddr),
        port: Option<(Protocol, u16)>,
    ) -> Result<Self, Finding> {
        let ban = || bans::of_destination(view, source.as_ref(), address);
        if let Some(obstacle) = shut_in(source.as_ref(), &address.to_string()).or_else(ban) {
            return Err(obstacle);
        }
        let Some((protocol, number)) = port else {
            return Err(Finding::warning(
                "port",
                format!("not checked: {address} is a node's address"),
                "add the port",
            ));
        };
        if let Some(destination) = node.and_then(|node| in_host(view, inspections, node.id, (protocol, number))) {
            let entrance = Some(Entrance::At(address, protocol, number));
            return Ok(Self { entrance, ..Self::new(source, destination, port).by_host(view) });
        }
        let mut listeners =
            node.iter().flat_map(|node| &node.description).flat_map(|description| &description.listeners);
        if let Some(listener) = listeners.find(|listener| (listener.protocol, listener.port) == (protocol, number)) {
            return Err(Finding::warning(
                "port",
                format!("not checked: {} listens there in the host's network", listener.program),
                "",
            ));
        }
        let mut found = format!("no service or container publishes {number}/{}", protocol.as_str());
        let has_number = |party: &Party| party.published().iter().any(|published| published.published_port == number);
        if let Some(other) = Party::all(view).find(has_number) {
            found += &format!("; {} has that port for another protocol", other.name());
        }
        let is_elsewhere =
            |party: &Party| party.is_in_host() && party.serving().all(|task| task.node_id != node.map(|node| node.id));
        let elsewhere = listed(Party::all(view).filter(is_elsewhere).map(|party| party.name().to_owned()));
        let mut fix = "see `meshctl service ls`".to_owned();
        if !elsewhere.is_empty() {
            fix += &format!("; in the host's network, and only at the nodes where they run: {elsewhere}");
        }
        // A task in the host's network also listens at a floating address of its node.
        let may_listen = node.is_none() && !elsewhere.is_empty();
        Err(Finding {
            level: if may_listen { Level::Warning } else { Level::Broken },
            ..Finding::broken("port", found, fix)
        })
    }

    /// The way to a VIP or to the address of a task.
    fn to_overlay(
        view: &Tables,
        source: Option<Party>,
        address: IpAddr,
        port: Option<(Protocol, u16)>,
    ) -> Result<Self, Finding> {
        let is_joined =
            |network: &Network| source.iter().flat_map(|party| &party.networks).any(|joined| joined.id == network.id);
        let owners =
            Party::all(view).filter_map(|party| Some((view.networks().get(party.network_of(address)?)?, party)));
        let Some((network, destination)) = owners.min_by_key(|(network, _)| !is_joined(network)) else {
            return Err(vacant(view, source.as_ref(), address));
        };
        let owner = format!("{address} is {} in {}", destination.name(), network.spec.annotations.name);
        let from = source.as_ref().map_or("a client outside the swarm", Party::name);
        if !is_joined(network) {
            let fix = "unless a host outside the swarm has that address too, use the one in a network that both are in, or a published port";
            return Err(Finding::broken("network", format!("{owner}, which {from} is not in"), fix));
        }
        let steps = vec![Finding::ok("network", owner), rule(from, &destination, std::slice::from_ref(network))];
        let mut way = Self { steps, ..Self::new(source, destination, port) };
        way.enter(Some(network.id));
        Ok(way)
    }
}

/// The nodes with this name or address. A task in the host's network has the loopback address of its node.
pub(super) fn nodes_called(view: &Tables, source: Option<&Party>, to: &str) -> Vec<Arc<Node>> {
    let address = parse_address(to);
    if address.is_some_and(|address| address.is_loopback()) {
        return nodes_of(view, source.filter(|party| party.is_in_host()).into_iter().flat_map(Party::serving).take(1));
    }
    let is_called = |node: &&Arc<Node>| address.map_or_else(|| node.name() == to, |address| is_node_at(node, address));
    view.nodes().iter().filter(is_called).cloned().collect()
}

/// The party in the host's network that has a port on a node, with only its tasks there.
fn in_host(view: &Tables, inspections: &Inspections, node: NodeId, port: (Protocol, u16)) -> Option<Party> {
    let listens = |task: &Arc<Task>| {
        let mut sockets =
            inspections.get(&task.id).into_iter().flat_map(|inspection| inspection.listeners.iter().flatten());
        task.node_id == Some(node) && sockets.any(|(protocol, at)| (*protocol, at.port()) == port)
    };
    let mut party = Party::all(view).find(|party| party.is_in_host() && party.serving().any(listens))?;
    party.tasks.retain(|task| task.node_id == Some(node));
    Some(party)
}

/// What becomes of a call to an address that no task, service or node has.
fn vacant(view: &Tables, source: Option<&Party>, address: IpAddr) -> Finding {
    let own = source.iter().flat_map(|party| &party.networks).find(|network| has_address(network, address));
    if let Some(network) = own {
        let name = &network.spec.annotations.name;
        let is_of_node = view.nodes().iter().any(|node| is_node_at(node, address));
        let fix = if is_of_node {
            "that network hides a node's address: give it another subnet".to_owned()
        } else {
            wrong_addresses::vacancy_advice(name)
        };
        return Finding::broken(
            "network",
            format!("no service or task has {address}, which lies in the network {name}"),
            fix,
        );
    }
    shut_in(source, &address.to_string()).or_else(|| bans::of_destination(view, source, address)).unwrap_or_else(|| {
        let fix = "see `meshctl doctor`, `meshctl firewall ls --egress` and `meshctl flows --drops`";
        Finding::warning("network", format!("not checked: {address} is outside the swarm"), fix)
    })
}

fn is_node_at(node: &Node, address: IpAddr) -> bool {
    node.vteps.iter().chain(&node.addresses).any(|own| *own == address)
}

fn has_address(network: &Network, address: IpAddr) -> bool {
    network.subnets.iter().any(|pool| pool.subnet.contains(address))
}
