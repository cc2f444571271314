//! All [`shared!`] types and limits, for abi.lock and docs/reference/maps.md. `cargo xtask gen` fails if one is missing.
//!
//! The types of [`crate::header`] are not listed: RFCs define them.

use crate::abi::Layout;
use crate::{
    access, addr, endpoint, esp, event, flow, gate, limits, node, response, route, service, sleep, stats, tso,
};

/// Every shared type.
pub const LAYOUTS: &[Layout] = &[
    addr::Addr::LAYOUT,
    addr::PackedAddr::LAYOUT,
    addr::Mac::LAYOUT,
    node::NodeConfig::LAYOUT,
    node::Node::LAYOUT,
    node::VtepKey::LAYOUT,
    node::Network::LAYOUT,
    esp::SenderKey::LAYOUT,
    route::Prefix::LAYOUT,
    route::Route::LAYOUT,
    endpoint::EndpointKey::LAYOUT,
    endpoint::Endpoint::LAYOUT,
    endpoint::NeighbourKey::LAYOUT,
    endpoint::Neighbour::LAYOUT,
    endpoint::Link::LAYOUT,
    service::ServiceKey::LAYOUT,
    service::Service::LAYOUT,
    service::TargetKey::LAYOUT,
    service::SourceKey::LAYOUT,
    service::AclKey::LAYOUT,
    service::AclAddr::LAYOUT,
    service::Slot::LAYOUT,
    service::Backend::LAYOUT,
    service::SchedulerState::LAYOUT,
    response::TaskPort::LAYOUT,
    response::Responses::LAYOUT,
    response::Waits::LAYOUT,
    response::Unanswered::LAYOUT,
    access::RuleKey::LAYOUT,
    access::PortKey::LAYOUT,
    access::PortOwner::LAYOUT,
    access::PairKey::LAYOUT,
    access::CallKey::LAYOUT,
    access::DatagramKey::LAYOUT,
    gate::VerdictKey::LAYOUT,
    gate::FirewallVerdict::LAYOUT,
    gate::Probe::LAYOUT,
    sleep::HeldPacket::LAYOUT,
    tso::Template::LAYOUT,
    tso::Context::LAYOUT,
    tso::LastTrial::LAYOUT,
    flow::Flow::LAYOUT,
    flow::FlowSet::LAYOUT,
    flow::NewFlowRate::LAYOUT,
    stats::Name::LAYOUT,
    stats::TrafficStats::LAYOUT,
    stats::StatsLabel::LAYOUT,
    event::EventConfig::LAYOUT,
    event::Event::LAYOUT,
];

/// A constant of [`limits`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limit {
    /// Name in the source.
    pub name: &'static str,
    /// Its value.
    pub value: u32,
}

macro_rules! limits {
    ($($name:ident),* $(,)?) => { &[ $( Limit { name: stringify!($name), value: limits::$name } ),* ] };
}

/// Every limit, in the order of its source.
pub const LIMITS: &[Limit] = limits![
    ENDPOINTS,
    NEIGHBOURS,
    NODES,
    NETWORKS,
    ESP_SENDERS,
    LINKS,
    LOCAL_ADDRS,
    ROUTES,
    SCOPED_ROUTES,
    GATEWAYS,
    COUNTED,
    SERVICES,
    TARGET_PORTS,
    SOURCE_PORTS,
    ACL,
    SLOTS,
    LB_STATES,
    BACKENDS,
    PORT_WORDS,
    FLOW_SETS,
    FLOW_CACHE4,
    FLOW_CACHE6,
    FLOW_ACTIONS,
    NEW_FLOWS_PER_SECOND,
    STATS,
    RULES,
    PORT_OWNERS,
    PAIRS,
    CALLS,
    DATAGRAMS,
    VERDICTS,
    RESPONSES,
    UNANSWERED,
    ECHOES,
    DIALLED,
    TSO_SENDERS,
    TSO_RECEIVERS,
    TSO_TRIALS,
    HELD_BYTES,
    HELD_PER_SECOND
];
