//! Step 1 of the slow path: classifies a packet by where it comes from. The result is a decision, or a service for `lb`.
//!
//! | Not used | Reason |
//! |---|---|
//! | resolving VIPs at `connect()` | A round trip is no faster. |
//! | joining local sockets by sockmap | Captures and counters would miss the data. |
//! | netkit in place of veth | On Linux 6.12, what XDP delivers to it is lost. |
//! | a task's veth without GRO | XDP needs it to deliver, and TC's delivery bypasses it. |
//! | nftables for masquerading | It adds a second conntrack table, and rules that other software flushes. |
//! | cgroup socket hooks for host processes | They cover only some processes, and change what those see of their connection. |
//!
//! # Traffic
//!
//! | From | To | Handling |
//! |---|---|---|
//! | task | ARP or neighbour solicitation | answered locally |
//! | task | task | redirected to its veth, or encapsulated to its node |
//! | task | VIP | balanced, on the network's own VNI |
//! | task | client of its service | reverse NAT, then to the client or the ingress node |
//! | task | outside | masqueraded, by the kernel's routes |
//! | task | its own node | masqueraded, by the device of tasks |
//! | uplink | SNAT port with a flow | reverse NAT to the task |
//! | uplink | published port | bans, ACL and the host's firewall, then balanced, on the ingress VNI |
//! | uplink | the VXLAN port, by TCP from a node | tunnel TSO: restored to VXLAN |
//! | VXLAN | a local task's MAC and address | decapsulated and delivered |
//! | VXLAN | a local task's MAC, another address | service traffic: conntrack, DNAT, delivery |
//! | VXLAN | router MAC on the ingress VNI | a reply, routed to the external client |
//! | host process | published port | source NAT if needed, then balanced |
//! | uplink | anything else, VLAN-tagged frames, outer fragments | passed unchanged |

pub(crate) mod container;
pub(crate) mod esp;
pub(crate) mod host;
pub(crate) mod neighbour;
pub(crate) mod overlay;
pub(crate) mod pmtu;
pub(crate) mod resolver;
pub(crate) mod stack;
pub(crate) mod tso;
pub(crate) mod underlay;
