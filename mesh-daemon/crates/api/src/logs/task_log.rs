//! Reads the log of one task from its node, in whole lines.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use jiff::SignedDuration;
use mesh_model::id::{NodeId, TaskId};
use mesh_model::state::TaskState;
use mesh_requests::logs::Output;

use super::merge::Source;
use super::sources::TaskLog;
use crate::http::error::Error;
use crate::{ApiContext, LogLine, LogOptions};

/// Delay before reopening a broken log stream.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Both runtimes store a longer line in parts, which end at a whole character.
const MIN_PART_BYTES: usize = (16 << 10) - 3;
/// A longer line stays in parts.
const MAX_LINE_BYTES: usize = 1 << 20;

/// First what the task has written, then what it writes if the options follow it. That resumes after the last line when its
/// node is reachable again.
pub(super) fn read(api: &Arc<ApiContext>, log: &TaskLog, options: &LogOptions) -> Source {
    let options = LogOptions { follow: options.follow && log.ended_at.is_none(), ..options.clone() };
    let (output, begun) = Default::default();
    let reader = Reader {
        api: Arc::clone(api),
        task: log.task,
        node: log.node,
        options,
        step: Step::Past,
        output,
        begun,
        is_unreachable: false,
    };
    stream::unfold(reader, async |mut reader| reader.next().await.map(|item| (item, reader))).boxed()
}

struct Reader {
    api: Arc<ApiContext>,
    task: TaskId,
    node: Option<NodeId>,
    options: LogOptions,
    step: Step,
    output: Option<BoxStream<'static, LogLine>>,
    /// The parts so far of a long line, of either output.
    begun: VecDeque<LogLine>,
    /// Whether the client has been notified that the node is unreachable.
    is_unreachable: bool,
}

/// What is to be done once no stream is open.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    Past,
    Mark,
    Follow,
    Retry,
    End,
}

impl Reader {
    async fn next(&mut self) -> Option<Option<LogLine>> {
        loop {
            while let Some(output) = &mut self.output {
                let Some(part) = output.next().await else { break };
                self.options.since = part.at.checked_add(SignedDuration::from_nanos(1)).ok();
                self.options.tail = None;
                if let Some(line) = join(&mut self.begun, part) {
                    return Some(Some(line));
                }
            }
            self.output = None;
            let step = self.step;
            self.step = match step {
                Step::Past if self.options.follow => Step::Mark,
                Step::Mark => Step::Follow,
                Step::Follow => Step::Retry,
                Step::Retry if self.may_log_more() => Step::Retry,
                Step::Past | Step::Retry | Step::End => Step::End,
            };
            match step {
                Step::Past | Step::Follow => {}
                Step::Mark => return Some(None),
                Step::Retry if self.step == Step::Retry => tokio::time::sleep(RETRY_DELAY).await,
                Step::Retry | Step::End => return self.begun.pop_front().map(Some),
            }
            if let Some(notice) = self.open(LogOptions { follow: step != Step::Past, ..self.options.clone() }).await {
                return Some(Some(notice));
            }
        }
    }

    /// Reports a new error as a log line of this task, so that the logs of other nodes keep flowing.
    async fn open(&mut self, options: LogOptions) -> Option<LogLine> {
        let stored = || self.api.store().ok()?.view().tasks().get(self.task)?.node_id;
        let opened = match self.node.or_else(stored) {
            Some(node) => self.api.peers.logs(node, self.task, options).await,
            None => Err(Error::internal(format!("task {} has no node yet", self.task))),
        };
        let was_unreachable = std::mem::replace(&mut self.is_unreachable, opened.is_err());
        let error = opened.map(|output| self.output = Some(output)).err().filter(|_| !was_unreachable)?;
        Some(LogLine { at: self.api.node.now(), output: Output::Notice, bytes: format!("{error}\n").into() })
    }

    fn may_log_more(&self) -> bool {
        let task = self.api.store().ok().and_then(|store| store.view().tasks().get(self.task).cloned());
        task.is_some_and(|task| !task.status.state.is_terminal() && task.desired_state <= TaskState::Complete)
    }
}

/// Adds a part to its line, and returns the line once it is whole.
fn join(begun: &mut VecDeque<LogLine>, part: LogLine) -> Option<LogLine> {
    let goes_on = part.bytes.len() >= MIN_PART_BYTES && !part.bytes.ends_with(b"\n");
    let line = match begun.iter().position(|line| line.output == part.output).and_then(|at| begun.remove(at)) {
        Some(line) => LogLine { bytes: [line.bytes, part.bytes].concat().into(), ..line },
        None => part,
    };
    if goes_on && line.bytes.len() < MAX_LINE_BYTES {
        begun.push_back(line);
        return None;
    }
    Some(line)
}
