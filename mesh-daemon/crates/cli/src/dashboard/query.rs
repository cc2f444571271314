//! A question that is put to the daemon again and again, in a thread of its own, and whose answers expire.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::{Error, Result};
use jiff::Timestamp;

/// The time from a failure to the next question.
const FAILURE_BACKOFF: Duration = Duration::from_secs(1);

/// A time by both clocks: the monotonic one stands still while a laptop sleeps, and the other one may be set back.
#[derive(Clone, Copy)]
pub(super) struct Moment(Instant, Timestamp);

/// An answer is as old as its question, because the daemon may have read its state at any time since.
struct Answer<T> {
    result: Result<T>,
    asked_at: Moment,
    received_at: Moment,
}

pub(super) struct RepeatedQuery<T> {
    /// The time from one answer to the next question.
    interval: Duration,
    /// An older answer counts as none.
    max_age: Duration,
    /// The thread ends by the client's timeout, also if nobody awaits its answer any more.
    question: Option<(Receiver<Answer<T>>, Moment)>,
    last: Option<Answer<T>>,
    before: Option<Answer<T>>,
}

impl Moment {
    pub(super) fn now() -> Self {
        Self(Instant::now(), Timestamp::now())
    }

    pub(super) fn age(self) -> Duration {
        self.0.elapsed().max(Timestamp::now().duration_since(self.1).try_into().unwrap_or_default())
    }
}

impl<T: Send + 'static> RepeatedQuery<T> {
    pub(super) fn new(interval: Duration, max_age: Duration) -> Self {
        Self { interval, max_age, question: None, last: None, before: None }
    }

    /// Takes an answer that has come, and asks again if it is time.
    pub(super) fn refresh(&mut self, ask: impl FnOnce() -> Result<T> + Send + 'static) {
        self.wait(Duration::ZERO);
        let is_due = |last: &Answer<T>| {
            last.received_at.age() >= if last.result.is_ok() { self.interval } else { FAILURE_BACKOFF }
        };
        if self.last.as_ref().is_none_or(is_due) {
            self.ask_now(ask);
        }
    }

    /// Asks, unless a question is open.
    pub(super) fn ask_now(&mut self, ask: impl FnOnce() -> Result<T> + Send + 'static) {
        self.question.get_or_insert_with(|| {
            let ((sender, receiver), asked_at) = (mpsc::channel(), Moment::now());
            std::thread::spawn(move || sender.send(Answer { result: ask(), asked_at, received_at: Moment::now() }));
            (receiver, asked_at)
        });
    }

    /// Waits until the open question is answered, or is as old as `patience`.
    pub(super) fn wait(&mut self, patience: Duration) {
        if let Some((receiver, asked_at)) = &self.question {
            match receiver.recv_timeout(patience.saturating_sub(asked_at.age())) {
                Ok(answer) => {
                    self.last.take_if(|it| it.asked_at.age() > self.max_age);
                    (self.question, self.before) = (None, self.last.replace(answer));
                }
                Err(RecvTimeoutError::Disconnected) => self.question = None,
                Err(RecvTimeoutError::Timeout) => {}
            }
        }
    }

    /// For how long the open question has had no answer.
    pub(super) fn waited(&self) -> Option<Duration> {
        self.question.as_ref().map(|(_, asked_at)| asked_at.age())
    }

    /// The age of the last answer.
    pub(super) fn age(&self) -> Option<Duration> {
        self.last.as_ref().map(|last| last.asked_at.age())
    }

    /// The last answer, unless it has expired.
    pub(super) fn current(&self) -> Option<&T> {
        self.unexpired()?.result.as_ref().ok()
    }

    /// The answer before the last one, and the time between the two.
    pub(super) fn previous(&self) -> Option<(&T, Duration)> {
        let (before, last) = (self.before.as_ref()?, self.unexpired()?);
        Some((before.result.as_ref().ok()?, last.received_at.0 - before.received_at.0))
    }

    /// Why the last question has failed.
    pub(super) fn failure(&self) -> Option<&Error> {
        self.unexpired()?.result.as_ref().err()
    }

    /// A failure counts from its end: that of a timeout is old at once.
    fn unexpired(&self) -> Option<&Answer<T>> {
        let since = |last: &Answer<T>| if last.result.is_ok() { last.asked_at } else { last.received_at };
        self.last.as_ref().filter(|last| since(last).age() <= self.max_age)
    }
}

#[test]
fn an_answer_expires_also_while_the_machine_sleeps() {
    let mut query = RepeatedQuery::new(Duration::from_mins(1), Duration::from_mins(2));
    query.refresh(|| Ok(7));
    query.wait(Duration::from_mins(1));
    assert_eq!(query.current(), Some(&7));
    query.last.as_mut().unwrap().asked_at.1 -= Duration::from_mins(3);
    assert_eq!(query.current(), None);
}
