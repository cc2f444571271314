//! The steps that the store alone tells: the name, the network or the published port, and the rule.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use mesh_base::access_rule::ALLOW_LABEL;
use mesh_base::finding::{Finding, Level};
use mesh_base::kinship::Kinship;
use mesh_model::https::PROXY_ID;
use mesh_model::id::NetworkId;
use mesh_model::inspection::Inspections;
use mesh_model::network::Network;
use mesh_model::service::{EndpointMode, Port, Protocol, PublishMode, STACK_LABEL};
use mesh_model::task::Task;
use mesh_store::Tables;

use super::bans;
use crate::denial::{Denial, Remedy};
use crate::listeners::Entrance;
use crate::party::Party;
use crate::service_findings::{listed, nodes_of};
use crate::wrong_addresses;

/// Why there is no destination.
pub(super) struct DeadEnd {
    pub(super) finding: Finding,
    /// Whether no service has the name, which the hosts' DNS may know.
    pub(super) is_unknown_name: bool,
}

impl From<Finding> for DeadEnd {
    fn from(finding: Finding) -> Self {
        Self { finding, is_unknown_name: false }
    }
}

pub(super) struct Way {
    /// The caller; None for a client outside the swarm.
    pub(super) source: Option<Party>,
    pub(super) destination: Party,
    /// The port in the task.
    pub(super) port: Option<(Protocol, u16)>,
    /// How the caller comes to a task; None without a port.
    pub(super) entrance: Option<Entrance>,
    pub(super) steps: Vec<Finding>,
    /// Begins each advice about the destination, if the source may mean another.
    pub(super) ambiguity: String,
}

impl Way {
    /// `inspections` are those of the [nodes that `to` names](super::address::nodes_called).
    pub(super) fn find(
        view: &Tables,
        inspections: &Inspections,
        mut source: Option<Party>,
        to: &str,
        port: Option<(Protocol, u16)>,
    ) -> Result<Self, DeadEnd> {
        if source.as_ref().is_some_and(|party| party.service.id == PROXY_ID) {
            let found =
                "not checked: the proxy reaches the tasks of sites in a network of its own, whatever their rules";
            return Err(Finding::warning("network", found, "see `meshctl site ls`").into());
        }
        let of_task = || view.tasks().iter().find(|task| task.service_id.is_some() && task.name() == to);
        let of_task = || task_address(of_task()?, source.as_ref());
        if let Some(address) = parse_address(to).or_else(of_task) {
            return Ok(Self::to_address(view, inspections, source, address, port)?);
        }
        let mut to = to.trim_end_matches('.');
        if let Some(source) = &mut source {
            let mut hosts = source.spec.container.hosts.iter();
            if let Some(line) =
                hosts.find(|line| line.split_whitespace().skip(1).any(|host| host.eq_ignore_ascii_case(to)))
            {
                let found = format!("not checked: /etc/hosts of {} has {line:?}", source.name());
                let is_host = line.starts_with("host-gateway");
                let fix = if is_host { "name the address of its node instead" } else { "name that address instead" };
                return Err(Finding::warning("dns", found, fix).into());
            }
            if source.spec.container.hostname.eq_ignore_ascii_case(to) && !source.name().eq_ignore_ascii_case(to) {
                let is_other = |party: &Party| {
                    party.name() != source.name() && source.networks.iter().any(|at| party.is_called(to, at.id))
                };
                if let Some(other) = Party::all(view).find(is_other) {
                    let found = format!(
                        "{to} is the host name of {}, so it calls itself and not {}",
                        source.name(),
                        other.name()
                    );
                    return Err(Finding::broken("dns", found, "give it another host name").into());
                }
            }
            let is_own = |network: &str| source.networks.iter().any(|joined| joined.spec.annotations.name == network);
            if let Some((name, network)) = to.rsplit_once('.').filter(|(_, network)| is_own(network)) {
                source.networks.retain(|joined| joined.spec.annotations.name == network);
                to = name;
            }
        }
        let Some((destination, rivals)) = resolve(view, source.as_ref(), to) else {
            if let Some(address) = view.nodes().by_name(to).find_map(|node| node.vteps.first().copied()) {
                let mut way = Self::to_address(view, inspections, source, address, port)?;
                let found = format!("not checked: whether the client resolves {to} to {address}");
                way.steps.insert(0, Finding::warning("dns", found, "only the hosts' DNS knows the names of nodes"));
                return Ok(way);
            }
            return Err(unresolved(view, source.as_ref(), to));
        };
        let is_hidden = |other: &Party| {
            other.name() != destination.name()
                && rivals.is_empty()
                && source.iter().any(|caller| caller.knows(other, to))
        };
        let hidden = listed(neighbours(view, source.as_ref()).filter(is_hidden).map(|party| party.name().to_owned()));
        let doubt = source.as_ref().and_then(|caller| wrong_addresses::other_stack_advice(caller, &destination, to));
        let tie = (!rivals.is_empty()).then(|| wrong_addresses::ambiguity_advice(to, &listed(rivals.iter().cloned())));
        let mut way = Self::new(source, destination, port).by_name(view, to, rivals);
        way.ambiguity = tie.or(doubt).unwrap_or_default();
        if !hidden.is_empty() {
            way.steps
                .insert(0, Finding::ok("dns", format!("{to} stands for {}, not for {hidden}", way.destination.name())));
            way.ambiguity = wrong_addresses::ambiguity_advice(to, &hidden);
        }
        Ok(way)
    }

