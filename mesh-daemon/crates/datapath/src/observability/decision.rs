//! Describes each step of a forwarding decision for `explain`.

use mesh_common::addr::Addr;
use mesh_common::endpoint::{Endpoint, EndpointKey};
use mesh_common::event::verdict;
use mesh_common::maglev;
use mesh_common::node::network_flag;
use mesh_common::route::{Prefix, scope};
use mesh_common::service::{Backend, Service, ServiceKey, Slot, service_flag};

use super::super::attach;
use super::context::{AttachedMatch, ExplainContext, ExplainLine, Ingress};
use super::dissect::{Frame, ip};
use super::event_reader::verdict_text;
use super::sandbox::TestRunResult;
use crate::desired::mac;
use crate::subnet::addr;

/// The backend that a flow's slot names.
pub(super) struct Selection {
    pub(super) service: Service,
    index: u32,
    slots: u32,
    slot: Slot,
    pub(super) backend: Backend,
}

/// Selects the packet's backend with the same hash as the programs.
pub(super) fn selection(context: &ExplainContext<'_>, key: &ServiceKey) -> Option<Selection> {
    let service = *context.tables.services.get(key)?;
    let (src, dst) = context.packet.ports.unwrap_or_default();
    let flow = maglev::Tuple {
        client: addr(context.packet.src),
        client_port: src.to_be_bytes(),
        port: dst.to_be_bytes(),
        proto: context.packet.proto,
    };
    let affinity = service.flags & service_flag::CLIENT_AFFINITY != 0;
    let run =
        if matches!(context.entry, Ingress::Node(..)) { service.cluster_slots() } else { service.ingress_slots() };
    let index = maglev::slot(if affinity { flow.client_hash() } else { flow.hash() }, run.len);
    let slot = *context.tables.slots.get(&run.at)?.get(index as usize)?;
    let backend = *context.tables.backends.get(&slot.current)?;
    Some(Selection { service, index, slots: run.len, slot, backend })
}

fn line(about: &'static str, text: impl Into<String>) -> ExplainLine {
    ExplainLine { about, text: text.into() }
}

/// Packet, service, slot, backend and path, as the maps have them.
pub(super) fn lookups(context: &ExplainContext<'_>) -> Vec<ExplainLine> {
    let mut lines = vec![line("packet", format!("{}, {}", context.packet, arrival(context)))];
    let Some(key) = frontend(context) else {
        lines.push(line("service", "none: the destination is neither a VIP nor a published port"));
        lines.extend(endpoint(context));
        lines.extend(egress(context));
        return lines;
    };
    lines.push(line("service", service(context, &key)));
    if context.entry == Ingress::Loopback && addr(context.packet.src) != key.addr {
        lines.push(line("slot", "selected after source NAT: see below"));
        return lines;
    }
    let Some(selection) = selection(context, &key) else {
        lines.push(line("backend", "none is available"));
        return lines;
    };
    let Selection { service, index, slots, slot, backend } = &selection;
    let previous = match slot.previous {
        0 => String::new(),
        number => format!(", with fallback to previous backend {number} for existing flows"),
    };
    lines.push(line("slot", format!("{index} of {slots}, by {}: backend {}{previous}", policy(service), slot.current)));
    lines.push(line(
        "backend",
        format!("task {} on {}", task(backend, context.packet.dst.is_ipv4()), node(context, backend.node)),
    ));
    lines
}

/// Describes how the slot is selected, and what may override it.
fn policy(service: &Service) -> &'static str {
    let has = |flag| service.flags & flag != 0;
    if has(service_flag::ROUND_ROBIN) {
        "flow hash, unless the ingress node selects by round robin"
    } else if has(service_flag::LEAST_CONNECTIONS) {
        "flow hash, unless the ingress node selects by least connections"
    } else if has(service_flag::ADAPTIVE) {
        "flow hash, unless that task is behind with its answers"
    } else if has(service_flag::CLIENT_AFFINITY) {
        "source address hash"
    } else {
        "flow hash"
    }
}

fn arrival(context: &ExplainContext<'_>) -> String {
    match context.entry {
        Ingress::Uplink(ifindex) => format!("received on uplink {}", (context.name_of)(ifindex)),
        Ingress::Link(ifindex) => {
            let link = context.tables.links.get(&ifindex);
            let vni = link.map_or(0, |link| link.vni);
            format!("sent by the task on {}, VNI {vni}", (context.name_of)(ifindex))
        }
        Ingress::Node(ifindex, vtep) => {
            format!("received in VXLAN from node {vtep} on uplink {}", (context.name_of)(ifindex))
        }
        Ingress::Loopback => "sent by a local process".to_owned(),
    }
}

