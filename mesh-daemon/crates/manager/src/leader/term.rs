//! One Raft term as a duty sees it: writes that only its leader can commit, wake-ups, and retries.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use mesh_control::Error;
use mesh_model::clock::Clock;
use mesh_requests::Nodes;
use mesh_store::{Kind, Store, Tables, Tx, View, Watch, WatchEvent};
use tokio::time::{sleep, timeout};

/// The delay after a failed pass. It doubles with each further one, up to [`MAX_BACKOFF`].
const FIRST_BACKOFF: Duration = Duration::from_millis(200);
const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// A term in which this manager leads.
pub struct Term {
    /// The term's number in Raft.
    pub number: u64,
    /// The store. A duty writes to it only by [`Term::write`].
    pub store: Store,
    /// The wall clock.
    pub clock: Clock,
    /// The way to ask the nodes.
    pub nodes: Nodes,
    /// Whether Raft still has this manager as the leader of this term.
    pub is_current: Box<dyn Fn() -> bool + Send + Sync>,
}

/// Work of the leader. What a duty must remember is in the store, because the next pass may be another leader's.
pub(super) trait Duty {
    /// What the duty does, for the log.
    const NAME: &str;
    /// What ends its wait.
    const WAKE: Wake;

    /// Does what is due. After an error it is called again.
    fn pass(&mut self, term: &Term) -> impl Future<Output = Result<Next, Error>> + Send;
}

/// What follows a pass.
pub(super) enum Next {
    /// Another pass, at once.
    Again,
    /// Another pass, at the next wake-up.
    Wait,
    /// The duty is complete.
    Done,
}

/// What wakes a duty.
pub(super) struct Wake {
    /// Whether a change to an object of this kind does.
    pub(super) at_change: fn(Kind) -> bool,
    /// The longest wait, for what the store does not show.
    pub(super) after: Duration,
}

impl Wake {
    pub(super) const EACH_MINUTE: Self = Self { at_change: |_| false, after: Duration::from_mins(1) };
}

impl Term {
    /// Runs a transaction, which fails with [`Error::TermEnded`] once another manager leads.
    pub async fn write<R>(&self, run: impl Fn(&mut Tx) -> Result<R, Error>) -> Result<R, Error> {
        mesh_control::commit(&self.store, Some(self.number), run).await
    }

    /// A view that a quorum has confirmed in this term. A duty takes one before it acts outside the store, where no fence holds.
    pub(super) async fn confirmed_view(&self) -> Result<View, Error> {
        let view = self.store.fresh_view().await?;
        if (self.is_current)() { Ok(view) } else { Err(Error::TermEnded { term: self.number }) }
    }

    /// Runs a duty until it is complete. The only error is the end of the term.
    pub(super) async fn run<D: Duty>(&self, mut duty: D) -> Result<(), Error> {
        let (_, mut watch) = self.store.watch();
        let mut backoff = FIRST_BACKOFF;
        let mut last_error = None;
        loop {
            // The pass sees all changes up to here.
            while watch.try_next().is_some() {}
            let next = match duty.pass(self).await {
                Ok(next) => next,
                Err(error @ Error::TermEnded { .. }) => return Err(error),
                Err(error) => {
                    if last_error.as_ref() != Some(&error) {
                        tracing::info!(%error, "leader: failed to {}; retrying", D::NAME);
                    }
                    last_error = Some(error);
                    sleep(backoff).await;
                    backoff = MAX_BACKOFF.min(2 * backoff);
                    continue;
                }
            };
            (backoff, last_error) = (FIRST_BACKOFF, None);
            match next {
                Next::Again => tokio::task::yield_now().await,
                Next::Wait => drop(timeout(D::WAKE.after, changed(&mut watch, D::WAKE.at_change)).await),
                Next::Done => return Ok(()),
            }
        }
    }

    /// Runs one duty for each object that is `due`, so that none holds up another. Changes to the `kinds` may make one due.
    pub(super) async fn run_each<Id: Copy + Ord, D: Duty>(
        &self,
        kinds: &[Kind],
        due: impl Fn(&Tables) -> Vec<Id>,
        begin: impl Fn(Id) -> D,
    ) -> Result<(), Error> {
        let (_, mut watch) = self.store.watch();
        let mut running = FuturesUnordered::new();
        let mut ids = BTreeSet::new();
        loop {
            for id in due(&self.store.view()) {
                if ids.insert(id) {
                    let duty = self.run(begin(id));
                    running.push(async move { duty.await.map(|()| id) });
                }
            }
            tokio::select! {
                Some(ended) = running.next() => drop(ids.remove(&ended?)),
                () = changed(&mut watch, |kind| kinds.contains(&kind)) => {}
            }
        }
    }
}

/// Waits for a transaction with an object of a wanted kind, or for a gap that may have had one. Cancel-safe.
async fn changed(watch: &mut Watch, is_wanted: impl Fn(Kind) -> bool) {
    while let Some(event) = watch.next().await {
        let WatchEvent::Transaction(transaction) = event else { return };
        if transaction.events.iter().any(|event| is_wanted(event.object().kind())) {
            return;
        }
    }
    // The store has closed, and the runner drops the duty.
    std::future::pending().await
}

#[cfg(test)]
impl Term {
    /// The term of a leader that reaches no node, and never hears of a successor.
    pub(super) fn alone(number: u64, store: &Store, clock: Clock) -> Self {
        struct Silent;
        impl mesh_requests::Answers for Silent {}
        let nodes = Nodes { relay: None, own: None, answers: std::sync::Arc::new(Silent) };
        Self { number, store: store.clone(), clock, nodes, is_current: Box::new(|| true) }
    }
}
