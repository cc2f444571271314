//! Joins callers to the streams of a container, by the socket of its shim: the container's *door*.
//!
//! The daemon binds it and hands it to the shim, so that there is always somebody to connect to, also before the
//! start. What is said there waits until the shim comes.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes, BytesMut};
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use tokio::io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadHalf, WriteHalf};
use tokio::net::UnixStream;

use super::Inner;
use super::attach_protocol::{FRAME_BYTES, Frame};
use super::state_dir::{Phase, StateDir};
use crate::runtime::{Attached, ContainerId, Output, RuntimeError, Size, State};

/// Doors of containers that somebody is attached to before their start.
pub(super) type AttachSockets = Mutex<HashMap<ContainerId, UnixListener>>;

impl Inner {
    fn attach_sockets(&self) -> MutexGuard<'_, HashMap<ContainerId, UnixListener>> {
        self.attach_sockets.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The door of a container that is to start, for its shim.
    pub(super) fn attach_socket(&self, directory: &StateDir, id: &ContainerId) -> Result<UnixListener, RuntimeError> {
        let known = self.attach_sockets().remove(id);
        known.map_or_else(|| bind(directory), Ok)
    }

    /// Lets those go who are attached to a container that will not start.
    pub(super) fn close_attach_socket(&self, id: &ContainerId) {
        self.attach_sockets().remove(id);
    }

    pub(super) async fn attach(&self, id: &ContainerId) -> Result<Attached, RuntimeError> {
        let (from, to) = tokio::io::split(self.connect(id).await?);
        let input = Input { to, unsent: Vec::new(), ended: false };
        Ok(Attached { input: Box::pin(input), output: output(from) })
    }

    pub(super) async fn resize(&self, id: &ContainerId, size: Size) -> Result<(), RuntimeError> {
        let mut connection = self.connect(id).await?;
        let mut frame = Vec::new();
        Frame::Resize(size).put(&mut frame);
        // One that ends this moment needs no size.
        let _ = connection.write_all(&frame).await;
        Ok(())
    }

    async fn connect(&self, id: &ContainerId) -> Result<UnixStream, RuntimeError> {
        // Between a start and its shim's first word there is no telling whose the door is.
        let _guard = self.locker.lock(&id.0).await;
        let (directory, _) = self.record(id)?;
        let over = || RuntimeError::State { id: id.clone(), why: "is not running" };
        if let Phase::Is(State::Exited(_)) | Phase::Lost = directory.phase()? {
            return Err(over());
        }
        if !directory.shim().exists()
            && let Entry::Vacant(place) = self.attach_sockets().entry(id.clone())
        {
            place.insert(bind(&directory)?);
        }
        let failed = |error: io::Error| match error.kind() {
            ErrorKind::ConnectionRefused => over(),
            _ => RuntimeError::file("attach to the container in", &directory.path)(error),
        };
        let (_open, path) = short(&directory).map_err(failed)?;
        UnixStream::connect(path).await.map_err(failed)
    }
}

/// Binds the door of a container; one of an earlier daemon, which nobody has opened, gives way.
fn bind(directory: &StateDir) -> Result<UnixListener, RuntimeError> {
    let bind = || {
        let (_open, path) = short(directory)?;
        match fs::remove_file(&path) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        UnixListener::bind(path)
    };
    bind().map_err(RuntimeError::file("make a socket in", &directory.path))
}

/// The path of a socket has at most 107 bytes: that of a container's door is short while its directory is open.
fn short(directory: &StateDir) -> io::Result<(File, PathBuf)> {
    let open = File::open(&directory.path)?;
    let path = format!("/proc/self/fd/{}/{}", open.as_raw_fd(), StateDir::ATTACH_SOCKET);
    Ok((open, path.into()))
}

/// What the container writes, as it comes.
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
            // However the shim goes, that is the end of the output.
            let Ok(1..) = from.read_buf(&mut read).await else { return None };
        }
    };
    stream::unfold((from, BytesMut::new()), next).boxed()
}

/// Sends what is written to it as frames.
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
