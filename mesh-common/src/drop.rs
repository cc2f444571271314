//! Drop reasons. The enum, its text, its name in JSON and the page in docs/reference come from this one list.

numbered_enum! {
    /// Index into the per-CPU array `DROPS`.
    pub enum DropReason {
        /// The frame ends inside a header.
        Truncated = 0,
        /// A header contradicts itself: impossible length, version or flags.
        Malformed = 1,
        /// VXLAN of one of our networks from an address that is not a member node, or from a node without a task in that
        /// encrypted network.
        UnknownVtep = 2,
        /// VXLAN for a network that is not present on this node, or that no tunnel carries.
        UnknownVni = 3,
        /// No endpoint of the network has this link-layer address.
        UnknownEndpoint = 4,
        /// The frame came in on an interface that belongs to no task.
        UnknownLink = 5,
        /// A task sent from a link-layer address that is not its own.
        SpoofedMac = 6,
        /// A task sent from an IP address that is not its own.
        SpoofedAddress = 7,
        /// Broadcast or multicast: an overlay network carries neither.
        GroupTraffic = 8,
        /// Neither IPv4, IPv6 nor ARP.
        UnknownProtocol = 9,
        /// The target node has no usable route: its neighbour entry is not resolved yet, or the VPN to it is down.
        NoNeighbour = 10,
        /// The kernel failed to grow or shrink the frame.
        NoRoom = 11,
        /// A task sent to the overlay's VXLAN port outside its network, or a client of a published port has that port as
        /// its source. After NAT the task's datagram would look like a tunnel of the node.
        Nested = 12,
        /// The target of an ARP request or neighbour solicitation is not in the network.
        UnknownNeighbour = 13,
        /// The map that describes this node is empty: the daemon has not written it yet.
        NotConfigured = 14,
        /// The service has no available backend. The client got a reset or an ICMP unreachable.
        NoBackend = 15,
        /// Another node forwarded a packet for a service that is unknown on this node.
        UnknownService = 16,
        /// A mid-stream TCP segment without a tracked connection. The sender got a reset.
        UnknownFlow = 17,
        /// A fragment whose ports are unknown and needed to forward it.
        Fragment = 18,
        /// A reply to a client outside claims a source that is not a published port of this node.
        SpoofedReply = 19,
        /// A protocol that services do not carry: neither TCP, UDP nor an ICMP echo.
        UnsupportedTransport = 20,
        /// No uplink has a route to the destination, or the node has no source address of that family there. A new flow
        /// was rejected; a running one waits for the route.
        NoRoute = 21,
        /// The packet exceeds the tunnel MTU to the backend's node, or the MTU of a local task's link. The sender got an
        /// ICMP error with the MTU.
        TooBig = 22,
        /// The client already has two connections from this port to the same task, opened through other service
        /// addresses. After NAT the new one would repeat a 4-tuple. The client got a reset.
        PortTaken = 23,
        /// The service's rate limit for new flows on this node is exceeded. The drop is silent, so a TCP client
        /// retries.
        OverBudget = 24,
        /// The ACL of the published port denies the source address. The drop is silent.
        NotAdmitted = 25,
        /// The sender is banned from all published ports (`meshctl firewall`). The drop is silent.
        Banned = 26,
        /// A router marked the tunnel as congested, and the packet in it does not use ECN (RFC 6040 section 4.2).
        Congested = 27,
        /// A packet in the ingress network is not for a port that the addressed task's service publishes, or a task
        /// sent from a port that it no longer has.
        NotPublished = 28,
        /// The network is internal: its tasks have no egress. The packet was rejected.
        Internal = 32,
        /// No source NAT port is free for this destination address and port. The packet was rejected.
        PortsExhausted = 33,
        /// A task sent to an address of its own network that no task or service has. The packet was rejected.
        OtherNetwork = 34,
        /// VXLAN of an encrypted network, published port or pair of nodes arrived unencrypted, or would have left unencrypted because this node
        /// has no keys.
        NotEncrypted = 35,
        /// A rule of `meshctl firewall --egress` bans the destination. The packet was rejected.
        EgressBanned = 36,
        /// The TTL or hop limit ran out between a task and the outside. The sender got an ICMP error.
        TtlExceeded = 37,
        /// A segment of a task's connection arrived before the daemon had caught up with a new interface or a moved address.
        /// The drop is silent, so the peer retransmits.
        NotAttached = 38,
        /// The label `mesh.allow-from` of the destination does not name the sender. The packet was rejected.
        NotAllowed = 39,
        /// The destination has the label `mesh.allow-from`, and the sending node has no such task, or this node has not learned of
        /// it yet. The drop is silent, so a TCP client retries.
        UnknownSender = 40,
        /// The service is asleep, or is waking. The daemon sends a copy of the packet once a task runs.
        Asleep = 41,
        /// Another node sent plain TCP (tunnel TSO) of a flow that this node has forgotten. TCP repeats the data in VXLAN.
        UnknownContext = 42,
        /// The host's firewall would not let the client reach a program of the host on this published port. Whether the
        /// client gets an answer is up to the firewall.
        HostFirewall = 43,
        /// VXLAN arrived on an interface that does not lead to the node which it names as its sender.
        WrongInterface = 44,
    }
}
