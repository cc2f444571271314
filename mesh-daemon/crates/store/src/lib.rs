//! The replicated object store of the managers.
//!
//! [`Store::view`] returns a cheap, immutable view. [`Store::update`] runs a closure that collects changes; a
//! [`Proposer`] (Raft, or [`Local`] in tests) commits them, and every manager's [`Replica`] applies them
//! deterministically. Concurrency is optimistic: each change carries the version that its writer read. On a conflict
//! the whole transaction is rejected ("update out of sequence") and `update` reruns the closure. So no lock is held
//! during consensus, and concurrent transactions share a disk write.
//!
//! Controllers communicate only through the store, by following a [`Watch`].
//!
//! Transaction size ([`MAX_CHANGES`], [`MAX_BYTES`]), retries ([`MAX_TRIES`]) and the lag of a watch
//! ([`WATCH_BATCHES`]) are bounded.
//!
//! A user's request is retried unchanged across a leader change, and the version checks make it apply once. Versions count
//! transactions, not log entries, so they continue after a recovery.

mod change;
pub mod conversion;
mod error;
mod lineage;
mod local;
mod macs;
mod object;
mod proposer;
mod replica;
pub mod retention;
mod retry;
mod sites;
mod snapshot;
mod state;
mod table;
#[cfg(test)]
mod tests;
mod tx;
mod up_to_date;
mod watch;

use std::sync::Arc;

use mesh_model::clock::Clock;
use mesh_model::meta::Version;

pub use self::sites::{are_sites_served, site_fingerprint};
pub use change::{Change, Proposal};
pub use error::{Error, Rejection};
pub use lineage::Lineage;
pub use local::Local;
pub use macs::is_mac_taken;
pub use object::{AnyObject, Key, Kind, Object};
pub use proposer::{Pending, ProposeError, Proposer};
pub use replica::Replica;
pub use snapshot::SnapshotError;
pub use state::Tables;
pub use table::Table;
pub use tx::Tx;
pub use up_to_date::{is_current, node_matches, template};
pub use watch::{Event, Transaction, Watch, WatchEvent};

/// Maximum changes per transaction.
pub const MAX_CHANGES: usize = 200;
/// Maximum size of a transaction, encoded as JSON.
pub const MAX_BYTES: usize = 1536 * 1024;
/// Maximum attempts of a transaction that conflicts with others.
pub const MAX_TRIES: u32 = 16;
/// Maximum lag of a watch, in transactions; beyond it the watch gets [`WatchEvent::Resync`].
pub const WATCH_BATCHES: usize = 1024;

/// Time to wait for the local replica to apply a committed transaction.
pub const APPLY_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);

/// An immutable view of all tables. Cheap to keep.
pub type View = Arc<Tables>;

/// Read and write access to the cluster's objects.
#[derive(Clone)]
pub struct Store {
    replica: Replica,
    proposer: Arc<dyn Proposer>,
    clock: Clock,
}

impl Store {
    /// Creates a store that reads `replica` and writes through `proposer`, which must apply to the same replica.
    #[must_use]
    pub fn new(replica: Replica, proposer: Arc<dyn Proposer>, clock: Clock) -> Self {
        Self { replica, proposer, clock }
    }

    /// An unreplicated store, for tests and simulation.
    #[must_use]
    pub fn local(clock: Clock) -> Self {
        let replica = Replica::default();
        Self::new(replica.clone(), Arc::new(Local::new(replica)), clock)
    }

    /// The local replica's state, which may lag behind the leader.
    #[must_use]
    pub fn view(&self) -> View {
        self.replica.view()
    }

    /// A linearizable read: the view includes every write acknowledged before this call.
    ///
    /// # Errors
    ///
    /// If too few managers answer.
    pub async fn fresh_view(&self) -> Result<View, Error> {
        self.proposer.barrier().await?;
        Ok(self.view())
    }

    /// Tells the replicas of this process apart: a manager that starts again has a new one.
    #[must_use]
    pub fn replica_id(&self) -> u64 {
        self.replica.id()
    }

    /// The current view, and a watch of all later transactions.
    #[must_use]
    pub fn watch(&self) -> (View, Watch) {
        self.replica.watch()
    }

    /// Runs an atomic transaction. On success it is durable on a quorum and visible locally, unless this manager lags
    /// by more than [`APPLY_TIMEOUT`]. The closure may run several times and must depend only on `tx`.
    ///
    /// # Errors
    ///
    /// If the closure fails, the changes are rejected, or consensus fails. In the last case the outcome may be unknown.
    pub async fn update<R>(&self, run: impl Fn(&mut Tx) -> Result<R, Error>) -> Result<R, Error> {
        self.update_fenced(None, run).await
    }

