//! A stream to the leader as a blocking reader and writer, with signals between the bytes.

use std::io::{self, Read, Write};

use bytes::{Buf as _, Bytes};
use mesh_cluster::move_messages::Signal;
use mesh_model::standby::Message;
use mesh_runtime::StandbyLink;
use tokio::sync::mpsc;

use super::MoveError;

/// The size of a message with files. Each host copies it into new buffers, and from 128 KiB on malloc would map fresh pages for those.
const CHUNK: usize = 120 << 10;

pub(super) struct Pipe {
    incoming: mpsc::Receiver<Bytes>,
    /// What is left of the last message with files, or the signal that has ended those.
    unread: Bytes,
    signal: Option<Signal>,
    pub(super) outgoing: mpsc::Sender<Bytes>,
    unsent: Vec<u8>,
}

impl Pipe {
    pub(super) fn new(incoming: mpsc::Receiver<Bytes>, outgoing: mpsc::Sender<Bytes>) -> Self {
        Self { incoming, unread: Bytes::new(), signal: None, outgoing, unsent: Vec::new() }
    }

    /// Sends a signal after all that has been written.
    pub(super) fn signal(&mut self, signal: &Signal) -> Result<(), MoveError> {
        self.flush().and_then(|()| send(&self.outgoing, signal.encode())).map_err(MoveError::Stream)
    }

    /// Waits for the next signal.
    pub(super) fn next(&mut self) -> Result<Signal, MoveError> {
        self.read(&mut [0]).map_err(MoveError::Stream)?;
        self.signal.take().ok_or_else(out_of_turn)
    }
}

impl StandbyLink for Pipe {
    fn tell(&mut self, message: Message) -> io::Result<()> {
        self.flush().and_then(|()| send(&self.outgoing, Signal::Standby(message).encode()))
    }

    fn hear(&mut self) -> io::Result<Message> {
        match (self.read(&mut [0])?, self.signal.take()) {
            (0, Some(Signal::Standby(message))) => Ok(message),
            _ => Err(io::Error::other("a message has come out of turn")),
        }
    }
}

pub(super) fn send(outgoing: &mpsc::Sender<Bytes>, message: Bytes) -> io::Result<()> {
    outgoing.blocking_send(message).map_err(|_| io::ErrorKind::BrokenPipe.into())
}

pub(super) fn out_of_turn() -> MoveError {
    MoveError::Stream(io::Error::other("a message has come out of turn"))
}

/// Ends at a signal.
impl Read for Pipe {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.unread.is_empty() && self.signal.is_none() {
            let message = self.incoming.blocking_recv().ok_or(io::ErrorKind::BrokenPipe)?;
            self.signal = Signal::decode(&message);
            self.unread = message.slice(if self.signal.is_some() { message.len() } else { message.len().min(1) }..);
        }
        let len = buffer.len().min(self.unread.len());
        self.unread.copy_to_slice(&mut buffer[..len]);
        Ok(len)
    }
}

impl Write for Pipe {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.unsent.is_empty() {
            self.unsent.reserve_exact(CHUNK);
            self.unsent.push(0);
        }
        let len = bytes.len().min(CHUNK - self.unsent.len());
        self.unsent.extend_from_slice(&bytes[..len]);
        if self.unsent.len() == CHUNK { self.flush().map(|()| len) } else { Ok(len) }
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.unsent.is_empty() { Ok(()) } else { send(&self.outgoing, std::mem::take(&mut self.unsent).into()) }
    }
}
