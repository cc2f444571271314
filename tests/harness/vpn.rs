//! A VPN between two machines, as WireGuard makes one: its devices carry IP packets without link-layer headers.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::Ipv4Addr;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use anyhow::{Context as _, Result};
use nix::libc;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::Netns;

/// The name of its devices.
pub const DEVICE: &str = "vpn0";
/// WireGuard's over Ethernet.
const MTU: u16 = 1420;
/// How often a relay checks for shutdown.
const POLL_INTERVAL: u16 = 100;

/// `struct ifreq`, as far as `TUNSETIFF` reads it.
#[repr(C)]
struct Request {
    name: [u8; 16],
    flags: libc::c_short,
    rest: [u8; 22],
}

mod ioctl {
    nix::ioctl_write_ptr_bad!(
        tunsetiff,
        nix::request_code_write!(b'T', 202, size_of::<nix::libc::c_int>()),
        super::Request
    );
}

/// Carries packets as long as it lives.
pub struct Vpn {
    stop: Arc<AtomicBool>,
    relays: Vec<JoinHandle<()>>,
}

impl Vpn {
    /// Gives both machines a device with an address of a /24.
    ///
    /// # Errors
    /// The kernel has no such devices.
    pub fn between(ends: [(&Netns, Ipv4Addr); 2]) -> Result<Self> {
        let devices = ends.iter().map(|(ns, address)| {
            let device = Arc::new(ns.enter(open)??);
            let lines = [format!("addr add {address}/24 dev {DEVICE}"), format!("link set {DEVICE} mtu {MTU} up")];
            ns.ip(&lines)?;
            Ok(device)
        });
        let devices: Vec<Arc<File>> = devices.collect::<Result<_>>()?;
        let stop = Arc::new(AtomicBool::new(false));
        let relays = [(0, 1), (1, 0)].map(|(from, to)| {
            let (from, to, stop) = (Arc::clone(&devices[from]), Arc::clone(&devices[to]), Arc::clone(&stop));
            std::thread::spawn(move || relay(&from, &to, &stop))
        });
        Ok(Self { stop, relays: relays.into() })
    }
}

impl Drop for Vpn {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for relay in self.relays.drain(..) {
            let _panicked = relay.join();
        }
    }
}

/// A new device of the present network namespace.
fn open() -> Result<File> {
    let tun = File::options().read(true).write(true).open("/dev/net/tun").context("open /dev/net/tun")?;
    let mut request = Request { name: [0; 16], flags: 0, rest: [0; 22] };
    request.name[..DEVICE.len()].copy_from_slice(DEVICE.as_bytes());
    request.flags = libc::c_short::try_from(libc::IFF_TUN | libc::IFF_NO_PI)?;
    #[expect(unsafe_code, reason = "ioctl(2) has no safe face here")]
    // SAFETY: the descriptor is open, and the request is as long as the kernel's.
    unsafe { ioctl::tunsetiff(tun.as_raw_fd(), &raw const request) }.context("make a tun device")?;
    Ok(tun)
}

fn relay(from: &File, to: &File, stop: &AtomicBool) {
    let mut packet = [0; 2048];
    while !stop.load(Ordering::Relaxed) {
        let mut fds = [PollFd::new(from.as_fd(), PollFlags::POLLIN)];
        if !matches!(poll(&mut fds, PollTimeout::from(POLL_INTERVAL)), Ok(1..)) {
            continue;
        }
        let (mut from, mut to) = (from, to);
        if let Ok(length) = from.read(&mut packet) {
            // Networks lose packets.
            let _lost = to.write(&packet[..length]);
        }
    }
}
