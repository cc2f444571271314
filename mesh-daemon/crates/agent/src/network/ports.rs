//! Allocates host-mode ports: ports of this node that forward to a single task.

use std::collections::BTreeSet;
use std::net::{IpAddr, UdpSocket};

use mesh_datapath::sockets::{self, Listening};
use mesh_model::service::{Port, Protocol};
use mesh_model::state::TaskState;
use mesh_model::task::Task;

/// Range for dynamic host ports. It overlaps neither the managers' dynamic range nor Linux's default ephemeral range.
const DYNAMIC_PORTS: std::ops::RangeInclusive<u16> = 20_000..=29_999;

/// Ports already in use.
#[derive(Default)]
pub(crate) struct UsedPorts {
    tasks: BTreeSet<(Protocol, u16)>,
    /// Ingress ports. The managers ensure that no task requests one explicitly.
    services: BTreeSet<(Protocol, u16)>,
    sockets: Vec<Listening>,
}

impl UsedPorts {
    /// Reads the ports of host processes from the kernel. Blocks.
    pub(crate) fn by_processes() -> Self {
        Self { sockets: sockets::listening(), ..Self::default() }
    }

    /// Adds the ingress ports of services.
    pub(crate) fn and_by_services(mut self, published: BTreeSet<(Protocol, u16)>) -> Self {
        self.services = published;
        self
    }

    /// Adds the host ports of other tasks. Those on a loopback address are among the sockets.
    pub(crate) fn and_by_tasks<'a>(mut self, others: impl Iterator<Item = &'a Port>) -> Self {
        self.tasks
            .extend(others.filter(|port| !port.is_on_loopback()).map(|port| (port.protocol, port.published_port)));
        self
    }

    /// The first of these ports that is in use.
    pub(crate) fn first_taken(&self, ports: &[Port]) -> Option<HostPortError> {
        ports.iter().filter(|port| port.published_port != 0).find_map(|port| {
            Some(HostPortError::Taken(port.protocol, port.published_port, self.by(port, port.published_port)?))
        })
    }

    /// The owner of a port, if it is in use.
    fn by(&self, port: &Port, number: u16) -> Option<Owner> {
        let protocol = port.protocol;
        if self.tasks.contains(&(protocol, number)) {
            return Some(Owner::Task);
        }
        let name = protocol.as_str();
        let overlaps = |socket: &&Listening| {
            socket.address.is_unspecified() || port.host_ip.is_none_or(|own| own == socket.address)
        };
        let socket = self
            .sockets
            .iter()
            .filter(overlaps)
            .find(|socket| socket.port == number && socket.table.starts_with(name))?;
        Some(Owner::Socket(socket.inode))
    }
}

/// The owner of a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Owner {
    /// Another task.
    Task,
    /// The process that holds the socket with this inode.
    Socket(u64),
}

/// Why host ports could not be allocated.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum HostPortError {
    /// The requested port is in use.
    Taken(Protocol, u16, Owner),
    /// The dynamic range is exhausted.
    NoneLeft,
    /// The node does not have the requested address.
    Foreign(IpAddr),
}

impl HostPortError {
    /// The error message. Blocks while it looks up the process that owns a socket.
    pub(crate) fn describe(&self) -> String {
        let (protocol, number, owner) = match self {
            Self::Taken(protocol, number, owner) => (protocol.as_str(), number, owner),
            Self::Foreign(address) => {
                return format!("cannot publish a port at {address}: it is not an address of this node");
            }
            Self::NoneLeft => {
                return format!("no free port in the range {}-{}", DYNAMIC_PORTS.start(), DYNAMIC_PORTS.end());
            }
        };
        let owner = match owner {
            Owner::Task => "another task".to_owned(),
            Owner::Socket(inode) => sockets::process_of(*inode).unwrap_or_else(|| "a process".to_owned()),
        };
        format!("port {number}/{protocol} of this node is in use by {owner}")
    }
}

/// The host-mode ports that a task requests. SCTP is not supported.
pub(crate) fn requested(task: &Task) -> impl Iterator<Item = &Port> {
    task.host_ports().filter(|port| port.protocol != Protocol::Sctp)
}

/// Allocates a task's host ports, choosing free ones where the number is 0.
///
/// # Errors
///
/// If a port is in use, or none is free.
pub(crate) fn allocate(task: &Task, taken: &UsedPorts) -> Result<Vec<Port>, HostPortError> {
    let mut allocated: Vec<Port> = Vec::new();
    for port in requested(task) {
        let mut port = port.clone();
        // A container that is adopted keeps running, and one that a reboot restarts may be ahead of its address.
        let is_new = task.status.state < TaskState::Running;
        if let Some(address) = port.host_ip.filter(|address| is_new && UdpSocket::bind((*address, 0)).is_err()) {
            return Err(HostPortError::Foreign(address));
        }
        if port.published_port == 0 {
            port.published_port = choose(task, &port, taken, &allocated).ok_or(HostPortError::NoneLeft)?;
        } else if let Some(owner) = taken.by(&port, port.published_port) {
            return Err(HostPortError::Taken(port.protocol, port.published_port, owner));
        }
        allocated.push(port);
    }
    Ok(allocated)
}

