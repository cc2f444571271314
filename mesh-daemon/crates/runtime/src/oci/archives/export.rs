//! Takes one instant of volumes, and streams it.
//!
//! Volumes that nothing writes to are read in place. The others are mirrored while their writers run, and once more while those stand still.

use std::collections::BTreeSet;
use std::io::{self, BufWriter, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use mesh_base::report::chain;
use mesh_transfer::{END_OF_ARCHIVE, Mirror};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};

use super::super::Inner;
use super::super::freezer::{MAX_PAUSE, Pause};
use super::super::gates::{Closure, Subject};
use super::User;
use super::scratch::Scratch;
use crate::{ArchiveError, ExportRequest, Exported, RuntimeError};

/// The passes before the pause end once one is this short, or hardly shorter than the one before.
const SHORT_PASS: Duration = Duration::from_millis(200);
const MAX_PASSES: usize = 5;
/// After a pass of this length, no pause is tried.
const HOPELESS_PASS: Duration = MAX_PAUSE.saturating_mul(3);
/// The time for a writer that is starting, and for those that the caller stops.
const START_TIMEOUT: Duration = Duration::from_secs(10);
const STOP_TIMEOUT: Duration = Duration::from_mins(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A client that takes nothing for so long is given up.
const CLIENT_TIMEOUT: Duration = Duration::from_mins(10);
/// From 128 KiB on, malloc would map fresh pages for each chunk.
const CHUNK_BYTES: usize = 120 << 10;
const QUEUED_CHUNKS: usize = 8;

/// One export, on a thread that may block.
struct Export {
    inner: Arc<Inner>,
    request: ExportRequest,
    /// The caller waits for the volumes that are left out, or for a refusal.
    answer: Option<oneshot::Sender<Result<Vec<String>, RuntimeError>>>,
    left_out: Vec<String>,
    client: Client,
}

#[derive(Clone)]
struct Client {
    chunks: mpsc::Sender<io::Result<Bytes>>,
    tokio: Handle,
}

impl Inner {
    pub(in super::super) async fn export_volumes(
        self: &Arc<Self>,
        request: ExportRequest,
    ) -> Result<Exported, RuntimeError> {
        let (permit, (answer, answered)) = (self.begin_archive()?, oneshot::channel());
        let (chunks, mut queue) = mpsc::channel(QUEUED_CHUNKS);
        let client = Client { chunks, tokio: Handle::current() };
        let export = Export { inner: Arc::clone(self), request, answer: Some(answer), left_out: Vec::new(), client };
        self.spawn(async move {
            let _ended = tokio::task::spawn_blocking(move || export.run()).await;
            drop(permit);
        });
        let left_out = answered.await.map_err(|_| RuntimeError::Thread)??;
        Ok(Exported { left_out, archive: stream::poll_fn(move |context| queue.poll_recv(context)).boxed() })
    }
}

impl Export {
    fn run(mut self) {
        let Err(error) = self.export() else { return };
        match self.answer.take() {
            Some(answer) => drop(answer.send(Err(error))),
            None => {
                tracing::warn!(volumes = ?self.request.volumes, error = chain(&error), "an export has broken off");
                let _gone = self.client.send(Err(io::Error::other(error)));
            }
        }
    }

    fn export(&mut self) -> Result<(), RuntimeError> {
        let find =
            |name: &String| self.inner.plain_volume(name)?.ok_or_else(|| RuntimeError::NoVolume { name: name.clone() });
        let roots = self.request.volumes.iter().map(find).collect::<Result<Vec<_>, _>>()?;
        let closure = self.close_volumes();
        let writers = self.writers()?;
        if writers.is_empty() {
            return self.send_in_place(roots, closure);
        }
        drop(closure);
        let written = BTreeSet::from_iter(writers.into_iter().flat_map(|writer| writer.written));
        self.left_out = written.into_iter().filter(|name| !self.request.volumes.contains(name)).collect();

        let scratch = self.inner.scratch()?;
        let mirrors = match mirrors(&roots, &scratch) {
            Err(RuntimeError::Archive(ArchiveError::NoRoom { .. })) if self.request.stops_writers => {
                let _closure = self.await_stop()?;
                return self.send(roots, || Ok(()));
            }
            mirrors => mirrors?,
        };
        let last_pass = self.catch_up(&roots, &mirrors, &scratch)?;
        if self.request.stops_writers {
            let _closure = self.await_stop()?;
            update(&mirrors, &mut scratch.guard())?;
        } else if last_pass > HOPELESS_PASS {
            return Err(ArchiveError::TooLarge.into());
        } else {
            self.update_in_pause(&mirrors, &scratch)?;
        }
        self.send(mirrors.iter().map(Mirror::root).collect(), || Ok(()))
    }

    fn close_volumes(&self) -> Closure {
        self.client.tokio.block_on(self.inner.gates.close(self.request.volumes.iter().cloned().map(Subject::Volume)))
    }

    fn writers(&self) -> Result<Vec<User>, RuntimeError> {
        Ok(self.inner.users_of(&self.request.volumes)?.into_iter().filter(|user| user.writes).collect())
    }

    /// Waits until no writer is in the way, and returns them all.
    fn writers_once(&self, is_in_the_way: fn(&User) -> bool, limit: Duration) -> Result<Vec<User>, RuntimeError> {
        let begun = Instant::now();
        loop {
            let writers = self.writers()?;
            match writers.iter().find(|writer| is_in_the_way(writer)) {
                None => return Ok(writers),
                Some(writer) if begun.elapsed() > limit || self.client.chunks.is_closed() => {
                    return Err(ArchiveError::Restless(writer.name.clone()).into());
                }
                Some(_) => std::thread::sleep(POLL_INTERVAL),
            }
        }
    }

    /// The successors of the writers wait at the gates. If the client dies, they go on.
    fn await_stop(&mut self) -> Result<Closure, RuntimeError> {
        let closure = self.close_volumes();
        self.accept();
        self.writers_once(|_| true, STOP_TIMEOUT).map(|_| closure)
    }

    /// Returns the length of the last pass.
    fn catch_up(&self, roots: &[PathBuf], mirrors: &[Mirror], scratch: &Scratch) -> Result<Duration, RuntimeError> {
        let (mut guard, mut last) = (scratch.guard(), Duration::MAX);
        let mut progress = |bytes| self.client.check().and_then(|()| guard(bytes));
        for _ in 0..MAX_PASSES {
            let settle = |root: &PathBuf| mesh_transfer::settle(root).map_err(RuntimeError::file("sync", root));
            let settled = roots.iter().map(settle).collect::<Result<Vec<_>, _>>()?;
            let begun = Instant::now();
            for (mirror, settled) in mirrors.iter().zip(settled) {
                mirror.update(settled, &mut progress).map_err(ArchiveError::Files)?;
            }
            let before = std::mem::replace(&mut last, begun.elapsed());
            if last < SHORT_PASS || last > before / 4 * 3 {
                break;
            }
        }
        Ok(last)
    }

    fn update_in_pause(&self, mirrors: &[Mirror], scratch: &Scratch) -> Result<(), RuntimeError> {
        let _volumes = self.close_volumes();
        let writers = self.writers_once(|writer| writer.is_starting, START_TIMEOUT)?;
        let ids = BTreeSet::from_iter(writers.into_iter().map(|writer| writer.id));
        let groups = ids.iter().map(|id| self.inner.freezer_of(id)).collect::<Option<Vec<_>>>();
        let groups = groups.ok_or_else(|| ArchiveError::NoPause("the host has no cgroup freezer".to_owned()))?;
        let _alone = self.inner.archives.pausing.lock();
        let _containers = self.client.tokio.block_on(self.inner.gates.close(ids.into_iter().map(Subject::Container)));

        let pause = Pause::begin(&self.inner.options.shim, groups);
        let pause = pause.map_err(|error| ArchiveError::NoPause(error.to_string()))?.ok_or(ArchiveError::TooLarge)?;
        let mut guard = scratch.guard();
        let mut progress = |bytes| if pause.is_over() { Err(io::ErrorKind::TimedOut.into()) } else { guard(bytes) };
        let updated = update(mirrors, &mut progress);
        match (updated, pause.end()) {
            (Ok(()), Some(length)) => {
                tracing::info!(volumes = ?self.request.volumes, pause_ms = length.as_millis(), "took an instant of volumes");
                Ok(())
            }
            (Err(ArchiveError::Files(error)), _) if error.kind() != io::ErrorKind::TimedOut => {
                Err(ArchiveError::Files(error).into())
            }
            _ => Err(ArchiveError::TooLarge.into()),
        }
    }

    /// A container may start meanwhile, since no service must wait for a slow client. That ends the export.
    fn send_in_place(&mut self, roots: Vec<PathBuf>, closure: Closure) -> Result<(), RuntimeError> {
        let gates = Vec::from_iter(closure.iter().map(|(_, gate)| (gate.passages(), Arc::clone(gate))));
        drop(closure);
        let is_untouched = || gates.iter().all(|(passages, gate)| gate.passages() == *passages);
        self.send(roots, || if is_untouched() { Ok(()) } else { Err(ArchiveError::Started) })
    }

    fn accept(&mut self) {
        if let Some(answer) = self.answer.take() {
            let _gone = answer.send(Ok(std::mem::take(&mut self.left_out)));
        }
    }

    /// The archive gets its end only if `check` passes after the last file.
    fn send(&mut self, roots: Vec<PathBuf>, check: impl Fn() -> Result<(), ArchiveError>) -> Result<(), RuntimeError> {
        self.accept();
        let trees = Vec::from_iter(self.request.volumes.iter().cloned().zip(roots));
        let mut out = BufWriter::with_capacity(CHUNK_BYTES, self.client.clone());
        let packed = mesh_transfer::pack(&trees, &mut out);
        check().and(packed.map_err(ArchiveError::Files))?;
        let ended = out.write_all(&END_OF_ARCHIVE).and_then(|()| out.flush());
        ended.map_err(RuntimeError::file("send", "the archive".as_ref()))
    }
}

fn mirrors(roots: &[PathBuf], scratch: &Scratch) -> Result<Vec<Mirror>, RuntimeError> {
    let (mut mirrors, mut bytes) = (Vec::new(), 0);
    for (number, root) in roots.iter().enumerate() {
        let mirror = Mirror::new(root, &scratch.path.join(number.to_string())).map_err(ArchiveError::Files)?;
        if !mirror.clones() {
            bytes += mesh_transfer::measure(root).map_err(RuntimeError::file("measure", root))?.bytes;
        }
        mirrors.push(mirror);
    }
    if bytes > scratch.room().map_err(RuntimeError::file("measure", &scratch.path))? {
        return Err(ArchiveError::NoRoom { mib: bytes.div_ceil(1 << 20) }.into());
    }
    Ok(mirrors)
}

/// The last pass.
fn update(mirrors: &[Mirror], progress: &mut dyn FnMut(u64) -> io::Result<()>) -> Result<(), ArchiveError> {
    Ok(mirrors.iter().try_for_each(|mirror| mirror.update(None, progress))?)
}

impl Client {
    fn check(&self) -> io::Result<()> {
        if self.chunks.is_closed() { Err(io::ErrorKind::BrokenPipe.into()) } else { Ok(()) }
    }

    fn send(&self, chunk: io::Result<Bytes>) -> io::Result<()> {
        let sent = self.tokio.block_on(self.chunks.send_timeout(chunk, CLIENT_TIMEOUT));
        sent.map_err(|_| io::Error::new(io::ErrorKind::BrokenPipe, "the client has gone, or reads nothing"))
    }
}

impl Write for Client {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.send(Ok(Bytes::copy_from_slice(bytes))).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
