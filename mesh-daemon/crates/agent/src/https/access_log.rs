//! Follows the access log of a proxy. It is a file, so that a daemon which is stopped or slow holds up no request.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _, Seek as _, SeekFrom};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::MetadataExt as _;

use mesh_model::https::status::Requests;
use rustix::fs::OFlags;
use serde::Deserialize;

use super::caddy::Caddy;

/// The log's name in the proxy's directory.
pub(super) const FILE: &str = "access.log";
/// The fields of [`Entry`] that Caddy does not write by itself, with their placeholders.
pub(super) const FIELDS: [(&str, &str); 2] = [
    ("upstream", "{http.reverse_proxy.upstream.hostport}"),
    ("latency_ms", "{http.reverse_proxy.upstream.latency_ms}"),
];

/// A longer line is no entry, and is skipped in pieces.
const MAX_LINE_BYTES: u64 = 4096;
/// One reading takes no more of a file, which Caddy rotates at half of this.
const MAX_READ_BYTES: u64 = 16 << 20;
const FIRST_SERVER_ERROR: u16 = 500;

#[derive(Deserialize)]
struct Entry {
    status: u16,
    upstream: SocketAddr,
    /// Missing if the upstream has not answered.
    latency_ms: Option<f64>,
}

/// The requests since the last reading, by upstream.
pub(super) type Reading = BTreeMap<IpAddr, Requests>;

pub(super) struct AccessLog {
    caddy: Caddy,
    file: Option<BufReader<File>>,
    /// The start of a line that Caddy is still writing.
    line: Vec<u8>,
}

impl AccessLog {
    /// Skips what the log has by now, which a former daemon has counted.
    pub(super) fn from_end(caddy: Caddy) -> Self {
        let file = open(caddy).and_then(|mut file| file.seek(SeekFrom::End(0)).map(|_| file));
        Self { caddy, file: file.ok().map(BufReader::new), line: Vec::new() }
    }

    /// Blocks.
    pub(super) fn read(&mut self) -> io::Result<Reading> {
        let mut reading = Reading::new();
        // Opened first: if it is another file, the former one is complete.
        let latest = open(self.caddy).ok();
        let inode = |file: &File| file.metadata().map(|metadata| metadata.ino()).ok();
        let next = latest.filter(|latest| self.file.as_ref().is_none_or(|file| inode(file.get_ref()) != inode(latest)));
        if let Some(file) = &mut self.file {
            count(file.take(MAX_READ_BYTES), &mut self.line, &mut reading)?;
        }
        if let Some(next) = next {
            self.line.clear();
            count(self.file.insert(BufReader::new(next)).take(MAX_READ_BYTES), &mut self.line, &mut reading)?;
        }
        Ok(reading)
    }
}

/// A FIFO in its place must not block.
fn open(caddy: Caddy) -> io::Result<File> {
    caddy.open(FILE, OFlags::RDONLY | OFlags::NONBLOCK).map(File::from)
}

/// A request that the proxy has answered itself names no upstream, and is not counted.
pub(super) fn count(mut log: impl io::BufRead, line: &mut Vec<u8>, reading: &mut Reading) -> io::Result<()> {
    while log.by_ref().take(MAX_LINE_BYTES).read_until(b'\n', line)? != 0 {
        if !line.ends_with(b"\n") && line.len() < MAX_LINE_BYTES as usize {
            continue;
        }
        if let Ok(Entry { status, upstream, latency_ms }) = serde_json::from_slice(line) {
            let latency_us = (1000.0 * latency_ms.unwrap_or_default()) as u64;
            *reading.entry(upstream.ip()).or_default() +=
                Requests { count: 1, server_errors: (status >= FIRST_SERVER_ERROR).into(), latency_us };
        }
        line.clear();
    }
    Ok(())
}