    /// Adds what a published port asks of its client. One outside the swarm may have a known address.
    pub(super) fn for_client(mut self, view: &Tables, address: Option<IpAddr>) -> Self {
        let Some(Entrance::Published { port, .. }) = &self.entrance else { return self };
        let address = address.filter(|_| self.source.is_none());
        self.steps.extend(bans::at_port(&self.destination, port.published_port, address));
        if self.source.is_none() {
            self.steps.extend(bans::of_client(view, address));
        }
        self
    }

    pub(super) fn new(source: Option<Party>, destination: Party, port: Option<(Protocol, u16)>) -> Self {
        let mut way = Self { source, destination, port, entrance: None, steps: Vec::new(), ambiguity: String::new() };
        way.enter(None);
        way
    }

    pub(super) fn enter(&mut self, network: Option<NetworkId>) {
        self.entrance = self.port.map(|(protocol, number)| Entrance::Direct(network, protocol, number));
    }

    /// The tasks of both ends.
    pub(super) fn tasks(&self) -> impl Iterator<Item = &Arc<Task>> {
        self.destination.tasks.iter().chain(self.source.iter().flat_map(|source| &source.tasks))
    }

    /// Through a network. `rivals` get the name too.
    fn by_name(mut self, view: &Tables, to: &str, rivals: Vec<String>) -> Self {
        if self.destination.is_in_host() && self.source.is_none() {
            return self.by_host(view);
        }
        let (Some(source), destination) = (&self.source, &self.destination) else { return self.by_port(view, None) };
        let from = source.name();
        let name = destination.name();
        let network = source.shared_networks(destination).min_by_key(|network| !destination.answers_to(to, network.id));
        if let Some(network) = network {
            let both = Finding::ok("network", format!("both are in {}", network.spec.annotations.name));
            self.steps = vec![dns(from, destination, network.id, to, rivals), both];
        } else {
            let why = match [source, destination].into_iter().find(|party| party.is_in_host()) {
                Some(party) => format!("{} is in the host's network, which has no names of services", party.name()),
                None => {
                    format!("{name} is in {}, and {from} is in {}", network_names(destination), network_names(source))
                }
            };
            let found = format!("{to} does not resolve in {from}: {why}");
            let published = destination.published();
            let is_target =
                published.iter().any(|published| self.port == Some((published.protocol, published.target_port)));
            if !is_target && published.iter().any(|published| is_at(published, self.port)) {
                self.steps.push(Finding::warning("network", found, "call the published port at the address of a node"));
                return self.by_port(view, None);
            }
            let fix = match destination.networks.iter().find(|network| !network.is_host()) {
                _ if destination.is_in_host() => {
                    format!("call the address of a node on which {name} runs")
                }
                _ if source.is_in_host() => {
                    format!("publish a port of {name}, and call that at the address of a node")
                }
                Some(network) => {
                    let back = source
                        .networks
                        .first()
                        .map(|network| format!(", or {name} to {}", network.spec.annotations.name));
                    format!("add {from} to the network {}{}", network.spec.annotations.name, back.unwrap_or_default())
                }
                None => "put both into an overlay network, or use a published port".to_owned(),
            };
            self.steps.push(Finding::broken("network", found, fix));
        }
        // The rule of the network that the advice names would be the next obstacle.
        let can_join = !source.is_in_host();
        let next = network.or_else(|| destination.networks.iter().find(|network| can_join && !network.is_host()));
        let rule_in = |network| rule(from, destination, std::slice::from_ref(network));
        let mut within = next.map(rule_in);
        let open = source.shared_networks(destination).find(|network| rule_in(network).level == Level::Ok);
        if let Some((denial, open)) = within.as_mut().filter(|finding| finding.level != Level::Ok).zip(open) {
            denial.fix =
                format!("call {name}.{}, in a network that allows it; or, {}", open.spec.annotations.name, denial.fix);
        }
        let is_open = within.as_ref().is_none_or(|finding| finding.level == Level::Ok);
        self.steps.extend(within.filter(|_| network.is_some() || !is_open));
        let at_ports = rule(from, destination, &destination.networks);
        if can_join && is_open && at_ports.level == Level::Broken && !destination.published().is_empty() {
            let found = format!("at the published ports of {name}, {}", at_ports.found);
            let fix = format!("only if {from} calls a node's address: {}", at_ports.fix);
            self.steps.push(Finding::warning("rule", found, fix));
        }
        self.enter(network.map(|network| network.id));
        self
    }