/// The key with which the program looks the service up, if there is one.
fn frontend(context: &ExplainContext<'_>) -> Option<ServiceKey> {
    let to = addr(context.packet.dst);
    let published = |to| {
        let port = context.packet.ports.unwrap_or_default().1;
        ServiceKey::published(to, context.packet.proto, port.to_be_bytes())
    };
    let key = match context.entry {
        Ingress::Uplink(_) => published(to),
        Ingress::Loopback if to.is_loopback() => published(context.tables.config.get(&0)?.snat_addr_for(&to)),
        Ingress::Loopback => published(to),
        Ingress::Link(ifindex) => ServiceKey::vip(context.tables.links.get(&ifindex)?.vni, to),
        Ingress::Node(..) => context.forwarded_service()?.1,
    };
    context.tables.services.contains_key(&key).then_some(key)
}

fn service(context: &ExplainContext<'_>, key: &ServiceKey) -> String {
    let Some(service) = context.tables.services.get(key) else { return String::new() };
    let label = context.tables.labels.get(&u32::from(service.stats_id));
    let name = label.map_or("?", |label| label.service.as_str());
    let port = context.packet.ports.unwrap_or_default().1;
    let what = if key.proto == 0 {
        format!("VIP {} in VNI {}", context.packet.dst, key.vni)
    } else {
        format!("published port {port} at {}", context.packet.dst)
    };
    let target = match u16::from_be_bytes(service.target_port) {
        0 => String::new(),
        target => format!(", target port {target}"),
    };
    let back = if key.proto != 0 && service.flags & service_flag::DSR != 0 { ", direct server return" } else { "" };
    format!("{name}: {what}{target}{back}")
}

/// Where a packet to no service goes.
fn endpoint(context: &ExplainContext<'_>) -> Option<ExplainLine> {
    let Ingress::Link(ifindex) = context.entry else { return None };
    let vni = context.tables.links.get(&ifindex)?.vni;
    let target = context.mac_of(vni, context.packet.dst);
    let text = match context.tables.endpoints.get(&EndpointKey::new(vni, target)) {
        Some(endpoint) => format!("task {} on {}", mac::format(target), node(context, endpoint.node)),
        None => format!("none for {} in VNI {vni}: sent to the gateway {}", context.packet.dst, mac::format(target)),
    };
    Some(line("endpoint", text))
}

/// The egress route of a packet that leaves its task's network.
fn egress(context: &ExplainContext<'_>) -> Option<ExplainLine> {
    let Ingress::Link(ifindex) = context.entry else { return None };
    let tables = context.tables;
    let vni = tables.links.get(&ifindex)?.vni;
    let to = addr(context.packet.dst);
    if tables.endpoints.contains_key(&EndpointKey::new(vni, context.mac_of(vni, context.packet.dst))) {
        return None;
    }
    let is_internal = tables.networks.get(&vni).is_none_or(|network| network.flags & network_flag::INTERNAL != 0);
    let whole = Prefix::of_bits(to, Prefix::WHOLE);
    let of_network = tables.scoped_routes.keys().filter(|key| key.acl_addr.list == scope::network(vni));
    let is_own = of_network.map(|key| key.prefix()).any(|prefix| prefix.covers(&whole));
    let covering = tables.routes.iter().filter(|(prefix, _)| prefix.covers(&whole));
    let text = match covering.max_by_key(|(prefix, _)| prefix.bits).map(|(_, route)| *route) {
        _ if is_internal => "none: the network is internal".to_owned(),
        _ if tables.is_local(&to) => "local delivery".to_owned(),
        _ if is_own => "none: no task of the network has this address".to_owned(),
        Some(route) if route.ifindex != 0 && route.source.addr() != Addr::ZERO => {
            format!("via {}, source NAT to {}", (context.name_of)(route.ifindex), ip(route.source.addr()))
        }
        _ => "none: no uplink has a route and a source address of this family".to_owned(),
    };
    Some(line("way out", text))
}

fn task(backend: &Backend, v4: bool) -> String {
    let like = if v4 { Addr::v4([0; 4]) } else { Addr::ZERO };
    format!("{} ({})", ip(backend.addr_of_family(&like)), mac::format(backend.mac))
}

