//! The event counters of the data path.

numbered_enum! {
    /// Index into the per-CPU array `COUNTERS`.
    pub enum Counter {
        /// Frames from an uplink that were passed unchanged to the host's stack.
        UnderlayPassed = 0,
        /// VXLAN frames whose inner frame went to a local task, by XDP.
        DecapXdp = 1,
        /// VXLAN frames whose inner frame went to a local task, by TC (after GRO).
        DecapTc = 2,
        /// Frames of a task that went to another node inside VXLAN.
        Encap = 3,
        /// Packets delivered to a local task, from other local tasks or from clients of its service.
        Local = 4,
        /// ARP requests and neighbour solicitations of a task answered from the endpoint table.
        NeighbourAnswered = 5,
        /// Packets of tasks to a VIP.
        Vip = 6,
        /// Packets of tasks whose source was translated: replies of a service, and egress.
        Reply = 7,
        /// Replies of remote backends that this ingress node forwarded to the client.
        ReplyForwarded = 8,
        /// Flows created in conntrack.
        FlowNew = 9,
        /// Flows evicted from conntrack before they were closed.
        FlowEvicted = 10,
        /// Packets of flows unknown to the current backend, redirected to the previous or the second one.
        HandedOn = 11,
        /// Packets to a service that went to a backend on another node.
        Forwarded = 12,
        /// Packets of host processes to a published port.
        FromHost = 32,
        /// Flows that were allocated a SNAT port: egress of tasks, and flows of host processes.
        Masqueraded = 33,
        /// Replies to masqueraded flows that were translated back.
        Unmasqueraded = 34,
        /// ICMP errors that were translated along with their embedded packet.
        ErrorReturned = 35,
        /// Non-first fragments from outside that were passed to the host: the first was not for a service, or has not arrived.
        PiecePassed = 36,
        /// ICMP errors suppressed by the rate limit: 1,000 "unreachable" and 1,000 "too big" per second and CPU.
        ErrorSuppressed = 37,
        /// Packets that were looked up in the flow cache and took the slow path. An active flow has one per hook every tick (UDP) or four (TCP).
        CacheMiss = 38,
        /// Packets that took the slow path and whose flow could not be cached: there was no room, or the daemon was writing the maps.
        CacheFull = 39,
        /// New flows that were balanced by hash and not recorded: a CPU records 125,000 a second at most.
        FlowUnrecorded = 40,
        /// Frames that XDP left to TC because the driver did not put their headers into the first buffer.
        NotLinear = 41,
        /// UDP and ICMP flows that found no free SNAT port, and took that of an idle flow.
        PortReclaimed = 42,
        /// Frames for another node that left as plain TCP (tunnel TSO). Those that are no probes count as tunnelled too.
        TsoSent = 43,
        /// Such frames of other nodes whose headers were restored.
        TsoReceived = 44,
        /// First packets of flows to published ports that the host's firewall has judged.
        FirewallAsked = 45,
        /// New connections that went to their second backend, because the first was behind with its answers.
        Avoided = 46,
        /// New connections of proxies to the stale address of a task, which went to another task.
        Substituted = 47,
    }
}
