//! Packet events for trace and capture, each followed by the start of its frame. Without a consumer they cost one read
//! of [`EventConfig::mask`].

use crate::addr::Addr;

shared! {
    /// Element of `WATCH`, indexed by [`consumer`]: the events that a consumer subscribes to.
    pub struct EventConfig {
        /// Bits of [`event_mask`]; 0 while no consumer runs.
        pub mask: u32,
        /// Sampling of packets that are not dropped: one in this many is reported.
        pub sample_every: u32,
        /// Maximum number of events per CPU and [`WINDOW`].
        pub rate_limit: u32,
        /// Maximum number of bytes captured of each frame.
        pub snaplen: u32,
    }

    /// A packet event; the first bytes of the frame follow.
    pub struct Event {
        /// Nanoseconds since the system started.
        pub time: u64,
        /// Source of a rejected packet; else zero, and the frame has it.
        pub src: Addr,
        /// Destination of a rejected packet; else zero.
        pub dst: Addr,
        /// Source port of a rejected packet.
        pub src_port: [u8; 2],
        /// Destination port of a rejected packet.
        pub dst_port: [u8; 2],
        /// Protocol of a rejected packet; else 0.
        pub proto: u8,
        /// One of [`hook`].
        pub hook: u8,
        /// One of [`verdict`].
        pub verdict: u8,
        /// Zero.
        pub pad: u8,
        /// Number of the drop reason, if it was dropped or refused.
        pub reason: u32,
        /// Interface the frame came in by.
        pub ifindex: u32,
        /// Interface it goes out by, if it is redirected.
        pub to: u32,
        /// Network, as far as the program knew it; else 0.
        pub vni: u32,
        /// Length of the frame.
        pub len: u32,
        /// Number of captured bytes that follow.
        pub caplen: u32,
        /// Events that the rate limit suppressed on this CPU since the last one.
        pub suppressed: u32,
        /// Zero.
        pub pad2: [u8; 4],
    }
}

/// Jiffies of a window for [`EventConfig::rate_limit`], as a shift: one tick of the flow table.
pub const WINDOW: u32 = crate::flow::TICK_SHIFT;

/// Numbers of the elements of `WATCH`.
pub mod consumer {
    /// `meshctl datapath trace`, by `EVENTS`.
    pub const TRACE: u32 = 0;
    /// `meshctl datapath capture`, by `CAPTURED`.
    pub const CAPTURE: u32 = 1;
    /// The number of consumers.
    pub const COUNT: u32 = 2;
}

/// Bits of [`EventConfig::mask`].
pub mod event_mask {
    /// Packets that are dropped or refused.
    pub const DROPS: u32 = 1;
    /// Verdicts of all other packets.
    pub const VERDICTS: u32 = 2;
    /// Frames as received.
    pub const ARRIVALS: u32 = 4;
}

/// Values of [`Event::hook`].
pub mod hook {
    /// XDP, uplink.
    pub const UNDERLAY: u8 = 0;
    /// TC, uplink.
    pub const UNDERLAY_BULK: u8 = 1;
    /// TC, a task's link.
    pub const CONTAINER: u8 = 2;
    /// TC, a task's link, second program.
    pub const EGRESS: u8 = 3;
    /// TC, the loopback interface.
    pub const HOST_SNAT: u8 = 4;
    /// TC, the loopback interface, second program.
    pub const HOST: u8 = 5;
}

/// Values of [`Event::verdict`].
pub mod verdict {
    /// Received, not yet processed.
    pub const ARRIVED: u8 = 0;
    /// Passed on.
    pub const PASSED: u8 = 1;
    /// Out of an interface.
    pub const REDIRECTED: u8 = 2;
    /// Out of an interface, to the next hop of its destination.
    pub const ROUTED: u8 = 3;
    /// Dropped.
    pub const DROPPED: u8 = 4;
    /// Rejected with a TCP reset or an ICMP error.
    pub const REFUSED: u8 = 5;
    /// To a process of this node.
    pub const TO_HOST: u8 = 6;
}
