//! Announces an address again after a machine that does not answer for it has announced it (compare RFC 5227 section 2.4).
//!
//! A node that can send but not receive does so, and loses the clients that it draws. One that answers is a [rival](super::rival).
//! If the holder's own questions are lost instead, so is the announcement that follows them at once.

use std::io;
use std::net::IpAddr;

use mesh_datapath::floating::{self as host, Announcements, Link};
use tokio::task::JoinSet;

/// Listens from the first poll on, until it is dropped.
#[derive(Default)]
pub(super) struct Defence {
    announcements: Option<Announcements>,
    /// The response under way. It waits for an answer, which no step of a holder may.
    response: JoinSet<io::Result<()>>,
}

impl Defence {
    pub(super) fn poll(&mut self, address: IpAddr, link: &Link) {
        if self.announcements.is_none() {
            // A kernel that refuses this socket refuses announcements too, which the holder logs.
            self.announcements = Announcements::listen(address, link).ok();
        }
        if let Some(Ok(Err(error))) = self.response.try_join_next() {
            tracing::warn!(%address, %error, "failed to defend a floating address");
        }
        if self.response.is_empty() && self.announcements.as_ref().is_some_and(Announcements::take) {
            let link = link.clone();
            self.response.spawn_blocking(move || respond(address, &link));
        }
    }
}

fn respond(address: IpAddr, link: &Link) -> io::Result<()> {
    if host::resolve(address, link)?.is_some() {
        return Ok(());
    }
    tracing::info!(%address, "defending a floating address: a machine that does not answer has announced it");
    host::announce(address, link)
}
