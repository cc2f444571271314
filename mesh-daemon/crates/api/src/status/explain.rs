//! `/mesh/explain`: whether one service reaches another, step by step along the way. A mesh extension.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use mesh_base::access_rule::{ALLOW_LABEL, AccessRule, CONTAINER_PREFIX};
use mesh_base::finding::{Finding, Level};
use mesh_model::id::NetworkId;
use mesh_model::meta::Annotations;
use mesh_model::network::Network;
use mesh_model::service::{EndpointMode, Port, Protocol, STACK_LABEL, Service, port_label};
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_store::{Key, Tables};

use super::flows;
use super::service_findings::{Examined, inspect, listed, nodes_of, ports};
use crate::http::error::Error;
use crate::http::find_object::find;
use crate::http::query::Params;
use crate::swarm::problems;
use crate::swarm::services::task_count;
use crate::{ApiContext, types};

/// The source that stands for the clients of published ports.
const OUTSIDE: &str = "outside";

/// A service or standalone container that connects.
struct Source {
    name: String,
    networks: Vec<Arc<Network>>,
    tasks: Vec<Arc<Task>>,
}

/// `to` is what the client resolves, and `port` what it connects to.
pub(crate) async fn findings(State(api): State<Arc<ApiContext>>, params: Params) -> Result<Json<Vec<Finding>>, Error> {
    let view = api.view().await?;
    let (from, to) = (params.get("from").unwrap_or_default(), params.get("to").unwrap_or_default());
    let mut port = params.get("port").map(parse_port).transpose()?;
    let mut source = match find_source(&view, from) {
        Err(_) if from == OUTSIDE => None,
        found => Some(found?),
    };
    let is_network = |name: &str| source.iter().flat_map(|it| &it.networks).any(|it| it.spec.annotations.name == name);
    let qualified = to.rsplit_once('.').filter(|(_, network)| is_network(network));
    let to = qualified.map_or(to, |(name, _)| name);
    if let (Some(source), Some((_, network))) = (&mut source, qualified) {
        source.networks.retain(|it| it.spec.annotations.name == network);
    }
    let Some(service) = find_destination(&view, source.as_ref(), to) else {
        return Ok(Json(to_other(&view, source.as_ref(), to)));
    };
    let tasks = || view.tasks().by_key(Key::Service(service.id));
    let published = published(&service, tasks());
    let mut findings = match &source {
        Some(source) => from_task(&view, source, &service, to),
        None => vec![from_outside(&service, &published, &mut port)],
    };
    let nodes = nodes_of(&view, tasks().chain(source.iter().flat_map(|source| &source.tasks)));
    // A client from outside comes in at any node.
    let senders = if source.is_some() { nodes.clone() } else { view.nodes().iter().cloned().collect() };
    let (inspections, flows) = tokio::join!(
        inspect(&api, nodes_of(&view, tasks())),
        flows::collect(&api, senders, Some(flows::RECENT_SECONDS))
    );
    let examined = Examined { view: &view, service: &service, inspections: &inspections, now: api.node.now() };
    findings.extend(backend(&examined).into_iter().chain(listener(&examined, source.as_ref(), port)));
    let on_the_way = problems::all(&api, &view).into_iter().filter(|(node, _)| nodes.iter().any(|it| it.id == node.id));
    findings.extend(on_the_way.map(|(node, problem)| Finding {
        node: node.name().to_owned(),
        ..Finding::warning("node", problem.message, "see `meshctl doctor`")
    }));
    let name = source.as_ref().map_or("(outside)", |source| &source.name);
    // A ban or an ACL applies before the packet has a destination.
    let is_at_port = |flow: &types::Flow| {
        source.is_none()
            && published.iter().any(|it| it.published_port == flow.port && it.protocol.as_str() == flow.protocol)
    };
    let is_own = |flow: &&types::Flow| {
        flow.source == name && (flow.destination == service.spec.annotations.name || is_at_port(flow))
    };
    findings.extend(flows.flows.iter().filter(is_own).filter(|flow| !flow.drops.is_empty()).take(3).map(dropped));
    Ok(Json(findings))
}

