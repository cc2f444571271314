//! Asks a driver whether it still takes its XDP program, and takes the program off it.
//!
//! Some drivers let the MTU rise beyond what they support with XDP, and then drop long frames. virtio_net of Linux 6.1 even refuses to let
//! go of the program then, which the kernel forgets all the same: nothing could remove it any more.

use std::os::fd::OwnedFd;
use std::path::Path;
use std::{fs, io};

use nix::libc::ENOLINK;

use super::extack;
use crate::sys;

/// Gives the pinned link a program that leaves everything to TC. Unlike an update to the same program, this reaches the driver.
pub(crate) fn empty(pin: &Path) -> io::Result<()> {
    empty_link(&sys::open(pin)?)
}

fn empty_link(link: &OwnedFd) -> io::Result<()> {
    match sys::update_link(link, &sys::load_xdp_pass()?) {
        // The interface is gone.
        Err(error) if error.raw_os_error() == Some(ENOLINK) => Ok(()),
        updated => updated,
    }
}

/// Detaches and unpins the link of an interface with this MTU. A driver that refuses gets a smaller one for the moment. After an error the
/// program is still attached and pinned.
pub(crate) fn release(pin: &Path, ifindex: u32, mtu: u32) -> io::Result<()> {
    let link = sys::open(pin)?;
    let detach = || empty_link(&link).and_then(|()| sys::detach_link(&link));
    match detach() {
        Err(_) if mtu > SINGLE_BUFFER_MTU => {
            extack::set_mtu(ifindex, SINGLE_BUFFER_MTU)?;
            let detached = detach().and_then(|()| fs::remove_file(pin));
            extack::set_mtu(ifindex, mtu).and(detached)
        }
        detached => detached.and_then(|()| fs::remove_file(pin)),
    }
}

/// Ethernet's MTU, up to which every driver uses single-buffer frames.
pub(crate) const SINGLE_BUFFER_MTU: u32 = 1500;
