//! The logs that a node keeps of tasks whose containers it has removed.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::id::{ServiceId, TaskId};

/// The task that has written a log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogAuthor {
    /// Its id.
    pub task: TaskId,
    /// Its name without that id, as `web.1`.
    pub slot: String,
    /// The id of its service.
    pub service_id: ServiceId,
    /// The name of its service.
    pub service_name: String,
    /// The name of its stack; empty if it has none.
    pub stack: String,
}

/// A log that has outlasted its container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptLog {
    /// Whose it is.
    pub author: LogAuthor,
    /// No line is older.
    pub begun_at: Timestamp,
    /// No line is newer.
    pub ended_at: Timestamp,
}

/// The tasks whose logs a client wants.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LogScope {
    /// Those of this service.
    Service(ServiceId),
    /// Those of all services that have had this name.
    RemovedService(String),
    /// Those of all services of this stack.
    Stack(String),
}

impl LogScope {
    /// Whether it has the tasks of a service with this id and name, in this stack.
    #[must_use]
    pub fn includes(&self, service_id: ServiceId, service_name: &str, stack: &str) -> bool {
        match self {
            Self::Service(id) => *id == service_id,
            Self::RemovedService(name) => name == service_name,
            Self::Stack(name) => name == stack,
        }
    }
}

impl LogAuthor {
    /// None for a task without a service.
    #[must_use]
    pub fn of(task: &super::task::Task) -> Option<Self> {
        let name = task.name();
        Some(Self {
            task: task.id,
            slot: TaskId::split_name(&name).map_or(name.as_str(), |(slot, _)| slot).to_owned(),
            service_id: task.service_id?,
            service_name: task.service_name.clone(),
            stack: task.service_labels.get(super::service::STACK_LABEL).cloned().unwrap_or_default(),
        })
    }

    /// Whether a client that asks for `scope` wants its log.
    #[must_use]
    pub fn is_in(&self, scope: &LogScope) -> bool {
        scope.includes(self.service_id, &self.service_name, &self.stack)
    }
}