    /// The way to a program in the host's network, which needs no published port.
    pub(super) fn by_host(mut self, view: &Tables) -> Self {
        let nodes = listed(nodes_of(view, self.destination.tasks.iter()).iter().map(|node| node.name().to_owned()));
        let found =
            format!("not checked: the firewall of {nodes}, where {} is in the host's network", self.destination.name());
        self.steps.extend((self.destination.running != 0).then(|| Finding::warning("network", found, "")));
        self
    }

    /// Through a published port, which is replaced by its target. The address of the node may be unknown.
    pub(super) fn by_port(mut self, view: &Tables, address: Option<IpAddr>) -> Self {
        self.entrance = None;
        let destination = &self.destination;
        let wanted = self.port.take();
        let name = destination.name();
        let published = destination.published();
        let fitting = published.iter().filter(|published| wanted.is_none() || is_at(published, wanted));
        let Some(port) = fitting.min_by_key(|published| published.is_on_loopback()) else {
            let others = listed(
                published
                    .iter()
                    .map(|published| format!("{}/{}", published.published_port, published.protocol.as_str())),
            );
            let others = if others.is_empty() { "no port".to_owned() } else { format!("only {others}") };
            let command = if destination.is_container() {
                "docker run --publish"
            } else {
                "meshctl service update --publish-add"
            };
            let fix =
                if published.is_empty() { format!("see `{command}`") } else { format!("use that, or see `{command}`") };
            self.steps.push(Finding::broken("port", format!("{name} publishes {others}"), fix));
            return self;
        };
        self.port = Some((port.protocol, port.target_port));
        self.entrance = Some(Entrance::Published {
            port: (*port).clone(),
            is_ipv6: address.is_some_and(|address| address.is_ipv6()),
        });
        let number = port.published_port;
        let place = match (port.host_ip.filter(|ip| !ip.is_unspecified()), port.publish_mode) {
            (Some(address), _) => format!(" at {address}"),
            (None, PublishMode::Host) if destination.running != 0 => {
                let has_it = |task: &&Arc<Task>| {
                    let mut ports = task.endpoint.iter().flat_map(|endpoint| &endpoint.ports).chain(&task.status.ports);
                    ports.any(|published| published.published_port == number)
                };
                let nodes = nodes_of(view, destination.tasks.iter().filter(has_it));
                let nodes = listed(nodes.iter().map(|node| node.name().to_owned()));
                format!(" of {}", if nodes.is_empty() { "no node yet" } else { &nodes })
            }
            (None, PublishMode::Host | PublishMode::Ingress) => String::new(),
        };
        let leads = format!("port {number}{place} leads to port {}", port.target_port);
        self.steps.push(if port.is_on_loopback() {
            Finding::broken("port", format!("only {leads}"), "publish it at another address")
        } else {
            Finding::ok("port", leads)
        });
        self.steps.extend(bans::of_interface(view, destination, port, address));
        // A task in the host's network is a client from outside.
        if let Some(source) = self.source.as_ref().filter(|party| !party.is_in_host()) {
            let found = format!("{} reaches no published port: all its networks are internal", source.name());
            self.steps.extend(
                source
                    .is_shut_in()
                    .then(|| Finding::broken("network", found, "call its name, in a network that both are in")),
            );
            self.steps.extend(bans::of_node(view, source, address));
            self.steps.push(rule(source.name(), destination, &destination.networks));
        }
        self
    }
}

