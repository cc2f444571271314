//! Netlink change notifications, which save dumps while nothing changes.

use std::io;
use std::os::fd::AsFd as _;

use netlink_sys::protocols::NETLINK_ROUTE;
use netlink_sys::{Socket, SocketAddr};
use nix::libc;
use tokio::io::Interest;

use crate::sys;

/// Maximum number of notifications per read; the rest wait for the next.
const MAX_BURST: usize = 4096;
/// Room for the notification of a neighbour, which takes about 100 bytes, and for the header of a link's.
const MESSAGE_LEN: usize = 512;
const ADDRESSES: [u32; 2] = [libc::RTNLGRP_IPV4_IFADDR, libc::RTNLGRP_IPV6_IFADDR];
const ROUTES: [u32; 5] = [
    libc::RTNLGRP_IPV4_ROUTE,
    libc::RTNLGRP_IPV6_ROUTE,
    libc::RTNLGRP_IPV4_RULE,
    libc::RTNLGRP_IPV6_RULE,
    libc::RTNLGRP_NEXTHOP,
];

/// A subscription (rtnetlink(7)).
pub struct Changes(Socket);

impl Changes {
    /// To addresses.
    ///
    /// # Errors
    /// No netlink.
    pub fn of_addresses() -> io::Result<Self> {
        Self::of(&ADDRESSES)
    }

    /// To links, qdiscs, addresses, routes, rules and next hops.
    pub(super) fn of_host() -> io::Result<Self> {
        Self::of(&[&ADDRESSES[..], &ROUTES, &[libc::RTNLGRP_LINK, libc::RTNLGRP_TC]].concat())
    }

    /// To the same without links and qdiscs, which change with each task.
    pub(super) fn of_routes() -> io::Result<Self> {
        Self::of(&[&ADDRESSES[..], &ROUTES].concat())
    }

    pub(super) fn of_links() -> io::Result<Self> {
        Self::of(&[libc::RTNLGRP_LINK])
    }

    pub(super) fn of_neighbours() -> io::Result<Self> {
        Self::of(&[libc::RTNLGRP_NEIGH])
    }

    fn of(groups: &[u32]) -> io::Result<Self> {
        let mut socket = Socket::new(NETLINK_ROUTE)?;
        socket.bind(&SocketAddr::new(0, groups.iter().map(|group| 1 << (group - 1)).sum()))?;
        Ok(Self(socket))
    }

    /// Whether a notification arrived or was lost since the last call.
    pub fn take(&self) -> bool {
        let is_one = |_: &usize| {
            let read = self.0.recv(&mut &mut [0_u8; 16][..], libc::MSG_DONTWAIT);
            !read.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
        };
        (0..MAX_BURST).take_while(is_one).count() > 0
    }

    /// Reads notifications until one is wanted. Fails if some were lost.
    pub(super) async fn until(&self, mut is_wanted: impl FnMut(&[u8]) -> bool) -> io::Result<()> {
        let socket = sys::register_socket(self.0.as_fd())?;
        loop {
            let mut message = Vec::with_capacity(MESSAGE_LEN);
            socket.async_io(Interest::READABLE, |_| self.0.recv(&mut message, libc::MSG_DONTWAIT)).await?;
            if is_wanted(&message) {
                return Ok(());
            }
        }
    }
}
