//! Reads the host's resolv.conf(5) and follows its changes.

use std::net::{IpAddr, SocketAddr, SocketAddrV6};
use std::path::{Path, PathBuf};
use std::time::Duration;

use mesh_base::report::chain;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::ADDRESS;

/// The host's resolver configuration.
pub const RESOLV_CONF: &str = "/etc/resolv.conf";
/// A forwarded query reads the file again if the last read is older than this.
pub(super) const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// The directives of a resolv.conf, as written.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ResolvConf {
    /// Server addresses; an IPv6 address may have a zone.
    pub nameservers: Vec<String>,
    /// Search domains.
    pub search: Vec<String>,
    /// Options, including those that only some C libraries know.
    pub options: Vec<String>,
}

impl ResolvConf {
    /// Reads a file. As in the C library, an unreadable file counts as empty.
    pub async fn read(path: &Path) -> Self {
        let bytes = tokio::fs::read(path).await.unwrap_or_else(|error| {
            tracing::debug!(error = chain(&error), path = %path.display(), "dns: failed to read the resolver configuration");
            Vec::new()
        });
        Self::parse(&String::from_utf8_lossy(&bytes))
    }

    /// Skips unknown directives and surplus words. The last `search` or `domain` line wins.
    pub(super) fn parse(text: &str) -> Self {
        let mut conf = Self::default();
        for line in text.lines().filter_map(|line| line.split(['#', ';']).next()) {
            let mut words = line.split_ascii_whitespace().map(str::to_owned);
            match words.next().as_deref() {
                Some("nameserver") => conf.nameservers.extend(words.next()),
                Some("search") => conf.search = words.collect(),
                Some("domain") => conf.search = words.take(1).collect(),
                Some("options") => conf.options.extend(words),
                _ => {}
            }
        }
        conf
    }

    /// The servers, without invalid addresses and those whose zone names no interface.
    pub(super) fn servers(&self) -> Vec<SocketAddr> {
        self.nameservers.iter().filter_map(|server| socket_address(server)).collect()
    }
}

/// The servers of a file that DHCP clients and VPNs rewrite.
pub(super) struct HostServers {
    path: PathBuf,
    last: Mutex<Option<(Instant, Vec<SocketAddr>)>>,
}

impl HostServers {
    pub(super) fn new(path: PathBuf) -> Self {
        Self { path, last: Mutex::default() }
    }

    pub(super) async fn current(&self) -> Vec<SocketAddr> {
        let mut last = self.last.lock().await;
        if let Some((_, servers)) = last.as_ref().filter(|(read_at, _)| read_at.elapsed() < RELOAD_INTERVAL) {
            return servers.clone();
        }
        let servers = ResolvConf::read(&self.path).await.servers();
        if last.as_ref().is_none_or(|(_, before)| *before != servers) {
            let path = self.path.display();
            if servers.is_empty() {
                tracing::warn!(%path, "dns: no upstream server; external names need a line `nameserver ADDRESS`");
            } else {
                tracing::info!(%path, ?servers, "dns: loaded upstream servers");
            }
        }
        *last = Some((Instant::now(), servers.clone()));
        servers
    }
}

/// RFC 4007 section 11: a zone is the name or the index of an interface.
fn socket_address(server: &str) -> Option<SocketAddr> {
    let Some((address, zone)) = server.split_once('%') else {
        return Some(SocketAddr::new(server.parse::<IpAddr>().ok()?, ADDRESS.port()));
    };
    let scope = nix::net::if_::if_nametoindex(zone).ok().or_else(|| zone.parse().ok())?;
    Some(SocketAddrV6::new(address.parse().ok()?, ADDRESS.port(), 0, scope).into())
}
