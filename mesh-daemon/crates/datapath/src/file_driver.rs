//! Drives the data path from a TOML file, without a cluster.
//!
//! An invalid file changes nothing: the applied state stays until the file is valid again.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mesh_base::report::chain;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tracing::{error, info};

use super::attach::AttachOptions;
use super::reconcile::{Clock, Datapath, DatapathError};
use super::status::{self, Status, StatusError};
use super::toml_file::{self, FileError};
use super::{Desired, Pins};

/// How often the file and the kernel are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The file driver failed.
#[derive(Debug, thiserror::Error)]
pub enum FileDriverError {
    /// The first read of the file.
    #[error(transparent)]
    File(#[from] FileError),
    /// The data path.
    #[error(transparent)]
    Datapath(#[from] DatapathError),
    /// Signals.
    #[error("wait for signals")]
    Signal(#[source] std::io::Error),
}

/// Makes the kernel follow `path` until SIGTERM or SIGINT. The data path stays in place then:
/// packets flow on, and the next start adopts it.
///
/// # Errors
/// The file is wrong at the start, or the data path cannot be made.
pub async fn run(
    path: PathBuf,
    pins: Pins,
    options: AttachOptions,
    clock: Clock,
    status: Option<PathBuf>,
) -> Result<(), FileDriverError> {
    let mut terminate = signal(SignalKind::terminate()).map_err(FileDriverError::Signal)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(FileDriverError::Signal)?;
    let mut version = Version::of(&path);
    let mut desired = toml_file::read(&path)?;
    let mut datapath = Datapath::start(pins, options, clock, &desired, std::future::pending).await?;
    let mut updates = datapath.watch();
    updates.mark_changed();
    info!(file = %path.display(), "ready");
    let mut ticks = tokio::time::interval(POLL_INTERVAL);
    let (mut failed, mut untold): (Option<String>, Option<String>) = (None, None);
    loop {
        tokio::select! {
            _ = terminate.recv() => break,
            _ = interrupt.recv() => break,
            _ = ticks.tick() => {}
            () = datapath.until_pass_is_due() => {}
        }
        follow(&path, &mut version, &mut desired);
        // Logged once per distinct error, not twice a second.
        let outcome = datapath.reconcile(&desired).await.err().map(|error| chain(&error));
        if let Some(text) = &outcome
            && outcome != failed
        {
            error!("{text}");
        }
        let written = write_status(&mut updates, status.as_deref()).err().map(|error| chain(&error));
        if let Some(text) = &written
            && written != untold
        {
            error!("{text}");
        }
        (failed, untold) = (outcome, written);
    }
    info!("stopping; the packet path stays in place");
    Ok(())
}

/// Writes the status if it changed, and again if it could not be written.
fn write_status(updates: &mut watch::Receiver<Status>, path: Option<&Path>) -> Result<(), StatusError> {
    let (Some(path), Ok(true)) = (path, updates.has_changed()) else { return Ok(()) };
    let status = updates.borrow_and_update().clone();
    status::write(&status, path).inspect_err(|_| updates.mark_changed())
}

/// Reads the file again if it changed.
fn follow(path: &Path, version: &mut Option<Version>, desired: &mut Desired) {
    let now = Version::of(path);
    if now == *version {
        return;
    }
    *version = now;
    match toml_file::read(path) {
        Ok(new) => {
            info!(file = %path.display(), "read again");
            *desired = new;
        }
        Err(error) => error!("{}; keeping the previous state", chain(&error)),
    }
}

/// Detects a change of a file without reading it.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Version {
    inode: u64,
    size: u64,
    modified: (i64, i64),
}

impl Version {
    fn of(path: &Path) -> Option<Self> {
        let meta = fs::metadata(path).ok()?;
        Some(Self { inode: meta.ino(), size: meta.size(), modified: (meta.mtime(), meta.mtime_nsec()) })
    }
}
