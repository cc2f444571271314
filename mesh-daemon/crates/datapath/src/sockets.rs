//! Lists the sockets of a network namespace, and opens packet sockets.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, BufRead as _, BufReader};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};

use netlink_packet_core::NLM_F_DUMP;
use netlink_packet_sock_diag::inet::nlas::Nla;
use netlink_packet_sock_diag::inet::{
    ExtensionFlags, InetRequest, InetResponse, InetResponseHeader, SocketId, StateFlags,
};
use netlink_packet_sock_diag::{AF_INET, AF_INET6, IPPROTO_TCP, SockDiagMessage};
use netlink_sys::protocols::NETLINK_SOCK_DIAG;
use socket2::{Domain, Protocol, Socket, Type};

use super::netlink_client::NetlinkClient;

/// A listening socket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listening {
    /// `tcp`, `tcp6`, `udp` or `udp6`.
    pub table: &'static str,
    /// What it is bound to.
    pub address: IpAddr,
    /// Its port.
    pub port: u16,
    /// The number by which its process's descriptor names it.
    pub inode: u64,
    /// Whether it has `IPV6_V6ONLY`. Only sock_diag(7) tells that.
    pub is_ipv6_only: bool,
    /// The connections that wait to be accepted, by sock_diag(7) too.
    pub backlog: u32,
}

impl Listening {
    /// One of which no more is known.
    #[must_use]
    pub const fn new(table: &'static str, address: IpAddr, port: u16, inode: u64) -> Self {
        Self { table, address, port, inode, is_ipv6_only: false, backlog: 0 }
    }
}

/// States of include/net/tcp_states.h: of a TCP socket that listens, and of a UDP socket without a peer.
const LISTEN: &str = "0A";
const UNCONNECTED: &str = "07";

/// All listening sockets of this thread's network namespace.
pub fn listening() -> Vec<Listening> {
    [listening_tcp(), from_proc("udp"), from_proc("udp6")].concat()
}

/// The TCP listeners. To print the end of `/proc/net/tcp` the kernel walks its hash table of connections, which all namespaces share: 5 ms
/// on an idle machine with 24 GB. That file is therefore only for a kernel without `tcp_diag`.
pub fn listening_tcp() -> Vec<Listening> {
    let of = |(table, family)| from_sock_diag(table, family).unwrap_or_else(|_| from_proc(table));
    [("tcp", AF_INET), ("tcp6", AF_INET6)].into_iter().flat_map(of).collect()
}

/// The TCP listeners of one address family.
fn from_sock_diag(table: &'static str, family: u8) -> io::Result<Vec<Listening>> {
    let listener = |InetResponse { header: InetResponseHeader { socket_id, inode, recv_queue, .. }, nlas }| Listening {
        table,
        address: socket_id.source_address.to_canonical(),
        port: socket_id.source_port,
        inode: inode.into(),
        is_ipv6_only: nlas.contains(&Nla::SkV6Only(true)),
        backlog: recv_queue,
    };
    Ok(dump(family, StateFlags::LISTEN)?.into_iter().map(listener).collect())
}

/// TCP sockets, by sock_diag(7).
pub(super) fn dump(family: u8, states: StateFlags) -> io::Result<Vec<InetResponse>> {
    let request = SockDiagMessage::InetRequest(InetRequest {
        family,
        protocol: IPPROTO_TCP,
        extensions: ExtensionFlags::INFO,
        states,
        socket_id: if family == AF_INET { SocketId::new_v4() } else { SocketId::new_v6() },
    });
    let socket = |answer| {
        let SockDiagMessage::InetResponse(response) = answer else { return None };
        Some(*response)
    };
    Ok(NetlinkClient::open(NETLINK_SOCK_DIAG)?.request(request, NLM_F_DUMP)?.into_iter().filter_map(socket).collect())
}

/// A socket for whole frames on an interface. It receives those of one type; none if that is 0.
pub(super) fn packet_socket(ifindex: u32, ether_type: [u8; 2]) -> io::Result<Socket> {
    let protocol = Protocol::from(i32::from(u16::from_ne_bytes(ether_type)));
    let socket = Socket::new(Domain::PACKET, Type::RAW, Some(protocol))?;
    super::sys::bind_to_link(socket.as_fd(), ifindex)?;
    Ok(socket)
}

/// The listeners in a table of proc_net(5). A table that cannot be read has none.
fn from_proc(table: &'static str) -> Vec<Listening> {
    let file = fs::File::open(format!("/proc/thread-self/net/{table}"));
    file.map(|file| parse(table, BufReader::new(file).lines().map_while(Result::ok))).unwrap_or_default()
}

fn parse(table: &'static str, lines: impl Iterator<Item = String>) -> Vec<Listening> {
    let is_tcp = table.starts_with("tcp");
    let row = |row: String| {
        let words: Vec<&str> = row.split_whitespace().collect();
        let (address, port) = words.get(1)?.rsplit_once(':')?;
        let (address, port) = (address_of(address)?, u16::from_str_radix(port, 16).ok()?);
        let waits = *words.get(3)? == if is_tcp { LISTEN } else { UNCONNECTED };
        waits.then_some(Listening::new(table, address, port, words.get(9)?.parse().ok()?))
    };
    // The first line says what is in which column. Listeners stand before connections, of which there may be a million.
    lines.skip(1).map(row).take_while(|socket| socket.is_some() || !is_tcp).flatten().collect()
}

