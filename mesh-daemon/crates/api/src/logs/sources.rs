//! The logs that a request reads, and which of them can share a stream. Pure.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use jiff::Timestamp;
use mesh_model::id::{NodeId, ServiceId, TaskId};
use mesh_model::kept_log::{KeptLog, LogAuthor};
use mesh_model::task::Task;

/// The log of a task, which the store may have forgotten.
#[derive(Clone, Debug)]
pub(super) struct TaskLog {
    pub(super) task: TaskId,
    pub(super) node: Option<NodeId>,
    pub(super) service: Option<ServiceId>,
    /// As `web.1`.
    pub(super) slot: String,
    pub(super) begun_at: Timestamp,
    /// None while the task may write more.
    pub(super) ended_at: Option<Timestamp>,
}

impl TaskLog {
    pub(super) fn of_task(task: &Task) -> Self {
        Self {
            task: task.id,
            node: task.node_id,
            service: task.service_id,
            slot: LogAuthor::of(task).map_or_else(|| task.name(), |author| author.slot),
            begun_at: task.meta.created_at,
            ended_at: task.status.state.is_terminal().then_some(task.status.timestamp),
        }
    }

    pub(super) fn of_kept(node: NodeId, KeptLog { author, begun_at, ended_at }: KeptLog) -> Self {
        let (task, service) = (author.task, Some(author.service_id));
        Self { task, node: Some(node), service, slot: author.slot, begun_at, ended_at: Some(ended_at) }
    }
}

/// Puts logs that follow each other in time into one lane, whose logs are read in turn. So a request needs only as many streams as
/// tasks have run at once, however many have ended.
pub(super) fn lanes(mut logs: Vec<TaskLog>) -> Vec<Vec<TaskLog>> {
    logs.sort_by_key(|log| log.begun_at);
    let mut lanes = Vec::<Vec<TaskLog>>::new();
    let mut ends = BinaryHeap::<Reverse<(Timestamp, usize)>>::new();
    for log in logs {
        let is_free = ends.peek().is_some_and(|Reverse((end, _))| *end < log.begun_at);
        let free = is_free.then(|| ends.pop()).flatten().map(|Reverse((_, number))| number);
        let number = free.unwrap_or(lanes.len());
        ends.extend(log.ended_at.map(|end| Reverse((end, number))));
        match lanes.get_mut(number) {
            Some(lane) => lane.push(log),
            None => lanes.push(vec![log]),
        }
    }
    lanes
}

#[test]
fn logs_share_a_lane_only_if_one_has_ended_before_the_next_has_begun() {
    let time = |second| Timestamp::from_second(second).unwrap();
    let spans = [(0, Some(5)), (4, Some(9)), (6, None), (10, Some(11)), (12, None), (13, None)];
    let logs = (1..).zip(spans).map(|(number, (begun, ended))| TaskLog {
        task: TaskId::from_u128(number),
        node: None,
        service: None,
        slot: String::new(),
        begun_at: time(begun),
        ended_at: ended.map(time),
    });
    let tasks = lanes(logs.collect()).into_iter().map(|lane| Vec::from_iter(lane.iter().map(|log| log.task.to_u128())));
    assert_eq!(Vec::from_iter(tasks), [vec![1, 3], vec![2, 4, 5], vec![6]]);
}
