//! HTTP requests of a task to a service by its name. They come at a fixed rate, however slowly they are answered.

use std::io::{Read as _, Write as _};
use std::net::{TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use harness::{Netns, uninterrupted};

/// A request that takes so much longer than its server needs has failed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Each request resolves the name, and has a connection of its own.
#[derive(Clone, Copy)]
pub(super) struct Requests<'a> {
    pub(super) from: &'a Netns,
    pub(super) name: &'a str,
    pub(super) port: u16,
    pub(super) per_second: u32,
    /// What the server needs.
    pub(super) duration: Duration,
}

/// What became of them.
pub(super) struct Tally {
    pub(super) sent: u32,
    pub(super) failed: u32,
}

impl Requests<'_> {
    /// Whether all of two seconds are answered.
    pub(super) fn are_answered(&self) -> Result<bool> {
        let wait = || {
            std::thread::sleep(Duration::from_secs(2));
            Ok(())
        };
        Ok(self.during(wait)?.0.failed == 0)
    }

    /// Sends them while `work` runs.
    pub(super) fn during<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<(Tally, T)> {
        let (is_over, failed, begun) = (AtomicBool::new(false), AtomicU32::new(0), Instant::now());
        let send = || {
            std::thread::scope(|scope| {
                let mut sent = 0;
                while !is_over.load(Ordering::Relaxed) {
                    scope.spawn(|| failed.fetch_add(self.ask().is_err().into(), Ordering::Relaxed));
                    sent += 1;
                    std::thread::sleep(begun + Duration::from_secs(1) * sent / self.per_second - Instant::now());
                }
                sent
            })
        };
        std::thread::scope(|scope| {
            let (sender, done) = (scope.spawn(|| self.from.enter(send)), work());
            is_over.store(true, Ordering::Relaxed);
            let sent = sender.join().map_err(|_| anyhow!("the client panicked"))??;
            Ok((Tally { sent, failed: failed.load(Ordering::Relaxed) }, done?))
        })
    }

    fn ask(&self) -> Result<()> {
        let (begun, mut answer) = (Instant::now(), String::new());
        let mut stream = TcpStream::connect_timeout(&(self.resolve()?, self.port).into(), REQUEST_TIMEOUT)?;
        stream.set_read_timeout(Some(self.duration + REQUEST_TIMEOUT))?;
        stream.write_all(b"GET / HTTP/1.1\r\nHost: web\r\nConnection: close\r\n\r\n")?;
        stream.read_to_string(&mut answer)?;
        let is_whole = answer.starts_with("HTTP/1.1 200") && answer.contains("\r\n\r\n");
        ensure!(is_whole && begun.elapsed() < self.duration + REQUEST_TIMEOUT, "late or wrong: {answer}");
        Ok(())
    }

    /// The last address of the answer to a query of type A (RFC 1035 section 4.1). Both resolvers shuffle theirs.
    fn resolve(&self) -> Result<[u8; 4]> {
        let header = [0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, u8::try_from(self.name.len())?];
        let (socket, mut answer) = (UdpSocket::bind("127.0.0.1:0")?, [0; 512]);
        socket.set_read_timeout(Some(REQUEST_TIMEOUT))?;
        socket.send_to(&[&header, self.name.as_bytes(), &[0, 0, 1, 0, 1]].concat(), "127.0.0.11:53")?;
        let length = uninterrupted(|| socket.recv(&mut answer))?;
        answer[..length].last_chunk().copied().filter(|_| answer[7] > 0).context("the name has no address")
    }
}
