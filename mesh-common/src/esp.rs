//! Encrypted networks: between nodes, the kernel carries their VXLAN inside ESP (RFC 4303).

/// Networks from this VNI on are encrypted, so every node can tell from the packet alone.
pub const FIRST_VNI: u32 = 1 << 23;

/// The `skb` mark of packets decrypted with a cluster key. A sender cannot set it.
pub const MARK: u32 = 0x6d65_7370;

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