/// The findings for a name that is no service's.
fn to_other(view: &Tables, source: Option<&Source>, to: &str) -> Vec<Finding> {
    if to.parse::<std::net::IpAddr>().is_ok() {
        let fix = "name the service, or see `meshctl datapath explain` and `meshctl flows --drops`";
        return vec![Finding::warning("dns", format!("not checked: {to} is an address"), fix)];
    }
    let container = find_source(view, to).ok().filter(|it| it.name.starts_with(CONTAINER_PREFIX));
    if source.is_none() && container.is_some() {
        return vec![Finding::warning("port", "not checked in a standalone container", "see `meshctl flows --drops`")];
    }
    let (Some(source), Some(container)) = (source, container) else {
        let fix = "see `meshctl service ls`; other names are resolved outside the swarm";
        return vec![Finding::broken("dns", format!("no service has the name or alias {to:?}"), fix)];
    };
    let Some(network) = source.networks.iter().find(|it| container.networks.contains(it)) else {
        let found = format!("{to} does not resolve in {}: they share no network", source.name);
        return vec![Finding::broken("network", found, "see `meshctl network connect`")];
    };
    let both = Finding::ok("network", format!("both are in {}", network.spec.annotations.name));
    let unchecked = Finding::warning("listener", "not checked in a standalone container", "");
    vec![both, rule(&source.name, &Annotations::named(&container.name), network), unchecked]
}

fn parse_port(text: &str) -> Result<(Protocol, u16), Error> {
    let (number, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let protocol = [Protocol::Tcp, Protocol::Udp].into_iter().find(|it| it.as_str().eq_ignore_ascii_case(protocol));
    let port = protocol.zip(number.parse().ok().filter(|number| *number != 0));
    port.ok_or_else(|| Error::bad(format!("invalid port {text:?}: expected one like 5432 or 53/udp")))
}

/// A service, one of its tasks as `web.1`, or a standalone container.
fn find_source(view: &Tables, name: &str) -> Result<Source, Error> {
    let networks = |ids: Vec<NetworkId>| ids.into_iter().filter_map(|id| view.networks().get(id).cloned()).collect();
    let bare = name.strip_prefix(CONTAINER_PREFIX).unwrap_or(name);
    let container = view.tasks().iter().find(|task| task.service_id.is_none() && task.annotations.name == bare);
    match (find::<Service>(view, name.split('.').next().unwrap_or(name)), container) {
        (Ok(service), _) => Ok(Source {
            name: service.spec.annotations.name.clone(),
            networks: networks(service.spec.networks().iter().map(|it| it.network_id).collect()),
            tasks: view.tasks().by_key(Key::Service(service.id)).cloned().collect(),
        }),
        (Err(_), Some(task)) => Ok(Source {
            name: format!("{CONTAINER_PREFIX}{bare}"),
            networks: networks(task.networks.iter().map(|it| it.network_id).collect()),
            tasks: vec![Arc::clone(task)],
        }),
        (Err(error), None) => Err(error),
    }
}

/// The networks in which a service has a name.
fn named_in(service: &Service, name: &str) -> BTreeSet<NetworkId> {
    let name = name.strip_prefix("tasks.").unwrap_or(name);
    let own = [&service.spec.annotations.name, &service.spec.task.container.hostname];
    let is_own = own.iter().any(|own| !own.is_empty() && own.eq_ignore_ascii_case(name));
    let named =
        service.spec.networks().iter().filter(|it| is_own || it.aliases.iter().any(|it| it.eq_ignore_ascii_case(name)));
    named.map(|it| it.network_id).collect()
}

/// The service that the source resolves the name to, else any that has it.
fn find_destination(view: &Tables, source: Option<&Source>, name: &str) -> Option<Arc<Service>> {
    let networks = || source.iter().flat_map(|source| &source.networks);
    let resolves = |service: &&Arc<Service>| networks().any(|network| named_in(service, name).contains(&network.id));
    let elsewhere = || view.services().iter().find(|service| !named_in(service, name).is_empty());
    let own = || view.services().by_name(name).next();
    // As the resolver does, for the source's own stack.
    let labels = source.and_then(|source| view.services().named(&source.name)).map(|it| &it.spec.annotations.labels);
    let prefix =
        labels.and_then(|labels| labels.get(STACK_LABEL)).map(|stack| format!("{stack}_").to_ascii_lowercase());
    let kinship = |service: &&Arc<Service>| {
        let own = service.spec.annotations.name.to_ascii_lowercase();
        let key = prefix.as_ref().and_then(|prefix| own.strip_prefix(prefix));
        (key.is_none(), key.is_none_or(|key| !key.eq_ignore_ascii_case(name.strip_prefix("tasks.").unwrap_or(name))))
    };
    view.services().iter().filter(resolves).min_by_key(kinship).or_else(own).or_else(elsewhere).cloned()
}

fn network_names<'a>(networks: impl Iterator<Item = &'a Arc<Network>>) -> String {
    Some(listed(networks.map(|it| it.spec.annotations.name.clone())))
        .filter(|it| !it.is_empty())
        .unwrap_or("no network".to_owned())
}

