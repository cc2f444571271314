//! Whether one service reaches another, step by step along the way.
//!
//! A step that cannot be checked is a warning, and never passes.
#![expect(clippy::result_large_err, reason = "a check ends with its finding, once for each question")]

mod address;
pub(super) mod bans;
#[cfg(test)]
mod tests;
mod way;

use std::collections::BTreeSet;
use std::sync::Arc;

use jiff::Timestamp;
use mesh_base::access_rule::OUTSIDE_NAME;
use mesh_base::finding::{Finding, Level};
use mesh_control::Error;
use mesh_deployment::condition::task_count;
use mesh_model::inspection::Inspections;
use mesh_model::node::{Node, NodeState};
use mesh_model::problem::Problem;
use mesh_model::service::Protocol;
use mesh_model::task::Task;
use mesh_store::Tables;

use self::address::nodes_called;
use self::way::{DeadEnd, Way};
use super::listeners::{Entrance, ports};
use super::party::Party;
use super::service_findings::{Examined, listed, nodes_of};
use super::{flow_findings, wrong_addresses};
use crate::{Evidence, HOST_FIREWALL, MAX_SECONDS, RECENT_SECONDS, Witnesses, types};

/// The source that stands for the clients of published ports.
const OUTSIDE: &str = "outside";

/// A connection that a user asks about.
pub struct Connection<'a> {
    view: &'a Tables,
    from: &'a str,
    to: &'a str,
    port: Option<(Protocol, u16)>,
    source: Option<Party>,
}

/// How far a [`Connection`] gets, by the specs alone.
pub struct Course<'a> {
    connection: Connection<'a>,
    way: Result<Way, DeadEnd>,
}

impl<'a> Connection<'a> {
    /// `to` is what the client resolves, and `port` what it connects to.
    ///
    /// # Errors
    /// The source is unknown, or the port is none.
    pub fn new(view: &'a Tables, from: &'a str, to: &'a str, port: Option<&str>) -> Result<Self, Error> {
        let port = port.map(parse_port).transpose()?;
        Ok(Self { view, from, to, port, source: source(view, from)? })
    }

    /// The nodes whose address it calls. Only they know which of their tasks listens there.
    pub fn called_nodes(&self) -> Vec<Arc<Node>> {
        nodes_called(self.view, self.source.as_ref(), self.to)
    }

    /// Follows the connection. `on_node` has the tasks of the [called nodes](Self::called_nodes).
    pub fn follow(self, on_node: &Inspections) -> Course<'a> {
        let way = Way::find(self.view, on_node, self.source.clone(), self.to, self.port);
        Course { way: way.map(|way| way.for_client(self.view, self.from.parse().ok())), connection: self }
    }
}

impl Course<'_> {
    /// The nodes that know what has become of such connections.
    pub fn witnesses(&self) -> Witnesses {
        let Connection { view, source, .. } = &self.connection;
        match &self.way {
            Ok(way) => {
                // The client of a published port comes in at any node.
                let is_direct = way.source.is_some() && !matches!(way.entrance, Some(Entrance::Published { .. }));
                Witnesses {
                    inspected: nodes_of(view, way.destination.tasks.iter()),
                    only: Some(way.destination.tasks.clone()),
                    senders: if is_direct {
                        hosts_of(view, way.tasks())
                    } else {
                        view.nodes().iter().cloned().collect()
                    },
                    seconds: Some(RECENT_SECONDS),
                }
            }
            Err(dead_end) => {
                let callers = source.iter().filter(|_| dead_end.is_unknown_name).flat_map(|source| &source.tasks);
                Witnesses { senders: hosts_of(view, callers), seconds: Some(MAX_SECONDS), ..Witnesses::default() }
            }
        }
    }

    /// The steps of the way, and the `problems` of the nodes on it.
    pub fn findings(self, evidence: &Evidence, problems: Vec<(&Node, Problem)>, now: Timestamp) -> Vec<Finding> {
        let Connection { view, to, port, source, .. } = self.connection;
        let way = match self.way {
            Ok(way) => way,
            Err(DeadEnd { finding, .. }) => {
                let level = source.and_then(|source| level_of_unknown(&evidence.flows, source.name(), to, port));
                return vec![Finding { level: level.unwrap_or(finding.level), ..finding }];
            }
        };
        let mut findings = steps(view, &way, &evidence.inspections, &evidence.flows, now);
        let nodes = nodes_of(view, way.tasks());
        let on_the_way = problems.into_iter().filter(|(troubled, _)| nodes.iter().any(|node| node.id == troubled.id));
        findings.extend(on_the_way.map(|(node, problem)| Finding {
            node: node.name().to_owned(),
            ..Finding::warning("node", problem.message, "see `meshctl doctor`")
        }));
        findings
    }
}