/// What becomes of a name that no service, task or node has.
fn unresolved(view: &Tables, source: Option<&Party>, name: &str) -> DeadEnd {
    if let Some(owner) = Party::all(view).find(|party| party.has_idle_host(name)) {
        let (cause, fix) = wrong_addresses::idle_host(&owner);
        return Finding::broken("dns", format!("{name} does not resolve: {cause}"), fix).into();
    }
    let parts = name.rsplit_once('.');
    let (last, network) =
        (parts.map(|(_, last)| last), parts.and_then(|(_, last)| view.networks().by_name(last).next()));
    let is_known = |id| parts.is_some_and(|(first, _)| Party::all(view).any(|party| party.answers_to(first, id)));
    // The suffix of a network of the source is gone by now.
    if let Some((source, network)) = source.zip(last).filter(|_| network.is_some_and(|network| is_known(network.id))) {
        let found = format!("{name} resolves only in {network}, which {} is not in", source.name());
        return Finding::broken("network", found, format!("add {} to the network {network}", source.name())).into();
    }
    let fix = "see `meshctl service ls`; other names are resolved outside the swarm, which is not checked";
    let finding = Finding::broken("dns", format!("no service has the name or alias {name:?}"), fix);
    let has_own_dns = source
        .map(|party| &party.spec.container.dns)
        .is_some_and(|dns| !dns.search.is_empty() || !dns.nameservers.is_empty());
    if name.starts_with("tasks.") || network.is_some() {
        return finding.into();
    }
    if last.is_none() && !has_own_dns {
        return DeadEnd { finding, is_unknown_name: true };
    }
    let finding = Finding { level: Level::Warning, ..finding };
    // A misspelt service is no reason to open an internal network.
    let doubt = if last.is_none() { "no service has that name; only if a host outside is meant, " } else { "" };
    let shut_in = shut_in(source, name).map(|finding| Finding { fix: format!("{doubt}{}", finding.fix), ..finding });
    shut_in.map_or(DeadEnd { finding, is_unknown_name: true }, DeadEnd::from)
}

/// The end of each way to a host outside, if the source has only internal networks.
pub(super) fn shut_in(source: Option<&Party>, host: &str) -> Option<Finding> {
    let name = source.filter(|party| party.is_shut_in())?.name();
    let found = format!("{name} cannot reach {host}: all its networks are internal");
    Some(Finding::broken("network", found, format!("add {name} to a network that is not internal")))
}

/// A task's address, if possible in a network of the source.
fn task_address(task: &Task, source: Option<&Party>) -> Option<IpAddr> {
    let is_joined = |id| source.iter().flat_map(|party| &party.networks).any(|network| network.id == id);
    Some(task.networks.iter().min_by_key(|attachment| !is_joined(attachment.network_id))?.addresses.first()?.address)
}

pub(super) fn is_at(published: &Port, port: Option<(Protocol, u16)>) -> bool {
    port == Some((published.protocol, published.published_port))
}

fn network_names(party: &Party) -> String {
    let names = listed(party.networks.iter().map(|network| network.spec.annotations.name.clone()));
    if names.is_empty() { "no network".to_owned() } else { names }
}

/// The parties whose names the source can resolve.
fn neighbours(view: &Tables, source: Option<&Party>) -> impl Iterator<Item = Party> {
    Party::in_networks(view, source.map_or(&[], |source| source.networks.as_slice())).into_iter()
}

