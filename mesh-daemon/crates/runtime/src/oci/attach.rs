//! Attaches callers to a container's stdio through its shim's attach socket.
//!
//! The daemon binds the socket and passes it to the shim, so that clients can connect before the start. Their input is
//! buffered until the shim accepts.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes, BytesMut};
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadHalf, WriteHalf};
use tokio::net::UnixStream;

use super::Inner;
use super::attach_protocol::{FRAME_BYTES, Frame};
use super::state_dir::{Phase, StateDir};
use crate::{Attached, ContainerId, Output, RuntimeError, Size, State};

/// Attach sockets of containers that have clients but have not started.
pub(super) type AttachSockets = Mutex<HashMap<ContainerId, UnixListener>>;

impl Inner {
    fn attach_sockets(&self) -> MutexGuard<'_, HashMap<ContainerId, UnixListener>> {
        self.attach_sockets.lock()
    }

    /// Takes or binds the attach socket, to pass it to the shim.
    pub(super) fn attach_socket(&self, directory: &StateDir, id: &ContainerId) -> Result<UnixListener, RuntimeError> {
        let known = self.attach_sockets().remove(id);
        known.map_or_else(|| bind(directory), Ok)
    }

    /// Disconnects the clients of a container that will not start.
    pub(super) fn close_attach_socket(&self, id: &ContainerId) {
        self.attach_sockets().remove(id);
    }

    pub(super) async fn attach(&self, id: &ContainerId) -> Result<Attached, RuntimeError> {
        self.connect(id).await.map(attached)
    }

    pub(super) async fn attach_ahead(&self, id: &ContainerId) -> Result<Attached, RuntimeError> {
        let guard = self.locker.lock(&id.0).await;
        let (directory, _) = self.record(id)?;
        if !matches!(directory.phase()?, Phase::Is(State::Exited(_))) {
            drop(guard);
            return self.attach(id).await;
        }
        if let Entry::Vacant(slot) = self.attach_sockets().entry(id.clone()) {
            slot.insert(bind(&directory)?);
        }
        let failed = |error| RuntimeError::file("attach to the container in", &directory.path)(error);
        let (_open, path) = short(&directory).map_err(failed)?;
        UnixStream::connect(path).await.map(attached).map_err(failed)
    }

    pub(super) async fn resize(&self, id: &ContainerId, size: Size) -> Result<(), RuntimeError> {
        let mut connection = self.connect(id).await?;
        let mut frame = Vec::new();
        Frame::Resize(size).put(&mut frame);
        // Fails if the container is exiting.
        let _ = connection.write_all(&frame).await;
        Ok(())
    }

    async fn connect(&self, id: &ContainerId) -> Result<UnixStream, RuntimeError> {
        // Wait for a start in progress, during which the socket passes from the daemon to the shim.
        let _guard = self.locker.lock(&id.0).await;
        let (directory, _) = self.record(id)?;
        let over = || RuntimeError::State { id: id.clone(), why: "is not running" };
        if let Phase::Is(State::Exited(_)) | Phase::Lost = directory.phase()? {
            return Err(over());
        }
        if !directory.shim().exists()
            && let Entry::Vacant(slot) = self.attach_sockets().entry(id.clone())
        {
            slot.insert(bind(&directory)?);
        }
        let failed = |error: io::Error| match error.kind() {
            ErrorKind::ConnectionRefused => over(),
            _ => RuntimeError::file("attach to the container in", &directory.path)(error),
        };
        let (_open, path) = short(&directory).map_err(failed)?;
        UnixStream::connect(path).await.map_err(failed)
    }
}

fn attached(connection: UnixStream) -> Attached {
    let (from, to) = tokio::io::split(connection);
    let input = Input { to, unsent: Vec::new(), ended: false };
    Attached { input: Box::pin(input), output: output(from) }
}

/// Binds the attach socket, replacing a stale one of an earlier daemon.
fn bind(directory: &StateDir) -> Result<UnixListener, RuntimeError> {
    let bind = || {
        let (_open, path) = short(directory)?;
        match fs::remove_file(&path) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        UnixListener::bind(path)
    };
    bind().map_err(RuntimeError::file("create the attach socket in", &directory.path))
}

/// A path to the attach socket that fits the limit of 107 bytes. It is valid while the returned directory is open.
fn short(directory: &StateDir) -> io::Result<(File, PathBuf)> {
    let open = File::open(&directory.path)?;
    let path = format!("/proc/self/fd/{}/{}", open.as_raw_fd(), StateDir::ATTACH_SOCKET);
    Ok((open, path.into()))
}

/// Decodes the container's output from the shim's frames.
fn output(from: ReadHalf<UnixStream>) -> BoxStream<'static, io::Result<Output>> {
    let next = |(mut from, mut read): (ReadHalf<UnixStream>, BytesMut)| async move {
        loop {
            while let Some((frame, length)) = Frame::first(&read) {
                let output = match frame {
                    Some(Frame::Output(stream, bytes)) => Some(Output { stream, bytes: Bytes::copy_from_slice(bytes) }),
                    Some(Frame::Input(_) | Frame::EndOfInput | Frame::Resize(_)) | None => None,
                };
                read.advance(length);
                if let Some(output) = output {
                    return Some((Ok(output), (from, read)));
                }
            }
            read.reserve(FRAME_BYTES);
            // Both EOF and an error mean that the shim has closed the stream.
            let Ok(1..) = from.read_buf(&mut read).await else { return None };
        }
    };
    stream::unfold((from, BytesMut::new()), next).boxed()
}

/// A writer that encodes stdin as frames.
struct Input {
    to: WriteHalf<UnixStream>,
    unsent: Vec<u8>,
    ended: bool,
}

impl Input {
    fn send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            let length = ready!(Pin::new(&mut self.to).poll_write(context, &self.unsent))?;
            self.unsent.drain(..length);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Input {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.send(context))?;
        let length = bytes.len().min(FRAME_BYTES);
        Frame::Input(&bytes[..length]).put(&mut self.unsent);
        Poll::Ready(Ok(length))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.send(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.ended {
            self.ended = true;
            Frame::EndOfInput.put(&mut self.unsent);
        }
        self.send(context)
    }
}
