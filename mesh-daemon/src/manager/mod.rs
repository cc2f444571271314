//! What the leader decides: which tasks there are, what they get, and where they run.
//!
//! [`lead`] runs while this manager leads. It follows the store, has [`Controllers`] look at what
//! changed, and writes what they decide, fenced by the term: once another leads, nothing more of this
//! one is carried out. Controllers never call each other; they meet in the store:
//!
//! - [`allocator`] gives networks, services and tasks what the cluster has once (`New` to `Pending`)
//! - [`orchestrator`] makes tasks, replaces those that ended, changes services, removes records
//! - [`scheduler`] gives tasks their nodes (`Pending` to `Assigned`)
//! - `enforcer` takes tasks from nodes that no longer fit
//! - [`standalone`] does what nodes ask for their users' own containers, and removes their records
//!
//! [`dispatcher`] carries it to the nodes.
//!
//! They begin with a pass over everything, so that whatever the leader before left half done is mended.

pub mod action;
pub mod allocator;
mod controller;
pub mod dispatcher;
mod enforcer;
pub mod orchestrator;
pub mod scheduler;
pub mod standalone;
#[cfg(test)]
mod tests;

use std::time::Duration;

use jiff::Timestamp;

use crate::model::clock::Clock;
use crate::store::{Error, Rejection, Store, View, Watch, WatchEvent};

use self::action::Action;
pub use self::controller::{Controllers, Pass};
pub use self::orchestrator::Ids;

/// Changes that follow each other so closely are looked at together.
const DEBOUNCE: Duration = Duration::from_millis(5);
/// A pass that is to come is waited for so long at a time: the clock may be set.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// After managers did not agree, until they are asked again.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Runs the controllers until the store is gone or another manager leads; drop it to stop at once.
///
/// # Errors
///
/// If another leads now.
pub async fn lead(store: &Store, term: u64, clock: &Clock, ids: Ids) -> Result<(), Error> {
    // An earlier run in this term may have ended while it wrote.
    let (mut view, mut watch) = settled(store, term).await?;
    let mut controllers = Controllers::new(ids);
    controllers.resync(&view);
    loop {
        let now = clock.now();
        let pass = controllers.pass(&view, now);
        let idle = pass.actions.is_empty();
        match write(store, term, &pass.actions, now).await {
            Ok(WriteOutcome::All) => {}
            Ok(WriteOutcome::Some) => controllers.refused(&store.view(), now),
            Err(error) if has_ended(&error) => return Err(error),
            Err(error) => {
                tracing::warn!(%error, "whether decisions were written is not known yet");
                tokio::time::sleep(RETRY_DELAY).await;
                (view, watch) = settled(store, term).await?;
                controllers.resync(&view);
                continue;
            }
        }
        let timeout = if idle { wait_time(pass.wake, clock.now()) } else { Some(DEBOUNCE) };
        match next(&mut watch, timeout).await {
            None => return Ok(()),
            Some(watch_event) => follow(store, &mut controllers, &mut view, &mut watch, watch_event, now),
        }
    }
}

/// The store once nothing of this term is on its way any more. Whoever plans on a view that lacks what is written a
/// moment later makes everything twice.
async fn settled(store: &Store, term: u64) -> Result<(View, Watch), Error> {
    let mut was_told = false;
    loop {
        match store.commit_noop(term).await {
            Ok(()) => return Ok(store.watch()),
            Err(error) if has_ended(&error) => return Err(error),
            Err(error) if !was_told => tracing::warn!(%error, "nothing is decided until the managers agree again"),
            Err(_) => {}
        }
        was_told = true;
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

fn has_ended(error: &Error) -> bool {
    matches!(error, Error::Rejected(Rejection::TermEnded { .. }))
}

/// Whether the managers do not agree now, whatever is written: how it ends may be unknown.
fn is_of_managers(error: &Error) -> bool {
    matches!(error, Error::Propose(_)) || has_ended(error)
}

/// How much of a pass could be written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WriteOutcome {
    All,
    /// All but what can never be, or not now.
    Some,
}

/// Writes steps in order. One that cannot be written costs itself alone, and its user is told why.
///
/// # Errors
///
/// If another leads now, or the managers do not agree: what was written is not known then.
async fn write(store: &Store, term: u64, actions: &[Action], now: Timestamp) -> Result<WriteOutcome, Error> {
    let (mut written, mut at) = (WriteOutcome::All, 0);
    while let Err((done, error)) = store.batch(Some(term), &actions[at..], |tx, action| action.apply(tx, now)).await {
        at += done;
        if is_of_managers(&error) {
            return Err(error);
        }
        let Some(action) = actions.get(at) else { break };
        // Managers refuse a whole transaction, perhaps for what another step of it does.
        let is_known = !matches!(error, Error::Rejected(_));
        let outcome = if is_known { Err(error) } else { write_one(store, term, action, now).await? };
        if let Err(error) = outcome {
            written = WriteOutcome::Some;
            tracing::warn!(%error, "a decision cannot be written");
            if let Some(says) = action.refused(&error)
                && let Err(error) = write_one(store, term, &says, now).await?
            {
                tracing::warn!(%error, "nor can its reason");
            }
        }
        at += 1;
    }
    Ok(written)
}

/// Writes one step; the inner error is why that cannot be.
async fn write_one(store: &Store, term: u64, action: &Action, now: Timestamp) -> Result<Result<(), Error>, Error> {
    match store.update_fenced(Some(term), |tx| action.apply(tx, now)).await {
        Err(error) if is_of_managers(&error) => Err(error),
        outcome => Ok(outcome),
    }
}

/// Takes in what happened, and all that has happened since.
fn follow(
    store: &Store,
    controllers: &mut Controllers,
    view: &mut View,
    watch: &mut Watch,
    first: Option<WatchEvent>,
    now: Timestamp,
) {
    let mut watch_event = first;
    while let Some(one) = watch_event {
        match one {
            WatchEvent::Transaction(transaction) => {
                *view = std::sync::Arc::clone(&transaction.view);
                transaction.events.iter().for_each(|event| controllers.handle_event(view, event, now));
            }
            WatchEvent::Resync => {
                (*view, *watch) = store.watch();
                controllers.resync(view);
            }
        }
        watch_event = watch.try_next();
    }
}

fn wait_time(wake: Option<Timestamp>, now: Timestamp) -> Option<Duration> {
    wake.map(|wake| Duration::try_from(wake.duration_since(now)).unwrap_or(Duration::ZERO).min(POLL_INTERVAL))
}

/// The next notice; `Some(None)` if there was none for so long, None when the store is gone.
async fn next(watch: &mut Watch, timeout: Option<Duration>) -> Option<Option<WatchEvent>> {
    match timeout {
        None => watch.next().await.map(Some),
        Some(timeout) => match tokio::time::timeout(timeout, watch.next()).await {
            Ok(watch_event) => watch_event.map(Some),
            Err(_) => Some(None),
        },
    }
}