    /// Like [`Store::update`], but fenced to a term, so that the controllers of a deposed leader cannot write.
    ///
    /// # Errors
    ///
    /// As [`Store::update`]; [`Rejection::TermEnded`] if another leads.
    pub async fn update_fenced<R>(
        &self,
        term: Option<u64>,
        run: impl Fn(&mut Tx) -> Result<R, Error>,
    ) -> Result<R, Error> {
        let mut tries = 1;
        loop {
            let view = self.view();
            let mut tx = Tx::new(View::clone(&view));
            let result = match run(&mut tx) {
                Ok(result) => result,
                // The closure may have failed on a stale view.
                Err(_) if tries < MAX_TRIES && self.moved_on_from(&view).await? => {
                    tries += 1;
                    continue;
                }
                Err(error) => return Err(error),
            };
            match self.propose(tx, term).await {
                Err(Error::Rejected(rejection)) if rejection.is_race() && tries < MAX_TRIES => tries += 1,
                outcome => return outcome.map(|()| result),
            }
        }
    }

    /// Whether the cluster has committed anything after `view`.
    async fn moved_on_from(&self, view: &View) -> Result<bool, Error> {
        Ok(self.fresh_view().await?.version() > view.version())
    }

    /// Runs `run` for each item, in as few transactions as the limits allow. The changes of one item are atomic; the
    /// batch is not.
    ///
    /// # Errors
    ///
    /// As [`Store::update_fenced`], with the number of items that are done.
    pub async fn batch<T>(
        &self,
        term: Option<u64>,
        items: &[T],
        run: impl Fn(&mut Tx, &T) -> Result<(), Error>,
    ) -> Result<(), (usize, Error)> {
        let mut done = 0;
        while done < items.len() {
            let took = self.update_fenced(term, |tx| fill(tx, &items[done..], &run)).await;
            done += took.map_err(|error| (done, error))?;
        }
        Ok(())
    }

    /// Commits an empty transaction in this leader's term, to settle a write with an unknown outcome
    /// ([`Error::Propose`]). The log preserves order, so on return each earlier proposal of the term is either visible
    /// locally or will never apply. A fresh view is not enough: it may lack an entry that is appended but commits a
    /// moment later.
    ///
    /// # Errors
    ///
    /// As [`Store::update_fenced`].
    pub async fn commit_noop(&self, term: u64) -> Result<(), Error> {
        let nothing = Proposal { changes: Vec::new(), at: self.clock.now(), fence: Some(term) };
        let version = self.proposer.propose(nothing).await?;
        let applied = tokio::time::timeout(APPLY_TIMEOUT, self.replica.reached(version)).await;
        let waited_ms = u64::try_from(APPLY_TIMEOUT.as_millis()).unwrap_or(u64::MAX);
        applied.map_err(|_| ProposeError::Late { waited_ms }.into())
    }

    async fn propose(&self, tx: Tx, fence: Option<u64>) -> Result<(), Error> {
        let changes = tx.into_changes();
        if changes.is_empty() {
            return Ok(());
        }
        let proposal = Proposal { changes, at: self.clock.now(), fence };
        let version = match self.proposer.propose(proposal.clone()).await {
            // Fenced writes are not retried: the next leader's controllers redo the work.
            Err(ProposeError::Interrupted) if fence.is_none() => self.retry(proposal).await?,
            other => other?,
        };
        if self.version() < version {
            // Already committed. Waiting for the local replica is best effort, since this manager may be partitioned.
            let _ = tokio::time::timeout(APPLY_TIMEOUT, self.replica.reached(version)).await;
        }
        Ok(())
    }

    /// The version of the last transaction that this manager has applied.
    #[must_use]
    pub fn version(&self) -> Version {
        self.view().version()
    }
}

/// Adds items until the transaction is full or an item fails, and returns their count. The next transaction reports the
/// failure, so that the earlier items commit.
fn fill<T>(tx: &mut Tx, items: &[T], run: &impl Fn(&mut Tx, &T) -> Result<(), Error>) -> Result<usize, Error> {
    let empty = tx.clone();
    for (at, item) in items.iter().enumerate() {
        if tx.is_full() {
            return Ok(at);
        }
        match run(tx, item) {
            // The item may be half done. To repeat the earlier ones costs less than a copy of the transaction before each.
            Err(_) if at > 0 => {
                *tx = empty;
                return fill(tx, &items[..at], run);
            }
            outcome => outcome?,
        }
    }
    Ok(items.len())
}
