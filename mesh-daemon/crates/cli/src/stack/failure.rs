//! Explains why a service has failed: the error of its last task that has one, uncut, and that task's last log lines.

use super::super::client::{Client, filters};
use super::super::task::log_tail;
use super::service_change::Submitted;
use crate::types::Task;

const LOG_LINES: usize = 10;

/// Appends to `why` what the tasks since this deployment tell. What cannot be read is left out.
pub(super) fn explain(client: &Client, service: &Submitted, why: &str) -> String {
    let tasks: Vec<Task> = client.get(&format!("/tasks{}", filters(&[("service", &service.id)]))).unwrap_or_default();
    let has_ended = |task: &Task| ["failed", "rejected", "complete"].contains(&task.status.state.as_str());
    // An update touches the tasks of a job's earlier runs too.
    let run = |task: &Task| task.job_iteration.as_ref().map(|it| it.index);
    let last_run = tasks.iter().map(run).max().flatten();
    let is_telling = |task: &&Task| {
        (has_ended(task) && run(task) == last_run && task.version.index > service.baseline)
            || why.contains(task.status.err.as_str()) && !task.status.err.is_empty()
    };
    let Some(task) = tasks.iter().filter(is_telling).max_by_key(|task| task.version.index) else {
        return why.to_owned();
    };
    let mut text = why.trim_end().to_owned();
    if !why.contains(task.status.err.trim_end()) {
        text += &format!(": {}", task.status.err.trim_end());
    }
    let log = log_tail(client, task, LOG_LINES).unwrap_or_default();
    // The task's node may be down, which leaves no doubt about the failure.
    client.take_doubt();
    for line in String::from_utf8_lossy(&log).lines() {
        text += &format!("\n    | {}", line.replace(|letter: char| letter.is_control() && letter != '\t', ""));
    }
    text
}
