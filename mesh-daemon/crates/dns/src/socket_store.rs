//! Keeps DNS sockets open across daemon restarts. The holder process has duplicates and passes them to the next daemon;
//! meanwhile queries queue in the sockets.
//!
//! Daemon and holder share a Unix socket. Each message is a task ID, either with two descriptors (`SCM_RIGHTS`) to
//! store, or without to release them. The next daemon first sends one byte, so a version without this protocol receives
//! nothing.

use std::collections::BTreeMap;
use std::io::{self, IoSlice, IoSliceMut, Read as _, Write as _};
use std::mem::MaybeUninit;
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use mesh_base::report::chain;
use parking_lot::{Mutex, MutexGuard};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
    recvmsg, sendmsg,
};

use super::server::Sockets;

/// Time for the next daemon to request the sockets.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_millis(200);
/// Read and write timeout of the transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);

/// Sockets by task ID.
pub type TaskSockets = BTreeMap<u128, Sockets>;

/// Holder side: stores and releases sockets as the daemon directs, until it disconnects.
pub fn follow(daemon: &UnixStream, held: &Mutex<TaskSockets>) {
    while let Ok(Some((task, sockets))) = receive(daemon) {
        let mut held = held.lock();
        let _former = match sockets {
            Some(sockets) => held.insert(task, sockets),
            None => held.remove(&task),
        };
    }
}

/// Holder side: passes all sockets to the next daemon.
///
/// # Errors
/// The daemon does not request them, or has exited.
pub fn send_all(next: &UnixStream, held: &Mutex<TaskSockets>) -> io::Result<()> {
    next.set_read_timeout(Some(HANDSHAKE_TIMEOUT))?;
    (&mut &*next).read_exact(&mut [0])?;
    next.set_write_timeout(Some(TRANSFER_TIMEOUT))?;
    let held = held.lock();
    held.iter().try_for_each(|(task, sockets)| send(next, *task, Some(sockets), SendFlags::empty()))
}

/// Daemon side: receives the previous daemon's sockets, until the holder disconnects.
pub fn inherit(holder: &UnixStream) -> TaskSockets {
    let mut held = TaskSockets::new();
    if holder.set_read_timeout(Some(TRANSFER_TIMEOUT)).is_err() || (&mut &*holder).write_all(&[0]).is_err() {
        return held;
    }
    while let Ok(Some((task, sockets))) = receive(holder) {
        held.extend(sockets.map(|sockets| (task, sockets)));
    }
    held
}

/// The daemon's inherited DNS sockets and its connection to the current holder.
#[derive(Clone, Default)]
pub struct SocketStore(Arc<Mutex<Inner>>);

#[derive(Default)]
struct Inner {
    before: TaskSockets,
    holder: Option<UnixStream>,
}

impl SocketStore {
    /// Creates a store with the inherited sockets and no holder yet.
    #[must_use]
    pub fn new(before: TaskSockets) -> Self {
        Self(Arc::new(Mutex::new(Inner { before, holder: None })))
    }

    /// Sets the holder that receives sockets from now on.
    pub fn by(&self, holder: UnixStream) {
        self.inner().holder = Some(holder);
    }

    /// Returns the inherited sockets of a task, or binds new ones.
    ///
    /// # Errors
    /// `bind` fails.
    pub fn open<E>(&self, task: u128, bind: impl FnOnce() -> Result<Sockets, E>) -> Result<Sockets, E> {
        let before = self.inner().before.remove(&task);
        let sockets = match before {
            Some(sockets) => sockets,
            None => {
                // The holder's duplicates of failed sockets would keep the address in use.
                self.forget(task);
                bind()?
            }
        };
        self.inner().notify(task, Some(&sockets));
        Ok(sockets)
    }

    /// Whether a task has inherited sockets.
    #[must_use]
    pub fn has(&self, task: u128) -> bool {
        self.inner().before.contains_key(&task)
    }

