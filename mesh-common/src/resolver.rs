//! The address and ports of the embedded DNS server, on a task's loopback interface.

/// The address, as in Docker.
pub const ADDRESS: [u8; 4] = [127, 0, 0, 11];
/// The port that tasks query.
pub const DNS_PORT: u16 = 53;
/// The port that the server binds, which leaves port 53 to the task. It is above the ephemeral range.
pub const LISTEN_PORT: u16 = 65_053;
