//! Tun and tap devices, and a relay between two of them.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use nix::libc;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

/// How often a relay checks for shutdown.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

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
pub(crate) struct Relay {
    stop: Arc<AtomicBool>,
    relays: Vec<JoinHandle<()>>,
}

impl Relay {
    /// Each packet takes `delay`.
    pub(crate) fn between(devices: [File; 2], delay: Duration) -> Self {
        let (devices, stop) = (Arc::new(devices), Arc::new(AtomicBool::new(false)));
        let relays = [(0, 1), (1, 0)].map(|(from, to)| {
            let (devices, stop) = (Arc::clone(&devices), Arc::clone(&stop));
            std::thread::spawn(move || relay(&devices[from], &devices[to], delay, &stop))
        });
        Self { stop, relays: relays.into() }
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for relay in self.relays.drain(..) {
            let _panicked = relay.join();
        }
    }
}

/// A new device of the present network namespace. `kind` is `IFF_TUN` or `IFF_TAP`.
pub(crate) fn open(name: &str, kind: libc::c_int) -> Result<File> {
    let tun = File::options().read(true).write(true).open("/dev/net/tun").context("open /dev/net/tun")?;
    let mut request = Request { name: [0; 16], flags: 0, rest: [0; 22] };
    request.name[..name.len()].copy_from_slice(name.as_bytes());
    request.flags = libc::c_short::try_from(kind | libc::IFF_NO_PI)?;
    #[expect(unsafe_code, reason = "ioctl(2) has no safe face here")]
    // SAFETY: the descriptor is open, and the request is as long as the kernel's.
    unsafe { ioctl::tunsetiff(tun.as_raw_fd(), &raw const request) }.context("make a tun device")?;
    Ok(tun)
}

fn relay(mut from: &File, mut to: &File, delay: Duration, stop: &AtomicBool) {
    let (mut packet, mut waiting) = ([0; 2048], VecDeque::<(Instant, Vec<u8>)>::new());
    while !stop.load(Ordering::Relaxed) {
        let wait = waiting.front().map_or(POLL_INTERVAL, |(due, _)| *due - Instant::now() + Duration::from_millis(1));
        let mut fds = [PollFd::new(from.as_fd(), PollFlags::POLLIN)];
        if matches!(poll(&mut fds, wait.try_into().unwrap_or(PollTimeout::MAX)), Ok(1..))
            && let Ok(length) = from.read(&mut packet)
        {
            waiting.push_back((Instant::now() + delay, packet[..length].to_vec()));
        }
        while let Some((_, packet)) = waiting.pop_front_if(|(due, _)| *due <= Instant::now()) {
            // Networks lose packets.
            let _lost = to.write(&packet);
        }
    }
}