    /// Releases the sockets of a removed task, which would otherwise keep its network namespace alive.
    pub fn forget(&self, task: u128) {
        let mut inner = self.inner();
        inner.before.remove(&task);
        inner.notify(task, None);
    }

    /// Closes the inherited sockets of tasks that no longer exist.
    pub fn retain(&self, exists: impl Fn(u128) -> bool) {
        self.inner().before.retain(|task, _| exists(*task));
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.0.lock()
    }
}

impl Inner {
    fn notify(&self, task: u128, sockets: Option<&Sockets>) {
        if let Some(holder) = &self.holder
            && let Err(error) = send(holder, task, sockets, SendFlags::DONTWAIT)
        {
            tracing::debug!(
                error = chain(&error),
                "dns: failed to update the socket holder; a task's queries will fail during the next restart"
            );
        }
    }
}

fn send(to: &UnixStream, task: u128, sockets: Option<&Sockets>, flags: SendFlags) -> io::Result<()> {
    let files = sockets.map(|sockets| [sockets.udp.as_fd(), sockets.tcp.as_fd()]);
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if let Some(files) = &files {
        control.push(SendAncillaryMessage::ScmRights(files));
    }
    sendmsg(to, &[IoSlice::new(&task.to_be_bytes())], &mut control, flags | SendFlags::NOSIGNAL)?;
    Ok(())
}

/// Receives one message; `None` at EOF.
fn receive(from: &UnixStream) -> io::Result<Option<(u128, Option<Sockets>)>> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut task = [0; 16];
    let got = rustix::io::retry_on_intr(|| {
        recvmsg(from, &mut [IoSliceMut::new(&mut task)], &mut control, RecvFlags::CMSG_CLOEXEC | RecvFlags::WAITALL)
    })?;
    if got.bytes < task.len() {
        return Ok(None);
    }
    let sockets = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut files) => {
            Some(Sockets { udp: files.next()?.into(), tcp: files.next()?.into() })
        }
        _ => None,
    });
    Ok(Some((u128::from_be_bytes(task), sockets)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, UdpSocket};

    fn bind() -> io::Result<Sockets> {
        Ok(Sockets { udp: UdpSocket::bind("127.0.0.1:0")?, tcp: TcpListener::bind("127.0.0.1:0")? })
    }

    #[test]
    fn what_is_asked_between_two_daemons_waits_for_the_second() {
        let (daemon, holder) = UnixStream::pair().unwrap();
        let (first, held) = (SocketStore::default(), Mutex::new(TaskSockets::new()));
        first.by(daemon);
        let address = first.open(1, bind).unwrap().udp.local_addr().unwrap();
        for task in [2, 3] {
            first.open(task, bind).unwrap();
        }
        first.forget(2);
        // The first daemon exits and closes its descriptors.
        drop(first);
        follow(&holder, &held);
        let task = UdpSocket::bind("127.0.0.1:0").unwrap();
        task.send_to(b"web?", address).unwrap();

        let (next, before) = UnixStream::pair().unwrap();
        let taken = std::thread::scope(|scope| {
            let taken = scope.spawn(|| inherit(&next));
            send_all(&before, &held).unwrap();
            drop(before);
            taken.join().unwrap()
        });
        drop(held);
        assert_eq!(taken.keys().copied().collect::<Vec<_>>(), [1, 3]);
        let second = SocketStore::new(taken);
        second.retain(|task| task == 1);
        let sockets = second.open(1, || Err("there are some")).unwrap();
        let mut question = [0; 16];
        assert_eq!(sockets.udp.recv(&mut question).unwrap(), 4);
        assert_eq!(second.open(3, || Err("its task is gone")).unwrap_err(), "its task is gone");
    }

    #[test]
    fn a_daemon_that_does_not_ask_for_them_is_sent_nothing() {
        let (next, before) = UnixStream::pair().unwrap();
        let held = Mutex::new([(1, bind().unwrap())].into());
        assert!(send_all(&before, &held).is_err());
        drop(before);
        assert_eq!((&mut &next).read(&mut [0; 32]).unwrap(), 0);
    }
}
