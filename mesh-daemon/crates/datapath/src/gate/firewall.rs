//! Finds out whether the host may have a firewall: any table of nftables or of legacy iptables. No rule is read.

use std::convert::Infallible;

use netlink_packet_core::{NLM_F_DUMP, NetlinkDeserializable, NetlinkHeader, NetlinkSerializable};
use netlink_sys::protocols::NETLINK_NETFILTER;
use nix::errno::Errno;

use crate::netlink_client::NetlinkClient;

/// `NFT_MSG_GETTABLE` of `NFNL_SUBSYS_NFTABLES`.
const GET_TABLES: u16 = 10 << 8 | 1;
/// The lists of the legacy tables, which are absent without their modules.
const LEGACY_TABLES: [&str; 2] = ["/proc/thread-self/net/ip_tables_names", "/proc/thread-self/net/ip6_tables_names"];

/// The tables of this network namespace.
pub(super) struct Tables {
    /// None if the kernel has no nftables.
    nftables: Option<NetlinkClient>,
}

impl Tables {
    pub(super) fn open() -> Self {
        Self { nftables: NetlinkClient::open(NETLINK_NETFILTER).ok() }
    }

    /// Whether there is one, or that cannot be known.
    pub(super) fn exist(&mut self) -> bool {
        let listed = self.nftables.as_mut().map_or(Ok(Vec::new()), |client| client.request(Table, NLM_F_DUMP));
        let has_nftables = match listed {
            Ok(tables) => !tables.is_empty(),
            // The kernel has failed to load the module, and would try again for each request.
            Err(error) if error.raw_os_error() == Some(Errno::EINVAL as i32) => {
                self.nftables = None;
                false
            }
            Err(_) => true,
        };
        has_nftables || LEGACY_TABLES.iter().any(|list| std::fs::read(list).is_ok_and(|names| !names.is_empty()))
    }
}

/// The request for the tables of all families, and each table in the answer.
struct Table;

impl NetlinkSerializable for Table {
    fn message_type(&self) -> u16 {
        GET_TABLES
    }

    /// A `struct nfgenmsg` of zeros.
    fn buffer_len(&self) -> usize {
        4
    }

    fn serialize(&self, buffer: &mut [u8]) {
        buffer.fill(0);
    }
}

impl NetlinkDeserializable for Table {
    type Error = Infallible;

    fn deserialize(_: &NetlinkHeader, _: &[u8]) -> Result<Self, Infallible> {
        Ok(Self)
    }
}
