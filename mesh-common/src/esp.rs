//! Encrypted networks: between nodes, the kernel carries their VXLAN inside ESP (RFC 4303).

use crate::addr::Addr;

shared! {
    /// Key of `ESP_SENDERS`: a node that may send into an encrypted network, or send ESP in UDP to a port.
    pub struct SenderKey {
        /// Its VTEP address.
        pub addr: Addr,
        /// The network; 0 with a port.
        pub vni: u32,
        /// The UDP port, in packet order; 0 with a network.
        pub port: [u8; 2],
        /// Zero.
        pub pad: [u8; 2],
    }
}

impl SenderKey {
    /// A sender of frames of an encrypted network.
    #[inline(always)]
    pub const fn of_network(addr: Addr, vni: u32) -> Self {
        Self { addr, vni, port: [0; 2], pad: [0; 2] }
    }

    /// A sender of ESP in UDP.
    #[inline(always)]
    pub const fn of_port(addr: Addr, port: [u8; 2]) -> Self {
        Self { addr, vni: 0, port, pad: [0; 2] }
    }
}

/// Networks from this VNI on are encrypted, so every node can tell from the packet alone.
pub const FIRST_VNI: u32 = 1 << 23;

/// The `skb` mark of decrypted packets. A sender cannot set it.
pub const MARK: u32 = 0x6d65_7370;

/// What ESP in UDP adds to a packet (RFC 3948 section 2.1).
pub const UDP_LEN: u32 = 8;

/// The VNI under which the ingress network carries the traffic of encrypted services.
#[inline(always)]
pub const fn encrypted_ingress(ingress_vni: u32) -> u32 {
    ingress_vni | FIRST_VNI
}

/// Is the network of this VNI encrypted?
#[inline(always)]
pub const fn is_encrypted(vni: u32) -> bool {
    vni >= FIRST_VNI
}

/// The largest IP packet that fits into ESP in tunnel mode, where packets of `mtu` bytes fit.
#[inline(always)]
pub const fn max_inner_len(mtu: u32, v4: bool) -> u32 {
    let outer = if v4 { 20 } else { 40 };
    // RFC 4303 section 2: SPI and sequence number; RFC 4106 sections 3 and 6: IV and ICV. What is between them is
    // padded to four bytes, including the pad length and next header.
    (mtu.saturating_sub(outer + 8 + 8 + 16) & !3).saturating_sub(2)
}