/// The nodes that may have counted flows of these tasks, also of those that have ended. Without a task that runs, an absent node is not missed.
fn hosts_of<'a>(view: &Tables, tasks: impl Iterator<Item = &'a Arc<Task>>) -> Vec<Arc<Node>> {
    let ids = BTreeSet::from_iter(tasks.filter_map(|task| Some((task.node_id?, task.status.state.is_terminal()))));
    let nodes = ids.into_iter().filter_map(|(id, has_ended)| Some((view.nodes().get(id)?, has_ended)));
    let nodes = nodes.filter(|(node, has_ended)| !has_ended || node.status.state == NodeState::Ready);
    let mut nodes = Vec::from_iter(nodes.map(|(node, _)| Arc::clone(node)));
    nodes.dedup_by_key(|node| node.id);
    nodes
}

/// The caller that `from` names. None stands for a client outside the swarm, and for an address of no task.
fn source(view: &Tables, from: &str) -> Result<Option<Party>, Error> {
    if let Ok(address) = from.parse() {
        return Ok(Party::all(view).find(|party| party.network_of(address).is_some()));
    }
    Party::find(view, from).map(Some).or_else(|error| {
        let names = view.services().iter().map(|service| service.spec.annotations.name.clone());
        match listed(names.filter(|name| name.ends_with(&format!("_{from}")))) {
            _ if from == OUTSIDE => Ok(None),
            names if names.is_empty() => Err(error),
            names => Err(Error::bad(format!("the source needs its full name: {names}"))),
        }
    })
}

/// What the source has lately made of a name of no service: it has failed to resolve it, or it reaches a host outside at that port.
fn level_of_unknown(flows: &types::Flows, source: &str, name: &str, port: Option<(Protocol, u16)>) -> Option<Level> {
    let has_failed = |lookup: &types::Lookup| {
        lookup.source == source && lookup.name.eq_ignore_ascii_case(name) && lookup.seconds_ago <= RECENT_SECONDS
    };
    if flows.failed_lookups.iter().any(has_failed) {
        return Some(Level::Broken);
    }
    let gets_out = |flow: &types::Flow| {
        flow.source == source
            && flow.destination == OUTSIDE_NAME
            && flow.connections != 0
            && port.is_none_or(|(_, port)| port == flow.port)
    };
    flows.flows.iter().any(gets_out).then_some(Level::Warning)
}

