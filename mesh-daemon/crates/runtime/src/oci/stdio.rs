//! The shim's stdio loop: copies container output to the log and all attached clients, and their input to the container.
//!
//! Single-threaded; it blocks only in [`Streams::wait`]. Output is read only after all clients have taken the previous
//! chunk. As in Docker, a slow client therefore blocks the container, and nothing is dropped or buffered without bound.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write as _};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::os::unix::net::{UnixListener, UnixStream};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rustix::io::ioctl_fionbio;
use rustix::termios::tcsetwinsize;

use super::attach_protocol::Frame;
use super::logs::{LINE_BYTES, Lines};
use super::terminal::window;
use crate::Stream;

/// Maximum number of attached clients. Further ones get an error message.
const MAX_CLIENTS: usize = 64;

/// The shim's ends of a container's stdio.
pub(super) struct StdioFds {
    pub(super) outputs: Vec<(Stream, File)>,
    /// None if stdin is closed. Held open, so that the container sees no premature EOF.
    pub(super) input: Option<File>,
    /// Whether a client's EOF closes the container's stdin (`StdinOnce`).
    pub(super) input_once: bool,
}

pub(super) struct Streams {
    ends: StdioFds,
    log: Lines,
    /// Accepts clients until the container has exited.
    attach_socket: Option<UnixListener>,
    clients: Vec<Client>,
    /// Client input not yet written to the container.
    pending_input: Vec<u8>,
    /// The input has reached EOF.
    input_eof: bool,
    /// The container has exited, so its remaining output is read without backpressure.
    has_exited: bool,
}

impl Streams {
    pub(super) fn new(ends: StdioFds, log: Lines, attach_socket: UnixListener) -> io::Result<Self> {
        for file in ends.outputs.iter().map(|(_, file)| file).chain(&ends.input) {
            ioctl_fionbio(file, true)?;
        }
        attach_socket.set_nonblocking(true)?;
        let (clients, pending_input) = (Vec::new(), Vec::new());
        Ok(Self {
            ends,
            log,
            attach_socket: Some(attach_socket),
            clients,
            pending_input,
            input_eof: false,
            has_exited: false,
        })
    }

    /// Blocks until a stream is ready or `other` is readable.
    pub(super) fn wait(&self, other: Option<BorrowedFd<'_>>) {
        let reads = |file| PollFd::new(file, PollFlags::POLLIN);
        let writes = |file| PollFd::new(file, PollFlags::POLLOUT);
        let mut all: Vec<PollFd<'_>> = other.into_iter().map(reads).collect();
        all.extend(self.attach_socket.iter().map(|attach_socket| reads(attach_socket.as_fd())));
        if self.may_read() {
            all.extend(self.ends.outputs.iter().map(|(_, file)| reads(file.as_fd())));
        }
        if self.pending_input.is_empty() {
            all.extend(self.clients.iter().map(|client| reads(client.connection.as_fd())));
        } else {
            all.extend(self.ends.input.iter().map(|input| writes(input.as_fd())));
        }
        let behind = self.clients.iter().filter(|client| !client.unsent.is_empty());
        all.extend(behind.map(|client| writes(client.connection.as_fd())));
        // The result does not matter, not even EINTR: `poll_once` tries every stream.
        let _ = poll(&mut all, PollTimeout::NONE);
    }

    /// Performs all I/O that does not block.
    pub(super) fn poll_once(&mut self) {
        self.clients.iter_mut().for_each(Client::send);
        self.read();
        self.accept();
        self.receive();
        self.feed();
    }

    /// Drains the output of an exited container, then stops accepting clients.
    pub(super) fn end(&mut self) {
        self.has_exited = true;
        self.ends.input = None;
        self.pending_input.clear();
        while !self.ends.outputs.is_empty() {
            self.wait(None);
            self.poll_once();
        }
        self.attach_socket = None;
    }

    /// Disconnects each client once its output is flushed.
    pub(super) fn close_clients(mut self) {
        loop {
            self.clients.retain(|client| !client.unsent.is_empty());
            if self.clients.is_empty() {
                return;
            }
            self.wait(None);
            self.poll_once();
        }
    }

    fn may_read(&self) -> bool {
        self.has_exited || self.clients.iter().all(|client| client.unsent.is_empty())
    }

