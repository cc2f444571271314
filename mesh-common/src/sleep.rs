//! Packets to a sleeping service, which the daemon keeps until it has a task.

shared! {
    /// The start of an element of the ring buffer `HELD`. Room for [`MAX_FRAME`] bytes follows.
    pub struct HeldPacket {
        /// The identity of the service.
        pub identity: u64,
        /// The interface that it came in by.
        pub ifindex: u32,
        /// A hash of the client's address and both ports.
        pub flow: u32,
        /// The length of the frame; 0 if it is too long to keep.
        pub len: u16,
        /// Where its transport header begins.
        pub payload_at: u16,
        /// The length from there on, without padding.
        pub payload_len: u16,
        /// The protocol.
        pub proto: u8,
        /// Zero.
        pub pad: u8,
    }
}

/// The longest frame that is kept.
pub const MAX_FRAME: usize = 1514;
/// Marks a frame that the daemon sends on `lo`, to be received again by the interface whose index is its priority.
pub const REPLAY_MARK: u32 = 0x6d65_736a;
