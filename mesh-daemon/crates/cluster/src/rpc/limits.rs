//! Size limits, connection limits and timeouts of the RPC layer.

use std::time::Duration;

/// Default maximum message size. A store transaction is at most 1.5 MiB.
pub const MAX_MESSAGE: usize = 4 * 1024 * 1024;
/// Maximum size of a Raft message, which carries several transactions. The sender splits larger batches.
pub const MAX_RAFT_MESSAGE: usize = 16 * 1024 * 1024;
/// Maximum message size for peers without a certificate.
pub const MAX_TRUST_MESSAGE: usize = 64 * 1024;
/// Maximum size of a call's headers.
pub(super) const MAX_HEADERS: u32 = 16 * 1024;
/// Maximum concurrent streams per connection; further calls wait in the client.
pub(super) const MAX_STREAMS: u32 = 1024;
/// The unread bytes of one stream. A connection's window is the sum for all of its streams (RFC 9113 section 5.2): otherwise a
/// task's log that a client does not read would fill it, and block the node's session.
pub(super) const STREAM_WINDOW_BYTES: u32 = 1024 * 1024;
/// Maximum concurrent streams of an unauthenticated connection.
pub(super) const MAX_UNAUTHENTICATED_STREAMS: u32 = 4;
/// The largest HTTP/2 frame. Each frame costs a system call, and the default of 16 KiB with its header also needs two TLS records.
pub(super) const MAX_FRAME_BYTES: u32 = 128 * 1024;
/// The buffer below TLS, without which rustls would read 4 KiB with each system call.
pub(super) const READ_BUFFER_BYTES: usize = 32 * 1024;

/// Maximum connections; further ones are closed. Leaves headroom above the sessions of 5,000 nodes.
pub(super) const MAX_CONNECTIONS: usize = 16 * 1024;
/// Maximum unauthenticated connections; the oldest is evicted.
pub(super) const MAX_UNAUTHENTICATED: usize = 512;
/// The same per address (IPv6: per /64), so that one host cannot take all slots.
pub(super) const MAX_UNAUTHENTICATED_PER_ADDRESS: usize = 32;

/// Timeout of the TLS handshake.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum lifetime of an unauthenticated connection.
pub(super) const UNAUTHENTICATED_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval at which an open connection is authorised again.
pub(super) const CERT_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Server-side timeout of a unary call, regardless of the client's deadline.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout of connecting, including the handshake.
pub(super) const DIAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval and timeout of HTTP/2 pings. Without them, calls on a dead connection would keep timing out after a
/// partition heals.
pub(super) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
pub(super) const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Bounds of the exponential backoff after a failed connection attempt. Calls fail immediately meanwhile.
pub(super) const MIN_DIAL_BACKOFF: Duration = Duration::from_millis(50);
pub(super) const MAX_DIAL_BACKOFF: Duration = Duration::from_secs(1);

/// Size of the connection pool; the least recently used entry is evicted.
pub(super) const MAX_PEERS: usize = 256;