/// What the source's resolver chooses, with the others that it gives too. Else any that has the name.
fn resolve(view: &Tables, source: Option<&Party>, name: &str) -> Option<(Party, Vec<String>)> {
    let stack = source.and_then(|party| party.service.spec.annotations.labels.get(STACK_LABEL));
    let stack = stack.map(|stack| stack.to_ascii_lowercase()).unwrap_or_default();
    let name = name.to_ascii_lowercase();
    let rank = |party: &Party| {
        let (position, network) =
            source?.networks.iter().enumerate().find(|(_, network)| party.answers_to(&name, network.id))?;
        let is_service = !party.is_container() && party.is_called(&name, network.id);
        let kinship = is_service.then(|| Kinship::of(&party.name().to_ascii_lowercase(), &stack, &name));
        Some((!is_service, kinship, !is_service && party.running == 0, position))
    };
    let mut ranked = Vec::from_iter(neighbours(view, source).filter_map(|party| Some((rank(&party)?, party))));
    ranked.sort_by_key(|(rank, _)| *rank);
    let mut ranked = ranked.into_iter();
    if let Some((best, party)) = ranked.next() {
        return Some((
            party,
            ranked.filter(|(rank, _)| *rank == best).map(|(_, rival)| rival.name().to_owned()).collect(),
        ));
    }
    let is_own = |party: &Party| party.name().rsplit(':').next().is_some_and(|own| own.eq_ignore_ascii_case(&name));
    let elsewhere = Party::all(view)
        .filter(|party| is_own(party) || party.networks.iter().any(|at| party.answers_to(&name, at.id)));
    let is_foreign = |party: &Party| {
        party.service.spec.annotations.labels.get(STACK_LABEL).is_none_or(|its| !its.eq_ignore_ascii_case(&stack))
    };
    Some((
        elsewhere.min_by_key(|party| (!is_own(party), is_foreign(party), party.is_container(), party.running == 0))?,
        Vec::new(),
    ))
}

fn dns(from: &str, destination: &Party, network: NetworkId, to: &str, rivals: Vec<String>) -> Finding {
    let name = destination.name();
    let service = &destination.service;
    if !destination.answers_to(to, network) {
        let found = format!("{to} is an alias of {name} only in a network that {from} is not in");
        return Finding::broken("dns", found, format!("use {name}"));
    }
    if !rivals.is_empty() {
        let owners = listed(rivals.into_iter().chain([name.to_owned()]));
        let found = format!("{to} resolves to each of {owners}; only {name} is checked");
        return Finding::warning("dns", found, "use the full name");
    }
    let is_vip = service.spec.endpoint.mode == EndpointMode::Vip
        && !to.starts_with("tasks.")
        && destination.is_called(to, network);
    match service.endpoint.iter().flat_map(|endpoint| &endpoint.vips).find(|vip| is_vip && vip.network_id == network) {
        Some(vip) => Finding::ok("dns", format!("{to} resolves to {}", vip.address.address)),
        None if destination.running == 0 => Finding::broken("dns", format!("{to} resolves only while {name} runs"), ""),
        None if destination.is_container() => Finding::ok("dns", format!("{to} resolves to {name}")),
        None => Finding::ok("dns", format!("{to} resolves to the tasks of {name}")),
    }
}

/// The rule in one network, or with all the destination's networks that of its published ports.
pub(super) fn rule(from: &str, destination: &Party, networks: &[Arc<Network>]) -> Finding {
    let Some(denial) = Denial::of(from, destination, networks) else {
        let applies = from != destination.name() && destination.rule_in(networks).is_some();
        return Finding::ok(
            "rule",
            if applies { format!("{ALLOW_LABEL} allows {from}") } else { "no rule applies".to_owned() },
        );
    };
    let Denial { kind, owner, rule } = &denial;
    let level = if rule.is_audit { Level::Warning } else { Level::Broken };
    let found = format!("{kind} {owner} has {rule}, which does not allow {from}");
    let mut fix = denial.advice(&[from].into(), Remedy::Command);
    if *kind == "network" && networks.len() > 1 && !destination.is_container() {
        fix = format!("give {} its own label {ALLOW_LABEL}, with all its clients; or, {fix}", destination.name());
    }
    Finding { level, ..Finding::warning("rule", found, fix) }
}

pub(super) fn parse_address(to: &str) -> Option<IpAddr> {
    to.parse().ok().or(to.eq_ignore_ascii_case("localhost").then_some(Ipv4Addr::LOCALHOST.into()))
}
