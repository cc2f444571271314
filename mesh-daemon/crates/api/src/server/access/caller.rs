//! Who sends a request, and with which rights.

use std::net::SocketAddr;

use tokio::net::UnixStream;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::types::AuditCaller;

/// What the clients of a listener may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Everything; equivalent to root on the node.
    Full,
    /// Read state, without secret material.
    Read,
    /// As `Read`, and the logs of containers.
    ReadWithLogs,
}

/// The client of a connection.
#[derive(Debug)]
pub(crate) struct Caller {
    pub(super) access: Access,
    /// The listener's name in the audit log.
    pub(super) listener: &'static str,
    pub(super) identity: AuditCaller,
}

impl Caller {
    /// The process that connected to a socket. The audit log looks up its user name.
    pub(crate) fn of_socket(stream: &UnixStream, access: Access) -> Self {
        let peer = stream.peer_cred().ok();
        let (uid, pid) = (peer.map(|peer| peer.uid()), peer.and_then(|peer| peer.pid()));
        let listener = if access == Access::Full { "socket" } else { "read-only-socket" };
        Self { access, listener, identity: AuditCaller { uid, pid, ..AuditCaller::default() } }
    }

    /// A TCP client with this verified certificate (DER).
    pub(crate) fn of_certificate(certificate: &[u8], from: SocketAddr, access: Access) -> Self {
        let subject = X509Certificate::from_der(certificate).map(|(_, parsed)| parsed.subject().to_string());
        let (subject, address) = (cut(&subject.unwrap_or_default()), from.to_string());
        let listener = if access == Access::Full { "api" } else { "read-only-api" };
        Self { access, listener, identity: AuditCaller { subject, address, ..AuditCaller::default() } }
    }

    /// A manager that proxies a container request. It has checked the client's access, and its log names the client.
    pub(crate) fn manager() -> Self {
        Self { access: Access::Full, listener: "manager", identity: AuditCaller::default() }
    }
}

/// Bounds a client's text, and removes what could control the terminal of the log's reader.
pub(super) fn cut(text: &str) -> String {
    text[..text.floor_char_boundary(MAX_TEXT_BYTES)].replace(char::is_control, "?")
}

/// Longer texts are cut.
pub(super) const MAX_TEXT_BYTES: usize = 256;
