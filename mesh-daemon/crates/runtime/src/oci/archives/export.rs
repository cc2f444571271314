//! Takes one instant of volumes, and streams it.
//!
//! Volumes that nothing writes to are read in place. The others are mirrored while their writers run, and once more while those stand still.

use std::collections::BTreeSet;
use std::io::{self, BufWriter, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use mesh_base::report::chain;
use mesh_transfer::{END_OF_ARCHIVE, Mirror, Standby, Summary, Writers};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};

use super::super::Inner;
use super::super::gates::Closure;
use super::instant::{Progress, Volumes};
use crate::{ArchiveError, ExportRequest, Exported, RuntimeError};

/// The time for the writers that the caller stops.
const STOP_TIMEOUT: Duration = Duration::from_mins(10);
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
        let volumes = Volumes::find(Arc::clone(&self.inner), self.client.tokio.clone(), self.request.volumes.clone())?;
        let closure = volumes.close();
        if let Some((name, _)) =
            volumes.names.iter().zip(&volumes.roots).find(|(_, root)| Standby::new(root).has_round())
        {
            return Err(ArchiveError::InRound(name.clone()).into());
        }
        let writers = volumes.writers()?;
        if writers.is_empty() {
            return self.send_in_place(volumes.roots, closure);
        }
        drop(closure);
        let written = BTreeSet::from_iter(writers.into_iter().flat_map(|writer| writer.written));
        self.left_out = written.into_iter().filter(|name| !volumes.names.contains(name)).collect();

        let scratch = self.inner.scratch()?;
        let mirror = |(number, root): (usize, &PathBuf)| Mirror::new(root, &scratch.path.join(number.to_string()));
        let mirrors = volumes.roots.iter().enumerate().map(mirror).collect::<Result<Vec<_>, _>>();
        let mirrors = mirrors.map_err(ArchiveError::Files)?;
        let bytes = if mirrors.iter().all(Mirror::clones) { 0 } else { volumes.measure()? };
        if !scratch.has_room(bytes)? {
            if !self.request.stops_writers {
                return Err(ArchiveError::NoRoom { mib: bytes.div_ceil(1 << 20) }.into());
            }
            let _closure = self.await_stop(&volumes)?;
            return self.send(volumes.roots, || Ok(()));
        }
        let mut guard = scratch.guard();
        let mut progress = |bytes| self.client.check().and_then(|()| guard(bytes));
        let has_caught_up = volumes.catch_up(|writers| update(&mirrors, writers, &mut progress))?;
        let last = |progress: Progress<'_>| update(&mirrors, &volumes.still(), progress).map(drop);
        if self.request.stops_writers {
            let _closure = self.await_stop(&volumes)?;
            last(&mut scratch.guard())?;
        } else {
            let pause = if has_caught_up { volumes.paused(&scratch, last)? } else { None };
            let pause_ms = pause.ok_or(ArchiveError::TooLarge)?.as_millis();
            tracing::info!(volumes = ?volumes.names, pause_ms, "took an instant of volumes");
        }
        self.send(mirrors.iter().map(Mirror::root).collect(), || Ok(()))
    }

    /// The successors of the writers wait at the gates. If the client dies, they go on.
    fn await_stop(&mut self, volumes: &Volumes) -> Result<Closure, RuntimeError> {
        let closure = volumes.close();
        self.accept();
        volumes
            .writers_once(|_| true, |waited| waited > STOP_TIMEOUT || self.client.chunks.is_closed())
            .map(|_| closure)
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
        let trees = match &roots[..] {
            [root] if Standby::new(root).exists() => Standby::new(root).trees().map_err(ArchiveError::Files)?,
            _ => Vec::from_iter(self.request.volumes.iter().cloned().zip(roots)),
        };
        let mut out = BufWriter::with_capacity(CHUNK_BYTES, self.client.clone());
        let packed = mesh_transfer::pack(&trees, &mut out);
        check().and(packed.map_err(ArchiveError::Files))?;
        let ended = out.write_all(&END_OF_ARCHIVE).and_then(|()| out.flush());
        ended.map_err(RuntimeError::file("send", "the archive".as_ref()))
    }
}

/// One pass over some mirrors.
fn update(mirrors: &[Mirror], writers: &[Writers], progress: Progress<'_>) -> Result<Summary, ArchiveError> {
    let mut summary = Summary::default();
    for (mirror, writers) in mirrors.iter().zip(writers) {
        summary += mirror.update(*writers, progress)?;
    }
    Ok(summary)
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