fn node(context: &ExplainContext<'_>, number: u32) -> String {
    if number == Endpoint::LOCAL {
        return "this node".to_owned();
    }
    match context.tables.nodes.get(&number) {
        Some(node) if node.ifindex != 0 => format!(
            "node {} via {}, next hop {}, MTU {}",
            ip(node.vtep),
            (context.name_of)(node.ifindex),
            mac::format(node.next_hop),
            node.mtu
        ),
        Some(node) => format!("node {}, next hop unresolved", ip(node.vtep)),
        None => format!("unknown node number {number}"),
    }
}

/// What a program did.
pub(super) fn program(
    context: &ExplainContext<'_>,
    program: &'static str,
    attached_match: AttachedMatch,
    ran: &TestRunResult,
) -> Vec<ExplainLine> {
    let hook = if program == attach::UNDERLAY { "XDP" } else { "TC" };
    let who = match attached_match {
        AttachedMatch::Same(id) => format!("same as the attached program (id {id})"),
        AttachedMatch::Other(id) => {
            format!("differs from the attached program (id {id}): meshd and meshctl differ in version")
        }
        AttachedMatch::None => "not attached to this interface".to_owned(),
    };
    let mut lines = vec![line("program", format!("{program} ({hook}), test run; {who}"))];
    let event = &ran.report.event;
    let refused = ran.drops.first().filter(|_| event.verdict != verdict::DROPPED);
    let reason = ran.report.reason().or(refused.map(|(reason, _)| *reason));
    let verdict = match (event.verdict, reason) {
        (verdict::DROPPED, Some(reason)) => format!("dropped, {}: {}", reason.name(), reason.describe().trim()),
        (verdict::REDIRECTED | verdict::ROUTED | verdict::TO_HOST, Some(reason)) => format!(
            "refused, {}: {} The reply is sent via {}",
            reason.name(),
            reason.describe().trim(),
            (context.name_of)(event.to)
        ),
        (verdict::REDIRECTED, None) => format!("redirected to {}", (context.name_of)(event.to)),
        (verdict::ROUTED, None) => format!("routed via {}", (context.name_of)(event.to)),
        (verdict::PASSED, _) => describe_pass(program).to_owned(),
        (other, _) => verdict_text(other).to_owned(),
    };
    lines.push(line("verdict", verdict));
    if matches!(event.verdict, verdict::REDIRECTED | verdict::ROUTED | verdict::TO_HOST) {
        lines.push(line("leaves as", describe_egress(context, ran)));
        lines.extend(cross_check(context, ran, reason.is_some()));
    }
    if !ran.counters.is_empty() {
        let counted: Vec<_> =
            ran.counters.iter().map(|(counter, count)| format!("{} {count}", counter.name())).collect();
        lines.push(line("counts", counted.join(", ")));
    }
    lines
}

fn describe_pass(program: &str) -> &'static str {
    if program == attach::UNDERLAY {
        "passed to TC, which decides after GRO"
    } else if program == attach::CONTAINER {
        "passed to program `outward`: no endpoint or flow matches"
    } else if program == attach::HOST_SNAT {
        "passed to program `host`"
    } else {
        "passed to the host stack: not mesh traffic"
    }
}

fn vxlan_port(context: &ExplainContext<'_>) -> u16 {
    context.tables.config.get(&0).map_or(0, |config| u16::from_be_bytes(config.vxlan_port))
}

fn describe_egress(context: &ExplainContext<'_>, ran: &TestRunResult) -> String {
    let frame = Frame::read(&ran.frame, vxlan_port(context));
    let to = frame.macs.map(|(_, to)| format!(", to {}", mac::format(to)));
    format!("{frame}{}", to.unwrap_or_default())
}

/// Reports a frame that went to another task than the hash selects: a tracked flow keeps its backend, or the versions
/// differ.
fn cross_check(context: &ExplainContext<'_>, ran: &TestRunResult, refused: bool) -> Option<ExplainLine> {
    let selection = selection(context, &frontend(context)?).filter(|_| !refused)?;
    let (_, to) = Frame::read(&ran.frame, vxlan_port(context)).macs?;
    if to == selection.backend.mac {
        return None;
    }
    let others = context.tables.backends.values().find(|backend| backend.mac == to);
    let v4 = context.packet.dst.is_ipv4();
    let who = others.map_or_else(|| mac::format(to), |backend| task(backend, v4));
    Some(line("differs", format!("the program selected {who}, not the current backend of the slot")))
}