fn parse_port(text: &str) -> Result<(Protocol, u16), Error> {
    let (number, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let protocol =
        [Protocol::Tcp, Protocol::Udp].into_iter().find(|known| known.as_str().eq_ignore_ascii_case(protocol));
    let port = protocol.zip(number.parse().ok().filter(|number| *number != 0));
    port.ok_or_else(|| Error::bad(format!("invalid port {text:?}: expected one like 5432 or 53/udp")))
}

/// The steps of the way, and those that follow from what the nodes have told.
fn steps(view: &Tables, way: &Way, inspections: &Inspections, flows: &types::Flows, now: Timestamp) -> Vec<Finding> {
    let Party { service, tasks, .. } = &way.destination;
    let examined = Examined::new(view, service, tasks, inspections, now);
    let idle = way.source.as_ref().filter(|source| source.running == 0);
    let idle = idle.map(|source| Finding::warning("source", format!("{} does not run", source.name()), ""));
    let tunnels = (way.source.is_none() && view.nodes().len() > 1 || nodes_of(view, way.tasks()).len() > 1)
        .then(|| Finding::ok("tunnels", "no packet was sent: `meshctl doctor` probes the tunnels"));
    let in_tasks = backend(&examined, &way.destination).into_iter().chain(listener(&examined, way));
    let source = way.source.as_ref().map(Party::name);
    let mistakes = wrong_addresses::find(
        view,
        inspections,
        flows.flows.iter().filter(|flow| Some(flow.source.as_str()) == source),
        now,
    );
    let mistakes = mistakes.iter().filter(|mistake| mistake.concerns(&way.destination, way.port));
    let is_at_other_port = |flow: &&types::Flow| {
        let is_pair = Some(flow.source.as_str()) == source && flow.destination == way.destination.name();
        is_pair && flow.calls.is_empty() && way.port.is_none_or(|(_, port)| port != flow.port)
    };
    let elsewhere =
        examined.refusals(&Vec::from_iter(flows.flows.iter().filter(is_at_other_port)), flow_findings::LATELY);
    let kept_out = bans::of_tasks(view, &flows.flows).filter(|(flow, _)| {
        let is_asked =
            matches!(&way.entrance, Some(Entrance::Published { port, .. }) if port.published_port == flow.port);
        is_asked && Some(flow.source.as_str()) == source
    });
    let outdated = way.source.iter().chain([&way.destination]).filter_map(outdated);
    let with_doubt = |step: Finding| match step.level {
        Level::Broken if !step.fix.is_empty() => Finding { fix: way.ambiguity.clone() + &step.fix, ..step },
        Level::Broken | Level::Warning | Level::Ok => step,
    };
    idle.into_iter()
        .chain(outdated)
        .chain(way.steps.iter().cloned().chain(in_tasks).map(with_doubt))
        .chain(wrong_addresses::findings(mistakes))
        .chain(elsewhere)
        .chain(kept_out.map(|(_, finding)| finding))
        .chain(drops(way, flows))
        .chain(tunnels)
        .collect()
}

/// The other steps follow the oldest task that serves, which an unfinished update has left with its former networks.
fn outdated(party: &Party) -> Option<Finding> {
    let name = party.name();
    let wanted = party.service.spec.networks();
    let found = if party.serving().any(|task| task.spec.networks != party.spec.networks) {
        format!("the tasks of {name} are in different networks, and only the oldest is checked")
    } else {
        format!("{name} still runs in its former networks: its update has not taken effect")
    };
    let is_outdated = party.serving().any(|task| task.spec.networks != wanted);
    is_outdated.then(|| Finding::warning("network", found, "see `meshctl doctor`"))
}

fn backend(examined: &Examined<'_>, destination: &Party) -> Vec<Finding> {
    let name = destination.name();
    if destination.is_container() {
        return vec![match destination.running {
            0 => Finding::broken("backend", format!("{name} does not run"), "see `meshctl ps -a` on its node"),
            _ => Finding::ok("backend", "it runs"),
        }];
    }
    let status = task_count::tasks(examined.view, examined.service);
    let count = format!("{}/{} tasks run", status.running_tasks, status.desired_tasks);
    let tasks = examined.tasks().unwrap_or_else(|| match status.running_tasks {
        0 if examined.service.is_asleep() => Finding::ok("", "it is asleep, and a connection wakes it"),
        0 if examined.service.replicas() == Some(0) => {
            Finding::broken("", format!("{name} is scaled to 0"), format!("run `meshctl service scale {name}=1`"))
        }
        0 => match examined.start() {
            Some((cause, fix)) => Finding::broken("", format!("{name}: {count}; {cause}"), fix),
            None => Finding::broken("", format!("{name}: {count}"), format!("see `meshctl service ps {name}`")),
        },
        _ => Finding::ok("", count),
    });
    // `doctor` only warns of a service that is meant to have no task.
    let is_absent = status.running_tasks == 0 && !examined.service.is_asleep();
    // An update that hangs leaves the old tasks to serve, and a crash loop those of other slots.
    let is_served =
        examined.stall().as_ref() == Some(&tasks) || examined.serving().any(|task| examined.is_steady(task));
    let most = if is_served { Level::Warning } else { Level::Broken };
    let tasks = Finding { level: if is_absent { Level::Broken } else { tasks.level.min(most) }, ..tasks };
    // The tasks that run still serve.
    let others = [examined.update(), examined.images()]
        .into_iter()
        .flatten()
        .map(|finding| Finding { level: finding.level.min(Level::Warning), ..finding });
    [tasks].into_iter().chain(others).map(|finding| Finding { check: "backend".to_owned(), ..finding }).collect()
}

fn listener(examined: &Examined<'_>, way: &Way) -> Option<Finding> {
    let unlisted = examined.serving().count() - examined.inspected().count();
    let unchecked = (unlisted != 0).then(|| {
        let found = format!("not checked in {unlisted} of its tasks, whose nodes have not listed the sockets");
        Finding::warning("", found, "see `meshctl doctor`")
    });
    let finding = match (examined.inspected().next(), &way.entrance) {
        (None, _) => unchecked?,
        (Some((_, sockets)), None) if sockets.is_empty() => Finding::warning("", "it listens on no port", ""),
        (Some((_, sockets)), None) if sockets.iter().all(|(_, at)| at.ip().is_loopback()) => {
            Finding::warning("", format!("it listens only on {}", ports(sockets)), "make the program listen on 0.0.0.0")
        }
        (Some((_, sockets)), None) if sockets.iter().all(|(_, at)| at.is_ipv6() || at.ip().is_loopback()) => {
            Finding::warning(
                "",
                format!("it listens on {} only for IPv6", ports(sockets)),
                "make the program listen on 0.0.0.0",
            )
        }
        (Some((_, sockets)), None) => examined
            .backlog(None)
            .or(unchecked)
            .unwrap_or_else(|| Finding::ok("", format!("it listens on {}", ports(sockets)))),
        (Some((task, _)), Some(entrance)) => {
            examined.listener(entrance).or_else(|| examined.backlog(Some(entrance))).or(unchecked).or_else(|| {
                let (protocol, port) = examined.target(task, entrance)?;
                Some(Finding::ok("", format!("it listens on {port}/{}", protocol.as_str())))
            })?
        }
    };
    Some(Finding { check: "listener".to_owned(), ..finding })
}

fn drops(way: &Way, flows: &types::Flows) -> Vec<Finding> {
    let name = way.source.as_ref().map_or(OUTSIDE_NAME, Party::name);
    // A ban or an ACL applies before the packet has a destination.
    let is_at_port = |flow: &types::Flow| match &way.entrance {
        Some(Entrance::Published { port, .. }) => {
            (port.published_port, port.protocol.as_str()) == (flow.port, &flow.protocol)
                && (flow.destination.starts_with('(') || flow.destination == way.destination.name())
        }
        Some(Entrance::Direct(..) | Entrance::At(..)) | None => false,
    };
    let is_asked = |flow: &&types::Flow| {
        let is_port = way.port.is_none_or(|(protocol, port)| (protocol.as_str(), port) == (&flow.protocol, flow.port));
        flow.source == name && (flow.destination == way.destination.name() && is_port || is_at_port(flow))
    };
    // A task comes to a published port as a client from outside.
    let closed = flows.flows.iter().filter(|flow| is_at_port(flow)).filter_map(flow_findings::closed_port);
    let has_other_drops = |flow: &&types::Flow| flow.drops.keys().any(|reason| reason != HOST_FIREWALL);
    let dropped = flows.flows.iter().filter(is_asked).filter(has_other_drops).take(3).map(|flow| {
        let found = format!("packets to {} were dropped in the last minute: {}", flow.port_text(), flow.drops_text());
        Finding::warning(
            "flows",
            found,
            flow_findings::rate_advice(flow).unwrap_or_else(|| "see `meshctl flows --drops`".to_owned()),
        )
    });
    let silent = (!flows.silent_nodes.is_empty()).then(|| {
        let found = format!("not checked: the drops at {}", listed(flows.silent_nodes.keys().cloned()));
        Finding::warning("flows", found, "see `meshctl doctor`")
    });
    // The sockets do not tell all, as of a program that has just been restarted.
    let refused = flows.flows.iter().filter(is_asked).find(|flow| flow.refused != 0).map(|flow| {
        let found = format!("its tasks refused connections to {} in the last minute", flow.port_text());
        Finding::warning("flows", found, "see `meshctl flows --drops`")
    });
    closed.chain(dropped).chain(refused).chain(silent).collect()
}