/// An address as the kernel prints it: 32 bits at a time, each in the order of the machine.
fn address_of(text: &str) -> Option<IpAddr> {
    let words = text.as_bytes().chunks(8).map(|word| {
        let word = std::str::from_utf8(word).ok()?;
        Some(u32::from_str_radix(word, 16).ok()?.to_ne_bytes())
    });
    let bytes = words.collect::<Option<Vec<_>>>()?.concat();
    match <[u8; 4]>::try_from(bytes.as_slice()) {
        Ok(v4) => Some(Ipv4Addr::from(v4).into()),
        Err(_) => Some(Ipv6Addr::from(<[u8; 16]>::try_from(bytes.as_slice()).ok()?).to_canonical()),
    }
}

/// Name and number of the process that has a socket.
pub fn process_of(inode: u64) -> Option<String> {
    let process = processes().find(|process| sockets_of(process).any(|own| own == inode))?;
    let name = fs::read_to_string(process.join("comm")).ok()?;
    Some(format!("{} (process {})", name.trim(), process.file_name()?.to_string_lossy()))
}

/// The inodes of the sockets that the processes in the cgroup of this one have, or in a cgroup below.
#[must_use]
pub fn of_cgroup(pid: u32) -> Option<BTreeSet<u64>> {
    let cgroup = |process: &Path| Some(PathBuf::from(fs::read_to_string(process.join("cgroup")).ok()?.lines().next()?));
    let own = cgroup(Path::new(&format!("/proc/{pid}")))?;
    let members = processes().filter(|process| cgroup(process).is_some_and(|it| it.starts_with(&own)));
    Some(members.flat_map(|process| sockets_of(&process)).collect())
}

fn processes() -> impl Iterator<Item = PathBuf> {
    // `self` and `thread-self` are links.
    fs::read_dir("/proc").into_iter().flatten().flatten().map(|entry| entry.path()).filter(|path| !path.is_symlink())
}

fn sockets_of(process: &Path) -> impl Iterator<Item = u64> + use<> {
    fs::read_dir(process.join("fd")).into_iter().flatten().flatten().filter_map(|descriptor| {
        fs::read_link(descriptor.path()).ok()?.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
    })
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::{AF_INET, AF_INET6, Listening, from_proc, from_sock_diag, parse};

    const TCP: &str = "\
  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 0100007F:F230 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 4711 1 0000000000000000 100 0
   1: 0100007F:F231 0100007F:1F90 01 00000000:00000000 00:00000000 00000000     0        0 4712 1 0000000000000000 20 4
";
    const UDP6: &str = "\
  sl  local_address                         remote_address                        st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode ref pointer drops
  9: 00000000000000000000000000000000:FFFF 00000000000000000000000000000000:0000 07 00000000:00000000 00:00000000 00000000     0        0 4713 2 0000000000000000 0
";

    #[test]
    fn sock_diag_lists_a_listener_as_proc_does_and_none_of_its_connections() {
        for (table, family, address) in
            [("tcp", AF_INET, "127.0.0.1:0"), ("tcp6", AF_INET6, "[::1]:0"), ("tcp6", AF_INET6, "[::ffff:127.0.0.1]:0")]
        {
            let listener = TcpListener::bind(address).unwrap();
            let bound = listener.local_addr().unwrap();
            let _connection = (TcpStream::connect(bound).unwrap(), listener.accept().unwrap());
            let own = |mut all: Vec<Listening>| {
                all.retain(|socket| (socket.address, socket.port) == (bound.ip().to_canonical(), bound.port()));
                all
            };
            let found = own(from_sock_diag(table, family).unwrap());
            assert_eq!(found.len(), 1, "{address}");
            assert_eq!([Listening { is_ipv6_only: false, ..found[0].clone() }][..], own(from_proc(table)));
        }
    }

    #[test]
    fn a_listener_for_ipv6_alone_is_told_from_one_for_both_families() {
        for is_ipv6_only in [false, true] {
            let socket = socket2::Socket::new(socket2::Domain::IPV6, socket2::Type::STREAM, None).unwrap();
            socket.set_only_v6(is_ipv6_only).unwrap();
            socket.bind(&"[::]:0".parse::<std::net::SocketAddr>().unwrap().into()).unwrap();
            socket.listen(1).unwrap();
            let port = TcpListener::from(socket.try_clone().unwrap()).local_addr().unwrap().port();
            let all = from_sock_diag("tcp6", AF_INET6).unwrap();
            assert_eq!(all.iter().find(|it| it.port == port).unwrap().is_ipv6_only, is_ipv6_only);
        }
    }

    #[test]
    fn a_listening_socket_is_distinguished_from_a_connected_one() {
        for (table, text, address, port, inode) in
            [("tcp", TCP, "127.0.0.1", 62_000, 4711), ("udp6", UDP6, "::", 65_535, 4713)]
        {
            let found = parse(table, text.lines().map(str::to_owned));
            assert_eq!(found, [Listening::new(table, address.parse().unwrap(), port, inode)]);
        }
    }
}
