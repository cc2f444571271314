//! The signals that end meshctl, for the commands that have to clean up first.

use anyhow::{Context as _, Result};
use tokio::signal::unix::{Signal, SignalKind, signal};

/// A shell adds this to the number of the signal that has ended a program.
const SIGNALLED: u8 = 128;

pub(crate) struct Signals(Vec<(SignalKind, Signal)>);

impl Signals {
    /// Needs a runtime.
    pub(crate) fn listen() -> Result<Self> {
        let listen = |kind| Ok((kind, signal(kind).context("listen for signals")?));
        [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()]
            .into_iter()
            .map(listen)
            .collect::<Result<_>>()
            .map(Self)
    }

    /// Waits for one, and returns the exit code that tells of it.
    pub(crate) async fn next(&mut self) -> u8 {
        let each = self
            .0
            .iter_mut()
            .map(|(kind, signal)| Box::pin(async { signal.recv().await.map(|()| kind.as_raw_value()) }));
        let number = futures_util::future::select_all(each).await.0.and_then(|number| u8::try_from(number).ok());
        SIGNALLED + number.unwrap_or_default()
    }
}