/// The steps DNS, network and rule.
fn from_task(view: &Tables, source: &Source, service: &Service, to: &str) -> Vec<Finding> {
    let (from, name) = (&source.name, &service.spec.annotations.name);
    let theirs: Vec<_> = service.spec.networks().iter().filter_map(|it| view.networks().get(it.network_id)).collect();
    let shared: Vec<_> = source.networks.iter().filter(|it| !it.is_host() && theirs.contains(it)).collect();
    let named = named_in(service, to);
    let Some(network) = shared.iter().find(|it| named.contains(&it.id)).or(shared.first()) else {
        let (own, its) = (network_names(source.networks.iter()), network_names(theirs.iter().copied()));
        let fix = match theirs.iter().find(|network| !network.is_host()) {
            Some(network) => format!("add {from} to the network {}", network.spec.annotations.name),
            None => "put both into an overlay network, or use a published port".to_owned(),
        };
        let found = format!("{to} does not resolve in {from}: {name} is in {its}, and {from} is in {own}");
        return [Finding::broken("network", found, fix)]
            .into_iter()
            .chain(rule_at_ports(from, service, &theirs))
            .collect();
    };
    let mut vips = service.endpoint.iter().flat_map(|it| &it.vips).filter(|vip| vip.network_id == network.id);
    let is_vip = service.spec.endpoint.mode == EndpointMode::Vip
        && !to.starts_with("tasks.")
        && (to == name || to != service.spec.task.container.hostname);
    let dns = match vips.next().filter(|_| is_vip) {
        _ if !named.contains(&network.id) => Finding::broken(
            "dns",
            format!("{to} is an alias of {name} only in a network that {from} is not in"),
            format!("use {name}"),
        ),
        Some(vip) => Finding::ok("dns", format!("{to} resolves to {}", vip.address.address)),
        None => Finding::ok("dns", format!("{to} resolves to the tasks of {name}")),
    };
    let stack = service.spec.annotations.labels.get(STACK_LABEL);
    let is_kin = stack.is_some_and(|stack| from.strip_prefix(stack).is_some_and(|rest| rest.starts_with('_')));
    let owners = Vec::from_iter(view.services().iter().filter(|it| named_in(it, to).contains(&network.id)));
    let dns = if owners.len() > 1 && !is_kin {
        let owners = listed(owners.iter().map(|it| it.spec.annotations.name.clone()));
        Finding::warning(
            "dns",
            format!("{to} resolves to each of {owners}; only {name} is checked"),
            "use the full name",
        )
    } else {
        dns
    };
    let both = Finding::ok("network", format!("both are in {}", network.spec.annotations.name));
    let rule = rule(from, &service.spec.annotations, network);
    let at_ports = rule_at_ports(from, service, &theirs).filter(|_| rule.level == Level::Ok);
    [dns, both, rule].into_iter().chain(at_ports).collect()
}

/// A denial at the published ports, which have the rules of all the service's networks.
fn rule_at_ports(from: &str, service: &Service, networks: &[&Arc<Network>]) -> Option<Finding> {
    let Annotations { name, labels, .. } = &service.spec.annotations;
    let rule = AccessRule::at_ports(labels, networks.iter().map(|it| &it.spec.annotations.labels))?;
    let is_denied = !(rule.is_audit || from == name || rule.allows(from) || service.spec.endpoint.ports.is_empty());
    let found = format!("the published ports of {name} have {rule}, which does not allow {from}");
    is_denied.then(|| {
        Finding::warning("rule", found, format!("to allow it there, give {name} its own {ALLOW_LABEL} with {from}"))
    })
}

