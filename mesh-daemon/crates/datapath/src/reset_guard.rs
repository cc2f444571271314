//! Keeps the kernel from resetting the connections of tasks while an interface or an address is new to the daemon.
//!
//! The program `socket_lookup` steers their segments to a listening socket whose filter drops everything. Nothing here is pinned:
//! the socket ends with the daemon.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use aya::Ebpf;
use aya::maps::{HashMap, MapError, SockMap};
use aya::programs::{ProgramError, SkLookup, SocketFilter};
use mesh_common::header::proto;
use mesh_common::service::ServiceKey;
use socket2::{Domain, Socket, Type};

use super::maps::{LOST_PORTS, SINK};
use super::subnet::addr;
use super::tables::Tables;
use super::verifier::retry;

const SOCKET_LOOKUP: &str = "socket_lookup";
const SINK_FILTER: &str = "sink";

/// Not 127.0.0.1, where a listener takes precedence over a published port.
const SINK_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

/// Longer than an address counts as lost: its frontends return some passes after it.
const RETURN_TIMEOUT: Duration = Duration::from_mins(2);

/// The guard could not be set up or updated.
#[derive(Debug, thiserror::Error)]
pub enum GuardError {
    /// A program or map.
    #[error("the eBPF object has no {0}")]
    Missing(&'static str),
    /// The kernel refused a program.
    #[error("load and attach program {0}")]
    Program(&'static str, #[source] Box<ProgramError>),
    /// The kernel refused an element.
    #[error("write map {0}")]
    Map(&'static str, #[source] MapError),
    /// The sink.
    #[error("open the socket that drops segments")]
    Socket(#[source] io::Error),
    /// The target of the attachment.
    #[error("open the network namespace")]
    Namespace(#[source] io::Error),
}

/// The attached guard.
pub(super) struct ResetGuard {
    _sink: Socket,
    /// The keys of `LOST_PORTS`, and since when.
    lost: BTreeMap<ServiceKey, Instant>,
}

impl ResetGuard {
    pub(super) fn attach(ebpf: &mut Ebpf) -> Result<Self, GuardError> {
        load(ebpf)?;
        let sink = bind().map_err(GuardError::Socket)?;
        let filter: &mut SocketFilter = program(ebpf, SINK_FILTER)?;
        filter.attach(&sink).map_err(refused(SINK_FILTER))?;
        sink.listen(0).map_err(GuardError::Socket)?;
        let map = SockMap::try_from(ebpf.map_mut(SINK).ok_or(GuardError::Missing(SINK))?);
        map.and_then(|mut map| map.set(0, &sink, 0)).map_err(|error| GuardError::Map(SINK, error))?;
        let namespace = File::open("/proc/thread-self/ns/net").map_err(GuardError::Namespace)?;
        let lookup: &mut SkLookup = program(ebpf, SOCKET_LOOKUP)?;
        lookup.attach(namespace).map_err(refused(SOCKET_LOOKUP))?;
        Ok(Self { _sink: sink, lost: BTreeMap::new() })
    }

    /// Notes the frontends of lost addresses before they leave `tables`, until they are back or no longer expected.
    pub(super) fn follow(
        &mut self,
        ebpf: &mut Ebpf,
        tables: &Tables,
        lost: &BTreeSet<IpAddr>,
    ) -> Result<(), GuardError> {
        if lost.is_empty() && self.lost.is_empty() {
            return Ok(());
        }
        let failed = |error| GuardError::Map(LOST_PORTS, error);
        let mut map = HashMap::<_, ServiceKey, [u8; 2]>::try_from(
            ebpf.map_mut(LOST_PORTS).ok_or(GuardError::Missing(LOST_PORTS))?,
        )
        .map_err(failed)?;
        let lost: BTreeSet<_> = lost.iter().copied().map(addr).collect();
        let is_stale = |key: &ServiceKey, since: &mut Instant| {
            !lost.contains(&key.addr) && (tables.services.contains_key(key) || since.elapsed() > RETURN_TIMEOUT)
        };
        let stale: Vec<_> = self.lost.extract_if(.., is_stale).collect();
        stale.iter().try_for_each(|(key, _)| map.remove(key)).map_err(failed)?;
        let is_lost = |key: &ServiceKey| key.vni == 0 && key.proto == proto::TCP && lost.contains(&key.addr);
        for (key, service) in tables.services.iter().filter(|(key, _)| is_lost(key)) {
            map.insert(key, service.port_for(key.port), 0).map_err(failed)?;
            self.lost.insert(*key, Instant::now());
        }
        Ok(())
    }
}

/// Loads both programs.
///
/// # Errors
/// One is missing or refused.
pub fn load(ebpf: &mut Ebpf) -> Result<(), GuardError> {
    let filter: &mut SocketFilter = program(ebpf, SINK_FILTER)?;
    retry(|| filter.load()).map_err(refused(SINK_FILTER))?;
    let lookup: &mut SkLookup = program(ebpf, SOCKET_LOOKUP)?;
    retry(|| lookup.load()).map_err(refused(SOCKET_LOOKUP))
}

fn refused(name: &'static str) -> impl FnOnce(ProgramError) -> GuardError {
    move |error| GuardError::Program(name, Box::new(error))
}

/// One socket for both families, if the host has IPv6.
fn bind() -> io::Result<Socket> {
    let (socket, address) = match Socket::new(Domain::IPV6, Type::STREAM, None) {
        Ok(socket) => socket.set_only_v6(false).map(|()| (socket, IpAddr::from(SINK_ADDRESS.to_ipv6_mapped())))?,
        Err(_) => (Socket::new(Domain::IPV4, Type::STREAM, None)?, SINK_ADDRESS.into()),
    };
    // `lo` may be down.
    socket.set_freebind_v4(true)?;
    socket.bind(&SocketAddr::new(address, 0).into())?;
    Ok(socket)
}

fn program<'a, P>(ebpf: &'a mut Ebpf, name: &'static str) -> Result<&'a mut P, GuardError>
where
    &'a mut P: TryFrom<&'a mut aya::programs::Program>,
{
    ebpf.program_mut(name).and_then(|program| program.try_into().ok()).ok_or(GuardError::Missing(name))
}
