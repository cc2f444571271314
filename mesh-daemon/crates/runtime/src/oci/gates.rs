//! Lets an export keep new processes from its volumes and containers for a moment.
//!
//! A start passes the gates of its volumes, and an exec that of its container. Gates are taken in their order, so none waits in a ring.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::{OwnedRwLockReadGuard, OwnedRwLockWriteGuard, RwLock};

use crate::ContainerId;

/// What a gate leads to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    Volume(String),
    Container(ContainerId),
}

/// The gates that somebody holds.
#[derive(Default)]
pub(super) struct Gates(Mutex<BTreeMap<Subject, Weak<Gate>>>);

/// Its counts go on for as long as somebody holds it.
#[derive(Default)]
pub(super) struct Gate {
    lock: Arc<RwLock<()>>,
    passages: AtomicU64,
    closings: AtomicU64,
}

/// Keeps some gates open.
pub(super) type Passage = Vec<(OwnedRwLockReadGuard<()>, Arc<Gate>)>;
/// Keeps some gates closed.
pub(super) type Closure = Vec<(OwnedRwLockWriteGuard<()>, Arc<Gate>)>;

impl Gates {
    pub(super) fn of(&self, subject: Subject) -> Arc<Gate> {
        let mut all = self.0.lock();
        all.retain(|_, gate| gate.strong_count() > 0);
        let known = all.entry(subject).or_default();
        let gate = known.upgrade().unwrap_or_default();
        *known = Arc::downgrade(&gate);
        gate
    }

    /// Waits until the gates are open.
    pub(super) async fn pass(&self, subjects: impl IntoIterator<Item = Subject>) -> Passage {
        let mut passage = Vec::new();
        for subject in BTreeSet::from_iter(subjects) {
            let gate = self.of(subject);
            let guard = Arc::clone(&gate.lock).read_owned().await;
            gate.count_passage();
            passage.push((guard, gate));
        }
        passage
    }

    /// Waits until nobody is passing the gates.
    pub(super) async fn close(&self, subjects: impl IntoIterator<Item = Subject>) -> Closure {
        let mut closure = Vec::new();
        for subject in BTreeSet::from_iter(subjects) {
            let gate = self.of(subject);
            let guard = Arc::clone(&gate.lock).write_owned().await;
            gate.closings.fetch_add(1, Ordering::SeqCst);
            closure.push((guard, gate));
        }
        closure
    }
}

impl Gate {
    pub(super) fn count_passage(&self) {
        self.passages.fetch_add(1, Ordering::SeqCst);
    }

    pub(super) fn passages(&self) -> u64 {
        self.passages.load(Ordering::SeqCst)
    }

    pub(super) fn closings(&self) -> u64 {
        self.closings.load(Ordering::SeqCst)
    }
}
