//! The loads of ordinary clients.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use harness::Netns;
use harness::clients::iperf3;
use socket2::{Domain, Socket, Type};

use super::world::{ECHO, HTTP, IPERF, Route};
use crate::stats::median;

/// Generous, for a busy machine.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Bytes of a request and of its response.
const MESSAGE: usize = 64;
const ROUND_TRIPS: usize = 4000;

/// One TCP flow, in Gbit/s.
pub(super) fn bulk(route: &Route) -> Result<f64> {
    let target = route.at(IPERF);
    let sent = route.with_gro(|| iperf3(&route.from, target.ip(), target.port(), &["-t", "1"]))?;
    Ok(sent.bits_per_second / 1e9)
}

/// Small messages per second between two sockets of one thread, so that no time goes to waking a process.
pub(super) fn messages(route: &Route) -> Result<f64> {
    const COUNT: u32 = 100_000;
    let (mut near, mut far) = route.from.enter(|| {
        let listener = TcpListener::bind((route.to, 7002))?;
        std::io::Result::Ok((TcpStream::connect(listener.local_addr()?)?, listener.accept()?.0))
    })??;
    [&near, &far].iter().try_for_each(|end| end.set_nodelay(true))?;
    let (mut message, start) = ([b'?'; MESSAGE], Instant::now());
    for _ in 0..COUNT {
        near.write_all(&message)?;
        far.read_exact(&mut message)?;
        std::mem::swap(&mut near, &mut far);
    }
    Ok(f64::from(COUNT) / start.elapsed().as_secs_f64())
}

/// The median time of a request on an open connection, in µs.
pub(super) fn round_trip(route: &Route) -> Result<f64> {
    let mut stream = route.from.enter(|| TcpStream::connect_timeout(&route.at(ECHO), RESPONSE_TIMEOUT))??;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    let (mut answer, mut times) = ([0; MESSAGE], Vec::with_capacity(ROUND_TRIPS));
    for _ in 0..ROUND_TRIPS {
        let start = Instant::now();
        stream.write_all(&[b'?'; MESSAGE])?;
        stream.read_exact(&mut answer)?;
        times.push(start.elapsed().as_secs_f64() * 1e6);
    }
    Ok(median(&times))
}

/// HTTP requests per second, none of which may fail.
pub(super) fn connections(route: &Route) -> Result<f64> {
    let (rate, said) = wrk(route)?;
    ensure!(!said.contains("Socket errors"), "a connection failed:\n{said}");
    Ok(rate)
}

/// As [`connections`], from one address after the other.
pub(super) fn connections_of_many(route: &Route) -> Result<f64> {
    const COUNT: u32 = 5_000;
    let clients = (110..250).map(|last| Ipv4Addr::new(192, 0, 2, last));
    route.from.ip(&Vec::from_iter(clients.clone().map(|client| format!("addr replace {client}/32 dev eth0"))))?;
    let ask = |client: Ipv4Addr| -> std::io::Result<()> {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        socket.bind(&SocketAddr::from((client, 0)).into())?;
        socket.connect_timeout(&route.at(HTTP).into(), RESPONSE_TIMEOUT)?;
        socket.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        let mut stream = TcpStream::from(socket);
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
        stream.read_to_end(&mut Vec::new()).map(drop)
    };
    let start = Instant::now();
    route.from.enter(|| clients.cycle().take(COUNT as usize).try_for_each(ask))??;
    Ok(f64::from(COUNT) / start.elapsed().as_secs_f64())
}

/// One request per connection, eight at a time. Returns the rate of answers, and what wrk printed.
pub(super) fn wrk(route: &Route) -> Result<(f64, String)> {
    wrk_at(&route.from, route.at(HTTP), "close")
}

/// The same with this value of the header `Connection`.
pub(super) fn wrk_at(from: &Netns, server: SocketAddr, connection: &str) -> Result<(f64, String)> {
    let (url, header) = (format!("http://{server}/"), format!("Connection: {connection}"));
    let said = from.run(["wrk", "-t", "1", "-c", "8", "-d", "1s", "-H", &header, &url])?.stdout;
    ensure!(!said.contains("Non-2xx"), "an answer was no success:\n{said}");
    let rate = said.lines().find_map(|line| line.strip_prefix("Requests/sec:")).context("wrk gives no rate")?;
    Ok((rate.trim().parse()?, said))
}

/// An echo server; stops when dropped.
pub(super) struct Echo {
    address: SocketAddr,
    ns: Netns,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Echo {
    pub(super) fn start(ns: &Netns, port: u16) -> Result<Self> {
        let listener = ns.enter(|| TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)))??;
        let stop = Arc::new(AtomicBool::new(false));
        let seen = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            for stream in listener.incoming() {
                if seen.load(Ordering::Relaxed) {
                    return;
                }
                // A client that goes away ends its round, not the server.
                let _ended = stream.and_then(|stream| echo(&stream));
            }
        });
        Ok(Self { address: (Ipv6Addr::LOCALHOST, port).into(), ns: ns.clone(), stop, thread: Some(thread) })
    }
}

fn echo(mut stream: &TcpStream) -> std::io::Result<()> {
    stream.set_nodelay(true)?;
    let mut message = [0; MESSAGE];
    loop {
        stream.read_exact(&mut message)?;
        stream.write_all(&message)?;
    }
}

impl Drop for Echo {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        // A connection unblocks `accept`. If that fails, the thread stays until the process exits.
        let woken = self.ns.enter(|| TcpStream::connect_timeout(&self.address, RESPONSE_TIMEOUT));
        if let (Ok(Ok(_)), Some(thread)) = (woken, self.thread.take()) {
            let _joined = thread.join();
        }
    }
}
