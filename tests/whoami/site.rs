//! With `--site STATUS`: an application behind a proxy. It tells what it has got of a request, with that status.

use std::fmt::Write as _;
use std::io::{self, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use crate::read_line;

const HEADERS_MAX: usize = 64;
/// The pause within the answer to `/stream`.
const STREAM_PAUSE: Duration = Duration::from_secs(3);

/// Answers the request that starts with `line`; true if the connection stays open. After an upgrade it echoes all bytes.
pub(crate) fn serve(
    line: &str,
    reader: &mut BufReader<&TcpStream>,
    mut to: &TcpStream,
    name: &str,
    status: u16,
) -> io::Result<bool> {
    let (mut seen, mut length, mut is_upgrade) = (format!("name: {name}\nrequest: {line}\n"), 0, false);
    for _ in 0..HEADERS_MAX {
        let header = read_line(reader)?.ok_or(io::ErrorKind::UnexpectedEof)?.to_ascii_lowercase();
        let Some((key, value)) = header.split_once(": ") else { break };
        length = if key == "content-length" { value.parse().unwrap_or(0) } else { length };
        is_upgrade |= key == "upgrade";
        let _infallible = writeln!(seen, "{header}");
    }
    if is_upgrade {
        to.write_all(b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")?;
        to.set_read_timeout(None)?;
        return io::copy(reader, &mut to).map(|_| false);
    }
    if line.contains(" /stream ") {
        to.write_all(b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\nfirst\n")?;
        std::thread::sleep(STREAM_PAUSE);
        return to.write_all(b"last\n").map(|()| false);
    }
    let body = io::copy(&mut reader.take(length), &mut io::sink())?;
    let _infallible = writeln!(seen, "body: {body}");
    to.write_all(format!("HTTP/1.1 {status} -\r\nContent-Length: {}\r\n\r\n{seen}", seen.len()).as_bytes())
        .map(|()| true)
}