    /// Reads one chunk from each output.
    fn read(&mut self) {
        let mut chunk = [0; LINE_BYTES];
        let mut outputs = std::mem::take(&mut self.ends.outputs);
        outputs.retain_mut(|(stream, file)| {
            if !self.may_read() {
                return true;
            }
            match file.read(&mut chunk) {
                Ok(length @ 1..) => self.broadcast(*stream, &chunk[..length]),
                Err(error) if is_retryable(&error) => {}
                // A PTY signals EOF with an error, a pipe with 0.
                Ok(0) | Err(_) => {
                    self.log.end(*stream);
                    return false;
                }
            }
            true
        });
        self.ends.outputs = outputs;
    }

    fn broadcast(&mut self, stream: Stream, chunk: &[u8]) {
        self.log.add(stream, chunk);
        // Accept after reading, so that every client that connected before the write gets this chunk.
        self.accept();
        for client in &mut self.clients {
            Frame::Output(stream, chunk).put(&mut client.unsent);
            client.send();
        }
    }

    fn accept(&mut self) {
        while let Some(attach_socket) = &self.attach_socket {
            match attach_socket.accept() {
                Ok((connection, _)) => self.add_client(connection),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                Err(error) if matches!(error.kind(), ErrorKind::Interrupted | ErrorKind::ConnectionAborted) => {}
                Err(_) => self.attach_socket = None,
            }
        }
    }

    fn add_client(&mut self, connection: UnixStream) {
        if connection.set_nonblocking(true).is_err() {
            return;
        }
        let mut client = Client { connection, received: Vec::new(), unsent: Vec::new(), listens: true };
        if self.clients.len() < MAX_CLIENTS {
            self.clients.push(client);
            return;
        }
        let refusal = format!("{MAX_CLIENTS} clients are already attached to this container\n");
        Frame::Output(Stream::Stderr, refusal.as_bytes()).put(&mut client.unsent);
        client.send();
    }

    /// Reads client frames, once the container has consumed the previous input.
    fn receive(&mut self) {
        if !self.pending_input.is_empty() {
            return;
        }
        let Self { ends, clients, pending_input, input_eof, .. } = self;
        clients.retain_mut(|client| {
            let mut leaves = false;
            let is_there = client.receive(|frame| match frame {
                Frame::Input(bytes) if ends.input.is_some() && !*input_eof => pending_input.extend_from_slice(bytes),
                Frame::EndOfInput if ends.input_once => *input_eof = true,
                // As with Docker: `echo line | docker attach NAME` does not wait for the container's end.
                Frame::EndOfInput => leaves = ends.input.is_some(),
                Frame::Resize(size) => {
                    for (_, file) in &ends.outputs {
                        // Fails on a pipe.
                        let _ = tcsetwinsize(file, window(size));
                    }
                }
                Frame::Input(_) | Frame::Output(..) => {}
            });
            is_there && !leaves
        });
    }

    fn feed(&mut self) {
        if let Some(input) = &mut self.ends.input
            && !self.pending_input.is_empty()
        {
            match input.write(&self.pending_input) {
                Ok(length) => drop(self.pending_input.drain(..length)),
                Err(error) if is_retryable(&error) => {}
                // The container has closed its stdin.
                Err(_) => {
                    self.pending_input.clear();
                    self.ends.input = None;
                }
            }
        }
        if self.input_eof && self.pending_input.is_empty() {
            self.ends.input = None;
        }
    }
}

/// An attached client.
struct Client {
    connection: UnixStream,
    /// An incomplete received frame.
    received: Vec<u8>,
    /// Frames not yet sent.
    unsent: Vec<u8>,
    listens: bool,
}

impl Client {
    /// Sends until the socket would block.
    fn send(&mut self) {
        while self.listens && !self.unsent.is_empty() {
            match self.connection.write(&self.unsent) {
                Ok(length) => drop(self.unsent.drain(..length)),
                Err(error) if is_retryable(&error) => return,
                Err(_) => self.listens = false,
            }
        }
        // Keep the client: input that it sent before closing is still to be read.
        if !self.listens {
            self.unsent.clear();
        }
    }

    /// Reads once. Returns whether the client is still connected.
    fn receive(&mut self, mut act: impl FnMut(Frame<'_>)) -> bool {
        let mut chunk = [0; LINE_BYTES];
        match self.connection.read(&mut chunk) {
            Ok(0) => return false,
            Ok(length) => self.received.extend_from_slice(&chunk[..length]),
            Err(error) => return is_retryable(&error),
        }
        while let Some((frame, length)) = Frame::first(&self.received) {
            frame.into_iter().for_each(&mut act);
            self.received.drain(..length);
        }
        true
    }
}

/// Whether the operation only needs to be retried.
fn is_retryable(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted)
}
