//! The gate, at which the host's firewall judges the first packet of a flow to a published port. See docs/design/host-firewall.md.

use crate::addr::Addr;

shared! {
    /// Key of `VERDICTS`: a flow, or all flows of a client to one port.
    pub struct VerdictKey {
        /// The client.
        pub client: Addr,
        /// Its port, in packet order; zero for all its flows.
        pub client_port: [u8; 2],
        /// The published port, in packet order.
        pub port: [u8; 2],
        /// The protocol.
        pub proto: u16,
        /// 1 for all flows of the client, and else 0.
        pub is_client: u16,
    }

    /// Value of `VERDICTS`. It holds only for packets with its destination and interface.
    pub struct FirewallVerdict {
        /// The address that the client has called.
        pub destination: Addr,
        /// The interface by which it came.
        pub ifindex: u32,
        /// Of a flow, the [`role`]s of the probes that have passed the firewall since its last verdict. Of a client, 1 if it is admitted.
        pub passed: u32,
        /// The second since boot in which a flow was admitted, or 0; that of a client's last verdict.
        pub second: u32,
        /// How many equal verdicts in a row a client has got in that second.
        pub repeats: u32,
    }

    /// The element of `PROBE` for each CPU: the probe that is on its way through the host's stack.
    pub struct Probe {
        /// Its flow.
        pub key: VerdictKey,
        /// Its [`role`]; 0 if there is none.
        pub role: u64,
    }
}

/// What a packet is to the gate, which keeps that in its `tc_index`.
pub mod role {
    /// It has not been at the gate.
    pub const NONE: u32 = 0;
    /// The copy that the firewall judges.
    pub const PROBE: u32 = 1;
    /// A second one, for UDP.
    pub const SECOND_PROBE: u32 = 2;
    /// The packet itself, which follows its probes through the backlog queue.
    pub const WAITING: u32 = 3;
}

/// The value of `GATE` that turns the gate off. Any other is the second since boot from which it is on.
pub const OFF: u32 = 0;

/// Seconds after which a UDP flow is judged again.
pub const UDP_SECONDS: u32 = 30;

/// After so many equal verdicts in one second, a client's further flows to the port get the same without a probe.
pub const MAX_REPEATS: u32 = 64;