/// The port from before a daemon restart, or the first free one from an offset derived from the task id.
fn choose(task: &Task, port: &Port, taken: &UsedPorts, allocated: &[Port]) -> Option<u16> {
    let is_free = |number: &u16| {
        let is_given = allocated.iter().any(|other| (other.protocol, other.published_port) == (port.protocol, *number));
        let is_services = taken.services.contains(&(port.protocol, *number));
        !is_given && !is_services && taken.by(port, *number).is_none()
    };
    let same =
        |old: &&Port| (old.protocol, old.target_port, &old.name) == (port.protocol, port.target_port, &port.name);
    let before = task.status.ports.iter().filter(same).map(|old| old.published_port).find(is_free);
    let offset = u16::try_from(task.id.to_u128() % 10_000).unwrap_or(0);
    let from = DYNAMIC_PORTS.start().saturating_add(offset);
    before.or_else(|| (from..=*DYNAMIC_PORTS.end()).chain(*DYNAMIC_PORTS.start()..from).find(is_free))
}

#[cfg(test)]
mod tests {
    use super::{UsedPorts, allocate};
    use mesh_datapath::sockets::Listening;
    use mesh_model::id::TaskId;
    use mesh_model::service::{Endpoint, Port, Protocol, PublishMode};
    use mesh_model::task::{Task, TaskSpec};

    fn port(protocol: Protocol, published: u16) -> Port {
        Port {
            protocol,
            target_port: 80,
            published_port: published,
            publish_mode: PublishMode::Host,
            ..Port::default()
        }
    }

    fn task(ports: &[Port]) -> Task {
        let mut task = Task::new(TaskId::from_u128(7), None, TaskSpec::default());
        task.endpoint = Some(Endpoint { ports: ports.to_vec(), ..Endpoint::default() });
        task
    }

    fn taken(tasks: &[(Protocol, u16)], table: &'static str, socket: u16) -> UsedPorts {
        // No process has the socket of this number.
        let sockets = vec![Listening::new(table, [0; 4].into(), socket, u64::MAX)];
        UsedPorts { tasks: tasks.iter().copied().collect(), sockets, ..UsedPorts::default() }
    }

    fn numbers(task: &Task, taken: &UsedPorts) -> Vec<u16> {
        allocate(task, taken).unwrap().iter().map(|port| port.published_port).collect()
    }

    #[test]
    fn a_port_by_number_is_had_or_its_owner_is_named() {
        let wanted = task(&[port(Protocol::Tcp, 8080)]);
        assert_eq!(numbers(&wanted, &taken(&[(Protocol::Udp, 8080)], "udp6", 8080)), [8080]);
        let refused = allocate(&wanted, &taken(&[(Protocol::Tcp, 8080)], "udp", 1)).unwrap_err();
        assert_eq!(refused.describe(), "port 8080/tcp of this node is in use by another task");
        let refused = allocate(&wanted, &taken(&[], "tcp6", 8080)).unwrap_err();
        assert_eq!(refused.describe(), "port 8080/tcp of this node is in use by a process");
    }

    #[test]
    fn a_port_that_is_left_open_is_one_that_nobody_has_and_stays() {
        let mut open = task(&[port(Protocol::Tcp, 0), port(Protocol::Udp, 0)]);
        assert_eq!(numbers(&open, &taken(&[], "tcp", 1)), [20_007, 20_007]);
        let busy = taken(&[(Protocol::Tcp, 20_007)], "udp", 20_007);
        assert_eq!(numbers(&open, &busy), [20_008, 20_008]);
        open.status.ports = allocate(&open, &busy).unwrap();
        assert_eq!(numbers(&open, &taken(&[], "tcp", 1)), [20_008, 20_008]);
        let published = taken(&[], "tcp", 1).and_by_services([(Protocol::Tcp, 20_008)].into());
        assert_eq!(numbers(&open, &published), [20_007, 20_008]);
    }

    #[test]
    fn ports_of_all_nodes_are_no_concern_of_one() {
        let ingress = Port { publish_mode: PublishMode::Ingress, ..port(Protocol::Tcp, 8080) };
        assert!(numbers(&task(&[ingress]), &taken(&[(Protocol::Tcp, 8080)], "tcp", 8080)).is_empty());
    }
}
