//! The loads of many small packets. They stay in the testbed, and last a second.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use harness::packet::tcp;
use socket2::{Domain, Protocol, Socket, Type};

use super::load;
use super::world::{ECHO, HTTP, Route};

/// The sources of a SYN flood (RFC 2544).
pub(super) const SOURCES: &str = "198.18.0.0/15";
const FIRST_SOURCE: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 0);
const SYNS_PER_SECOND: u32 = 20_000;
/// SYNs that are sent without a pause.
const BURST: u32 = 100;
const DURATION: Duration = Duration::from_secs(1);
/// The flows of [`small_packets`].
const FLOWS: usize = 64;

/// Datagrams in frames of 64 bytes that reach the backend's socket in a second, while one CPU sends all that it can.
pub(super) fn small_packets(route: &Route) -> Result<f64> {
    // It is never read: the kernel counts what overflows it.
    let _sink = route.servers.enter(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, ECHO)))??;
    let connected =
        |_| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).and_then(|it| it.connect(route.at(ECHO)).map(|()| it));
    let sockets = route.from.enter(|| (0..FLOWS).map(connected).collect::<Result<Vec<_>, _>>())??;
    let (before, begun) = (overflowed(route)?, Instant::now());
    while begun.elapsed() < DURATION {
        sockets.iter().try_for_each(|socket| socket.send(&[0; 18]).map(drop))?;
    }
    Ok((overflowed(route)? - before) / begun.elapsed().as_secs_f64())
}

fn overflowed(route: &Route) -> Result<f64> {
    let snmp = route.servers.enter(|| std::fs::read_to_string("/proc/thread-self/net/snmp"))??;
    let mut lines = snmp.lines().filter(|line| line.starts_with("Udp:")).map(str::split_whitespace);
    let column = lines
        .next()
        .zip(lines.next())
        .and_then(|(names, values)| names.zip(values).find(|(name, _)| *name == "RcvbufErrors"));
    Ok(column.context("no RcvbufErrors")?.1.parse()?)
}

/// Connections per second that succeed while the client's CPU also carries a flood of SYNs to the same port.
pub(super) fn connections(route: &Route) -> Result<f64> {
    static SENT: AtomicU32 = AtomicU32::new(0);
    let (target, count) = (route.at(HTTP), 2 * SYNS_PER_SECOND);
    let first = SENT.fetch_add(count, Ordering::Relaxed);
    let syn = |number: u32| {
        let source = Ipv4Addr::from_bits(FIRST_SOURCE.to_bits() + number % (1 << 17));
        let source = SocketAddr::from((source, 1024 + (number % 60_013) as u16));
        tcp(source.to_string().as_str(), target.to_string().as_str()).syn().build().split_off(14)
    };
    let syns: Vec<_> = (first..first + count).map(syn).collect();
    let raw =
        || Socket::new(Domain::IPV4, Type::from(nix::libc::SOCK_RAW), Some(Protocol::from(nix::libc::IPPROTO_RAW)));
    let (socket, is_over) = (route.flooder.enter(raw)??, AtomicBool::new(false));
    std::thread::scope(|scope| {
        let flood = scope.spawn(|| {
            let begun = Instant::now();
            for (number, burst) in
                (1..).zip(syns.chunks(BURST as usize)).take_while(|_| !is_over.load(Ordering::Relaxed))
            {
                burst.iter().try_for_each(|syn| socket.send_to(syn, &target.into()).map(drop))?;
                std::thread::sleep((DURATION * number * BURST / SYNS_PER_SECOND).saturating_sub(begun.elapsed()));
            }
            std::io::Result::Ok(())
        });
        let answered = load::wrk(route).map(|(rate, _)| rate);
        is_over.store(true, Ordering::Relaxed);
        flood.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)).context("send a SYN")?;
        answered
    })
}