fn rule(from: &str, Annotations { name, labels, .. }: &Annotations, network: &Network) -> Finding {
    let Some(rule) = AccessRule::in_network(labels, &network.spec.annotations.labels).filter(|_| from != name) else {
        return Finding::ok("rule", "no rule applies");
    };
    if rule.allows(from) {
        return Finding::ok("rule", format!("{ALLOW_LABEL} allows {from}"));
    }
    // A label of the service would also replace the rules of its other networks.
    let (kind, owner) =
        if labels.contains_key(ALLOW_LABEL) { ("service", name) } else { ("network", &network.spec.annotations.name) };
    let wider = Vec::from_iter(rule.sources.iter().map(String::as_str).chain([from])).join(",");
    let fix = format!("to allow it: `meshctl {kind} update --label-add '{ALLOW_LABEL}={wider}' {owner}`");
    let level = if rule.is_audit { Level::Warning } else { Level::Broken };
    Finding {
        level,
        ..Finding::warning("rule", format!("{kind} {owner} has {rule}, which does not allow {from}"), fix)
    }
}

/// The published ports, with the numbers that nodes have chosen.
fn published<'a>(service: &'a Service, tasks: impl Iterator<Item = &'a Arc<Task>>) -> Vec<&'a Port> {
    let running = tasks.filter(|task| task.status.state == TaskState::Running);
    let all = service.endpoint.iter().flat_map(|it| &it.ports).chain(running.flat_map(|task| &task.status.ports));
    all.filter(|port| port.published_port != 0).collect()
}

/// Replaces the published port by its target.
fn from_outside(service: &Service, published: &[&Port], port: &mut Option<(Protocol, u16)>) -> Finding {
    let (name, labels) = (&service.spec.annotations.name, &service.spec.annotations.labels);
    let all = || published.iter();
    let Some(found) = all().find(|it| port.is_none_or(|port| port == (it.protocol, it.published_port))) else {
        let others = listed(all().map(|it| format!("{}/{}", it.published_port, it.protocol.as_str())));
        let others = if others.is_empty() { "no port".to_owned() } else { format!("only {others}") };
        *port = None;
        return Finding::broken(
            "port",
            format!("{name} publishes {others}"),
            "see `meshctl service update --publish-add`",
        );
    };
    *port = Some((found.protocol, found.target_port));
    let limits = ["bind", "allow", "deny"].map(|what| port_label(found.published_port, what)).into_iter();
    let limits: String = limits.filter_map(|label| Some(format!(", with {label}={}", labels.get(&label)?))).collect();
    Finding::ok("port", format!("port {} leads to port {}{limits}", found.published_port, found.target_port))
}

fn backend(examined: &Examined<'_>) -> Vec<Finding> {
    let (name, status) = (&examined.service.spec.annotations.name, task_count::tasks(examined.view, examined.service));
    let count = format!("{}/{} tasks run", status.running_tasks, status.desired_tasks);
    let tasks = examined.tasks().unwrap_or_else(|| match status.running_tasks {
        0 if examined.service.is_asleep() => Finding::ok("", "it is asleep, and a connection wakes it"),
        0 => Finding::broken("", format!("{name}: {count}"), format!("see `meshctl service ps {name}`")),
        _ => Finding::ok("", count),
    });
    // The tasks that run still serve.
    let others =
        [examined.update(), examined.images()].into_iter().flatten().map(|it| Finding { level: Level::Warning, ..it });
    [tasks].into_iter().chain(others).map(|finding| Finding { check: "backend".to_owned(), ..finding }).collect()
}

fn listener(examined: &Examined<'_>, source: Option<&Source>, port: Option<(Protocol, u16)>) -> Option<Finding> {
    let finding = match (examined.inspected().next(), port) {
        (None, _) if task_count::tasks(examined.view, examined.service).running_tasks == 0 => return None,
        (None, _) => {
            Finding::warning("", "not checked: no node has listed the sockets of its task", "see `meshctl doctor`")
        }
        (Some((_, sockets)), None) if sockets.is_empty() => Finding::warning("", "it listens on no port", ""),
        (Some((_, sockets)), None) => Finding::ok("", format!("it listens on {}", ports(sockets))),
        (Some(_), Some((protocol, port))) => examined
            .listener(protocol, port)
            .or_else(|| {
                let shared = named_in(examined.service, &examined.service.spec.annotations.name);
                examined.other_address(source?.networks.iter().find(|it| shared.contains(&it.id))?.id, protocol, port)
            })
            .unwrap_or_else(|| Finding::ok("", format!("it listens on {port}/{}", protocol.as_str()))),
    };
    Some(Finding { check: "listener".to_owned(), ..finding })
}

fn dropped(flow: &types::Flow) -> Finding {
    let found = format!("packets to {} were dropped in the last minute: {}", flow.port_text(), flow.drops_text());
    Finding::warning("flows", found, "see `meshctl flows --drops`")
}
