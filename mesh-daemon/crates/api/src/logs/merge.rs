//! Merges the logs of several tasks in order of time.
//!
//! A line is held back until each task has shown its next one or the end of what it had written before the request. Later
//! lines are passed on as they come.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::{BoxStream, FuturesUnordered};
use jiff::Timestamp;
use tokio::time::Instant;

use crate::LogLine;

/// How long the lines of other tasks wait for one whose node is silent.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);

/// The lines of a task. `None` marks the end of those that it had written before the request.
pub(super) type Source = BoxStream<'static, Option<LogLine>>;

/// The next item of a source, if it has one, with the source and its number.
type Read = (Option<Option<LogLine>>, Source, usize);

#[derive(Default)]
pub(super) struct Merge {
    /// The next line of each source that has one.
    heads: BTreeMap<(Timestamp, usize), (LogLine, Source)>,
    reads: FuturesUnordered<BoxFuture<'static, Read>>,
    /// The sources that have not reached their mark.
    behind: BTreeSet<usize>,
    /// Those of them whose next line is still missing.
    awaited: BTreeSet<usize>,
    deadline: Option<Instant>,
    added: usize,
}

impl Merge {
    pub(super) fn add(&mut self, source: Source) {
        self.added += 1;
        self.behind.insert(self.added);
        self.read(source, self.added);
    }

    pub(super) fn sources(&self) -> usize {
        self.heads.len() + self.reads.len()
    }

    /// None once all sources have ended. Cancelling it loses nothing.
    pub(super) async fn next(&mut self) -> Option<LogLine> {
        loop {
            if self.awaited.is_empty()
                && let Some(((_, number), (line, source))) = self.heads.pop_first()
            {
                self.read(source, number);
                return Some(line);
            }
            let read = if self.heads.is_empty() {
                Ok(self.reads.next().await)
            } else {
                let deadline = *self.deadline.get_or_insert_with(|| Instant::now() + SILENCE_TIMEOUT);
                tokio::time::timeout_at(deadline, self.reads.next()).await
            };
            let Ok(read) = read else {
                self.awaited.clear();
                self.deadline = None;
                continue;
            };
            let (item, source, number) = read?;
            if self.awaited.remove(&number) {
                self.deadline = None;
            }
            match item {
                Some(Some(line)) => drop(self.heads.insert((line.at, number), (line, source))),
                Some(None) => {
                    self.behind.remove(&number);
                    self.read(source, number);
                }
                None => drop(self.behind.remove(&number)),
            }
        }
    }

    fn read(&mut self, mut source: Source, number: usize) {
        self.awaited.extend(self.behind.get(&number));
        self.reads.push(Box::pin(async move { (source.next().await, source, number) }));
    }
}

#[tokio::test(start_paused = true)]
async fn lines_come_in_order_of_time_and_a_silent_task_holds_them_up_only_once() {
    use futures_util::stream;
    let source = |seconds: &'static [i64], pause| {
        stream::iter(seconds).then(move |second| async move {
            tokio::time::sleep(Duration::from_secs(pause)).await;
            let at = Timestamp::from_second(*second).unwrap();
            Some(LogLine { at, output: mesh_requests::logs::Output::Stdout, bytes: "".into() })
        })
    };
    let (mut merge, begun) = (Merge::default(), Instant::now());
    merge.add(source(&[1, 4, 5], 0).boxed());
    merge.add(source(&[2, 3], 1).chain(stream::iter([None])).chain(source(&[9], 60)).boxed());
    merge.add(stream::pending().boxed());
    for expected in [1, 2, 3, 4, 5] {
        assert_eq!(merge.next().await.unwrap().at.as_second(), expected);
    }
    assert!(begun.elapsed() < 2 * SILENCE_TIMEOUT);
    assert_eq!(merge.next().await.unwrap().at.as_second(), 9);
}
