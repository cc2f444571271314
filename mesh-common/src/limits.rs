//! Capacities of a node, and what happens at each limit. Most maps start smaller, and grow up to these.

/// Endpoints of all nodes in this node's networks, one per network and task. Above it the daemon refuses the desired state and names
/// the limit.
pub const ENDPOINTS: u32 = 131_072;
/// ARP and neighbour discovery entries: one per endpoint and address family, and gateways.
pub const NEIGHBOURS: u32 = 2 * ENDPOINTS;
/// Member nodes, this one included. Node numbers are below it.
pub const NODES: u32 = 16_384;
/// Networks present on this node.
pub const NETWORKS: u32 = 16_384;
/// Pairs of an encrypted network and a node with a task in it, and three more entries for each node. Never reached.
pub const ESP_SENDERS: u32 = ENDPOINTS + 3 * NODES;
/// Interfaces of local tasks.
pub const LINKS: u32 = 8_192;
/// Local addresses on all interfaces. Further ones are treated as remote.
pub const LOCAL_ADDRS: u32 = 1_024;
/// Host routes. Above it the daemon omits those with the longest prefixes, and reports that.
pub const ROUTES: u32 = 2 * NEIGHBOURS;
/// Overlay subnets, and the host's routes by an interface or from an address. Above it the daemon omits routes likewise.
pub const SCOPED_ROUTES: u32 = ROUTES;
/// Gateways of the host's routes. Routes by further ones lead nowhere, which the daemon reports.
pub const GATEWAYS: u32 = 8_192;
/// Counters, and drop reasons, with spare elements for later ones.
pub const COUNTED: u32 = 64;
/// VIPs, and published ports times the addresses they are published on.
pub const SERVICES: u32 = 131_072;
/// Former target ports during updates: one per port, and one per port and link of an outdated local task. Further tasks get the new target.
pub const TARGET_PORTS: u32 = 65_536;
/// Published UDP ports times the links of their local tasks. Datagrams from further ports leave from an egress port.
pub const SOURCE_PORTS: u32 = 65_536;
/// Prefixes of all ACLs. Above it the desired state is refused.
pub const ACL: u32 = 65_536;
/// Slots of all Maglev tables together, 8 bytes each.
pub const SLOTS: u32 = 4_194_304;
/// Scheduler states: one per slot range of the minimum length.
pub const LB_STATES: u32 = SLOTS / crate::service::MIN_SLOT_RANGE;
/// Backends of all services.
pub const BACKENDS: u32 = 131_072;
/// Words of the bitmap of published and SNAT ports.
pub const PORT_WORDS: u32 = 1_024;
/// Conntrack sets of [`crate::flow::WAYS`] flows, at least: a large host has more. A full set overflows into a sibling or evicts a flow (`FlowEvicted`).
pub const FLOW_SETS: u32 = 32_768;
/// Entries of the IPv4 flow cache, 32 bytes each; a small host has fewer. At the limit further flows take the slow path (`CacheFull`).
pub const FLOW_CACHE4: u32 = 262_144;
/// The same for IPv6, 56 bytes each.
pub const FLOW_CACHE6: u32 = 131_072;
/// Distinct actions of cached flows, 64 bytes each: about one per service, local task, and pair of communicating tasks. Also `CacheFull`.
pub const FLOW_ACTIONS: u32 = 65_536;
/// New flows per second and CPU whose backend the ingress node records. Further ones are balanced by hash (`FlowUnrecorded`).
pub const NEW_FLOWS_PER_SECOND: u32 = 125_000;

/// Services and local tasks with their own statistics, 40 bytes each per CPU. Further ones share element 0.
pub const STATS: u32 = 16_384;
/// Pairs of a rule and a source that it allows. Further sources are denied, which the daemon reports.
pub const RULES: u32 = 262_144;
/// Published ports of the swarm. Never reached.
pub const PORT_OWNERS: u32 = 131_072;
/// Counts by source, destination, port and outcome, 8 bytes each per CPU. Further ones share one element.
pub const PAIRS: u32 = 8_192;
/// Addresses and ports that tasks call within two seconds. `doctor` does not learn of further ones.
pub const CALLS: u32 = 2_048;
/// UDP and ICMP flows between tasks. The least recently used one is evicted, and a rule may then deny its replies.
pub const DATAGRAMS: u32 = 32_768;
/// Verdicts of the host's firewall, on flows and on clients; a small host has fewer. The least recently used one is evicted, and its flow is judged again.
pub const VERDICTS: u32 = 16_384;
/// Ports of tasks whose answers a node follows; a small host has fewer. The least recently used one is evicted, and is then not avoided.
pub const RESPONSES: u32 = 16_384;
/// Connections that wait for their first byte. Two may want one element, and the answer on the earlier one is then not seen.
pub const UNANSWERED: u32 = 8_192;
/// Nodes whose tunnel probes have come back within a second. An evicted echo counts as a lost one.
pub const ECHOES: u32 = 8_192;
/// Links of tasks that were dialled at their own address. The task of an evicted one does not wait for proxies when it stops.
pub const DIALLED: u32 = 8_192;
/// Flows that this node sends by tunnel TSO. A flow whose element is in use stays in VXLAN.
pub const TSO_SENDERS: u32 = 512;
/// The same for the flows that it receives.
pub const TSO_RECEIVERS: u32 = 2_048;
/// Nodes with which plain frames have been tried. An evicted one gets another probe early.
pub const TSO_TRIALS: u32 = 1_024;
/// Size of the ring buffer of packets to sleeping services. Clients repeat those that find it full.
pub const HELD_BYTES: u32 = 262_144;
/// Packets per second and sleeping service that the daemon gets. Clients repeat further ones.
pub const HELD_PER_SECOND: u32 = 64;

const _: () = assert!(crate::counter::Counter::COUNT <= COUNTED && crate::drop::DropReason::COUNT <= COUNTED);
