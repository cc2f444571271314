//! Allocates ingress ports, which are unique across the cluster.

use std::collections::{BTreeMap, BTreeSet};

use mesh_model::id::ServiceId;
use mesh_model::service::{Port, Protocol, PublishMode};

/// The range of dynamically published ports.
pub const DYNAMIC: std::ops::RangeInclusive<u16> = 30_000..=32_767;

/// Why ports could not be allocated.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PortError {
    /// The port is in use.
    #[error("port '{port}' is already in use by service {service} as an ingress port")]
    InUse {
        /// The port.
        port: u16,
        /// Its owner.
        service: ServiceId,
    },
    /// [`DYNAMIC`] is exhausted.
    #[error("no free port in the range {}-{} for {protocol:?}", DYNAMIC.start(), DYNAMIC.end())]
    Exhausted {
        /// The protocol.
        protocol: Protocol,
    },
}

/// Allocated ports and their owners.
#[derive(Debug, Clone)]
pub(super) struct Ports {
    given: BTreeMap<(Protocol, u16), ServiceId>,
    /// Those of the hosts' own programs, which are never chosen.
    pub(super) avoided: BTreeSet<(Protocol, u16)>,
    cursor: u16,
}

impl Ports {
    pub(super) fn new() -> Self {
        Self { given: BTreeMap::new(), avoided: BTreeSet::new(), cursor: *DYNAMIC.start() }
    }

    /// Allocates all requested ports or none. Ports that the service already has keep their numbers.
    pub(super) fn allocate(
        &mut self,
        service: ServiceId,
        wanted: &[Port],
        has: &[Port],
    ) -> Result<Vec<Port>, PortError> {
        let before = self.clone();
        self.release(service);
        let given = self.allocate_all(service, wanted, has);
        if given.is_err() {
            *self = before;
        }
        given
    }

    fn allocate_all(&mut self, service: ServiceId, wanted: &[Port], has: &[Port]) -> Result<Vec<Port>, PortError> {
        let mut ports = wanted.to_vec();
        let ingress = |port: &&mut Port| port.publish_mode == PublishMode::Ingress;
        // Explicit ports first, so that dynamic ones cannot take their numbers.
        for port in ports.iter_mut().filter(ingress).filter(|port| port.published_port != 0) {
            self.reserve(service, port.protocol, port.published_port)?;
        }
        for port in ports.iter_mut().filter(ingress).filter(|port| port.published_port == 0) {
            let kept = has.iter().find(|old| {
                old.publish_mode == PublishMode::Ingress
                    && (old.protocol, old.target_port, &old.name) == (port.protocol, port.target_port, &port.name)
                    && !self.given.contains_key(&(old.protocol, old.published_port))
            });
            port.published_port = match kept {
                Some(old) => old.published_port,
                None => self.choose(port.protocol).ok_or(PortError::Exhausted { protocol: port.protocol })?,
            };
            self.reserve(service, port.protocol, port.published_port)?;
        }
        Ok(ports)
    }

    pub(super) fn mark(&mut self, service: ServiceId, ports: &[Port]) {
        for port in ports.iter().filter(|port| port.publish_mode == PublishMode::Ingress) {
            self.given.insert((port.protocol, port.published_port), service);
        }
    }

    /// Releases all ports of a service, including those never written to the store.
    pub(super) fn release(&mut self, service: ServiceId) {
        self.given.retain(|_, owner| *owner != service);
    }

    fn reserve(&mut self, service: ServiceId, protocol: Protocol, port: u16) -> Result<(), PortError> {
        match self.given.insert((protocol, port), service) {
            // Two ports of one service may not share a number either.
            Some(other) => {
                self.given.insert((protocol, port), other);
                Err(PortError::InUse { port, service: other })
            }
            None => Ok(()),
        }
    }

    fn choose(&mut self, protocol: Protocol) -> Option<u16> {
        let free =
            |port: &u16| !self.given.contains_key(&(protocol, *port)) && !self.avoided.contains(&(protocol, *port));
        let port = (self.cursor..=*DYNAMIC.end()).chain(*DYNAMIC.start()..self.cursor).find(free)?;
        self.cursor = if port == *DYNAMIC.end() { *DYNAMIC.start() } else { port + 1 };
        Some(port)
    }
}
