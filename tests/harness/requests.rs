//! HTTP requests that come at a fixed rate, however slowly they are answered. None is repeated.

use std::collections::{BTreeMap, VecDeque};
use std::io::{BufRead as _, BufReader, ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use parking_lot::Mutex;

use crate::{Netns, uninterrupted};

/// Where requests go.
#[derive(Clone, Copy)]
pub enum Server<'a> {
    /// A name, which the client's task resolves for each connection, and a port.
    Named(&'a str, u16),
    /// Each of these in turn.
    At(&'a [SocketAddr]),
}

/// A client.
#[derive(Clone, Copy)]
pub struct Requests<'a> {
    /// Its namespace.
    pub from: &'a Netns,
    /// Its server.
    pub server: Server<'a>,
    /// Its rate.
    pub per_second: u32,
    /// A request that takes longer has failed.
    pub timeout: Duration,
    /// Whether it keeps its connections, and uses the one that has been idle longest. Otherwise each request has its own.
    pub has_pool: bool,
}

/// What became of the requests.
#[derive(Debug, Default)]
pub struct Tally {
    /// All of them.
    pub sent: u32,
    /// Those without a whole answer of status 200 in time.
    pub failed: u32,
    /// The time that the others took together.
    pub waited: Duration,
    /// The answers of `whoami`, by its name.
    pub answers: BTreeMap<String, u32>,
}

type Pool = Mutex<VecDeque<TcpStream>>;

impl<'a> Requests<'a> {
    /// A client without a pool that waits for two seconds.
    pub fn new(from: &'a Netns, server: Server<'a>, per_second: u32) -> Self {
        Self { from, server, per_second, timeout: Duration::from_secs(2), has_pool: false }
    }

    /// Whether all of two seconds are answered.
    pub fn are_answered(&self) -> Result<bool> {
        Ok(self.lasting(Duration::from_secs(2))?.failed == 0)
    }

    /// Sends them for so long.
    pub fn lasting(&self, time: Duration) -> Result<Tally> {
        let wait = || {
            std::thread::sleep(time);
            Ok(())
        };
        Ok(self.during(wait)?.0)
    }

    /// Sends them while `work` runs.
    pub fn during<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<(Tally, T)> {
        let (is_over, tally, pool) = (AtomicBool::new(false), Mutex::<Tally>::default(), Pool::default());
        let send = || {
            let (begun, tally, pool) = (Instant::now(), &tally, &pool);
            std::thread::scope(|scope| {
                for number in (0..).take_while(|_| !is_over.load(Ordering::Relaxed)) {
                    scope.spawn(move || self.count(number, pool, tally));
                    std::thread::sleep(
                        begun + Duration::from_secs(1) * (number + 1) / self.per_second - Instant::now(),
                    );
                }
            });
        };
        let done = std::thread::scope(|scope| {
            let (sender, done) = (scope.spawn(|| self.from.enter(send)), catch_unwind(AssertUnwindSafe(work)));
            is_over.store(true, Ordering::Relaxed);
            sender.join().map_err(|_| anyhow!("the client panicked"))??;
            done.unwrap_or_else(|panic| resume_unwind(panic))
        })?;
        Ok((tally.into_inner(), done))
    }

    fn count(&self, number: u32, pool: &Pool, tally: &Mutex<Tally>) {
        let (begun, answer) = (Instant::now(), self.ask(number, pool));
        let (took, mut tally) = (begun.elapsed(), tally.lock());
        tally.sent += 1;
        match answer {
            Ok(body) if took < self.timeout => {
                tally.waited += took;
                crate::clients::seen(&body)
                    .into_iter()
                    .for_each(|seen| *tally.answers.entry(seen.name).or_default() += 1);
            }
            Ok(_) | Err(_) => tally.failed += 1,
        }
    }

    /// Returns the body of the answer.
    fn ask(&self, number: u32, pool: &Pool) -> Result<String> {
        let mut stream = match std::iter::from_fn(|| pool.lock().pop_front()).find(is_open) {
            Some(idle) => idle,
            None => TcpStream::connect_timeout(&self.address(number)?, self.timeout)?,
        };
        stream.set_read_timeout(Some(self.timeout))?;
        let connection = if self.has_pool { "keep-alive" } else { "close" };
        stream.write_all(format!("GET / HTTP/1.1\r\nHost: web\r\nConnection: {connection}\r\n\r\n").as_bytes())?;
        let (mut answer, mut head) = (BufReader::new(&stream), String::new());
        while !head.ends_with("\r\n\r\n") {
            ensure!(answer.read_line(&mut head)? > 0, "the answer ends early");
        }
        head.make_ascii_lowercase();
        ensure!(head.starts_with("http/1.1 200"), "{head}");
        let length = head.lines().find_map(|line| line.strip_prefix("content-length:")).context("no length")?;
        let mut body = vec![0; length.trim().parse()?];
        answer.read_exact(&mut body)?;
        if self.has_pool && !head.contains("connection: close") {
            pool.lock().push_back(stream);
        }
        Ok(String::from_utf8(body)?)
    }

    fn address(&self, number: u32) -> Result<SocketAddr> {
        match self.server {
            Server::At(addresses) => Ok(addresses[number as usize % addresses.len()]),
            Server::Named(name, port) => Ok((self.resolve(name)?, port).into()),
        }
    }

    /// The last address of the answer to a query of type A (RFC 1035 section 4.1). Both resolvers shuffle theirs.
    fn resolve(&self, name: &str) -> Result<[u8; 4]> {
        let header = [0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, u8::try_from(name.len())?];
        let (socket, mut answer) = (UdpSocket::bind("127.0.0.1:0")?, [0; 512]);
        socket.set_read_timeout(Some(self.timeout))?;
        socket.send_to(&[&header, name.as_bytes(), &[0, 0, 1, 0, 1]].concat(), "127.0.0.11:53")?;
        let length = uninterrupted(|| socket.recv(&mut answer))?;
        answer[..length].last_chunk().copied().filter(|_| answer[7] > 0).context("the name has no address")
    }
}

/// Whether the server has left an idle connection open. Every pool checks that before it sends.
fn is_open(stream: &TcpStream) -> bool {
    let is_silent = || stream.peek(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
    stream.set_nonblocking(true).is_ok() && is_silent() && stream.set_nonblocking(false).is_ok()
}
