//! All that the leader does. [`leader`] runs each of its duties for a Raft term. The largest duty is that of the controllers, which
//! create, allocate and schedule tasks.
//!
//! [`lead`] watches the store, runs the [`Controllers`] on each change and writes their actions. Writes are fenced by
//! the Raft term, so a deposed leader changes nothing. Controllers communicate only through the store:
//!
//! - [`allocator`] allocates subnets, ports and addresses (`New` to `Pending`)
//! - [`orchestrator`] creates, restarts, updates and deletes tasks
//! - [`scheduler`] assigns tasks to nodes (`Pending` to `Assigned`)
//! - `volumes` records where slots have their data, and `volume_moves` decides on moves
//! - [`standalone`] handles standalone containers
//!
//! [`dispatcher`] sends the result to the nodes. [`autoscaler`] sets the counts of services by the load that nodes report to it.
//!
//! A new leader starts with a full pass, which completes its predecessor's unfinished work. After a recovery it first adopts the
//! tasks that the nodes run (`adoption`).
//!
//! It decides as the old one would have, because restarts and failures are stored with the tasks and services
//! (`model::history`). Only the timeouts for silent nodes, the autoscaler's samples and the allocator's search position start
//! anew.

pub mod action;
mod adoption;
pub mod allocator;
pub mod autoscaler;
mod controller;
pub mod dispatcher;
mod former_targets;
pub mod leader;
pub mod orchestrator;
pub mod scheduler;
pub mod standalone;
mod task_ids;
#[cfg(test)]
mod tests;
mod volume_moves;
mod volumes;

use std::time::Duration;

use jiff::Timestamp;
use mesh_base::report::chain;
use mesh_model::clock::Clock;
use mesh_store::{Error, Rejection, Store, View, Watch, WatchEvent};
use mesh_volume::{Question, Survey};
use tokio::task::JoinSet;

use self::action::Action;
pub use self::controller::{Controllers, Pass};
pub use self::task_ids::Ids;
pub use self::volumes::Inquiry;

/// Changes within this time are handled in one pass.
const DEBOUNCE: Duration = Duration::from_millis(5);
/// Maximum sleep before a timed pass, because the wall clock may jump.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Delay after a failed proposal.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Runs the controllers until the store closes or leadership is lost. Drop the future to stop at once. `ask` puts a question about
/// volumes to the nodes.
///
/// # Errors
///
/// If leadership is lost.
pub async fn lead<F: Future<Output = Survey> + Send + 'static>(
    store: &Store,
    term: u64,
    clock: &Clock,
    ids: Ids,
    ask: impl Fn(Question) -> F,
) -> Result<(), Error> {
    // An earlier run in this term may have a write in flight.
    let (mut view, mut watch) = settled(store, term).await?;
    let mut controllers = Controllers::new(ids);
    controllers.resync(&view);
    // They are tasks, so that a slow write does not make the nodes seem silent.
    let mut surveys = JoinSet::new();
    loop {
        let now = clock.now();
        let mut pass = controllers.pass(&view, now);
        if let Some(inquiry) = pass.inquiry.take() {
            let answer = ask(inquiry.question.clone());
            surveys.spawn(async move { (inquiry, answer.await) });
        }
        let idle = pass.actions.is_empty();
        match write(store, term, &pass.actions, now).await {
            Ok(WriteOutcome::All) => {}
            Ok(WriteOutcome::Some) => controllers.refused(&store.view(), now),
            Err(error) if has_ended(&error) => return Err(error),
            Err(error) => {
                tracing::warn!(error = chain(&error), "outcome of a store write is unknown; resyncing");
                tokio::time::sleep(RETRY_DELAY).await;
                (view, watch) = settled(store, term).await?;
                controllers.resync(&view);
                continue;
            }
        }
        let timeout = if idle { wait_time(pass.wake, clock.now()) } else { Some(DEBOUNCE) };
        let watch_event = tokio::select! {
            watch_event = next(&mut watch, timeout) => watch_event,
            Some(Ok((inquiry, survey))) = surveys.join_next() => {
                controllers.handle_survey(inquiry, survey, clock.now());
                Some(watch.try_next())
            }
        };
        let Some(watch_event) = watch_event else { return Ok(()) };
        follow(store, &mut controllers, &mut view, &mut watch, watch_event);
    }
}

/// Returns a view once no proposal of this term is in flight. Planning on a view that misses one would create tasks twice.
async fn settled(store: &Store, term: u64) -> Result<(View, Watch), Error> {
    let mut is_logged = false;
    loop {
        match store.commit_noop(term).await {
            Ok(()) => return Ok(store.watch()),
            Err(error) if has_ended(&error) => return Err(error),
            Err(error) if !is_logged => {
                tracing::warn!(error = chain(&error), "controllers are paused until the managers have a quorum")
            }
            Err(_) => {}
        }
        is_logged = true;
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

fn has_ended(error: &Error) -> bool {
    matches!(error, Error::Rejected(Rejection::TermEnded { .. }))
}

/// Whether the error comes from Raft rather than from the action. The outcome of the write may be unknown.
fn is_raft_error(error: &Error) -> bool {
    matches!(error, Error::Propose(_)) || has_ended(error)
}

/// How much of a pass could be written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WriteOutcome {
    All,
    /// Some actions were rejected.
    Some,
}

/// Writes actions in order. A failing action is skipped and reported to the user.
///
/// # Errors
///
/// If leadership or the quorum is lost. It is then unknown what was written.
async fn write(store: &Store, term: u64, actions: &[Action], now: Timestamp) -> Result<WriteOutcome, Error> {
    let (mut written, mut at) = (WriteOutcome::All, 0);
    while let Err((done, error)) = store.batch(Some(term), &actions[at..], |tx, action| action.apply(tx, now)).await {
        at += done;
        if is_raft_error(&error) {
            return Err(error);
        }
        let Some(action) = actions.get(at) else { break };
        // A rejection covers the whole transaction, so retry this action alone.
        let is_known = !matches!(error, Error::Rejected(_));
        let outcome = if is_known { Err(error) } else { write_one(store, term, action, now).await? };
        if let Err(error) = outcome {
            written = WriteOutcome::Some;
            tracing::warn!(error = chain(&error), "failed to apply a controller action");
            if let Some(report) = action.refused(&error)
                && let Err(error) = write_one(store, term, &report, now).await?
            {
                tracing::warn!(error = chain(&error), "failed to record why the action failed");
            }
        }
        at += 1;
    }
    Ok(written)
}

/// Writes one action. The inner error is specific to the action.
async fn write_one(store: &Store, term: u64, action: &Action, now: Timestamp) -> Result<Result<(), Error>, Error> {
    match store.update_fenced(Some(term), |tx| action.apply(tx, now)).await {
        Err(error) if is_raft_error(&error) => Err(error),
        outcome => Ok(outcome),
    }
}

/// Handles `first` and all other pending watch events.
fn follow(store: &Store, controllers: &mut Controllers, view: &mut View, watch: &mut Watch, first: Option<WatchEvent>) {
    let mut watch_event = first;
    while let Some(one) = watch_event {
        match one {
            WatchEvent::Transaction(transaction) => {
                *view = std::sync::Arc::clone(&transaction.view);
                transaction.events.iter().for_each(|event| controllers.handle_event(view, event));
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

/// The next event: `Some(None)` on timeout, None when the store is closed.
async fn next(watch: &mut Watch, timeout: Option<Duration>) -> Option<Option<WatchEvent>> {
    match timeout {
        None => watch.next().await.map(Some),
        Some(timeout) => match tokio::time::timeout(timeout, watch.next()).await {
            Ok(watch_event) => watch_event.map(Some),
            Err(_) => Some(None),
        },
    }
}
