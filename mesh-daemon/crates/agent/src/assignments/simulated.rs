//! An agent for simulations: the session is real, and tasks reach their desired state at once.

use std::sync::Arc;

use mesh_model::assignment::{Announcement, Assignments, NodeRecord};
use mesh_model::state::TaskState;
use mesh_model::task::TaskStatus;
use tokio::sync::{mpsc, watch};

use crate::SESSION_QUEUE;
use crate::session::managers::Managers;
use crate::session::reporter::StatusReporter;
use crate::session::{Session, SessionMessage};

/// Runs until dropped, forwarding the node records that the leader sends.
pub async fn run(managers: Arc<dyn Managers>, announcement: Announcement, own: mpsc::Sender<NodeRecord>) {
    let (reporter, announcement, applied) =
        (StatusReporter::default(), watch::Sender::new(announcement), watch::Sender::new(0));
    let (messages, mut incoming) = mpsc::channel(SESSION_QUEUE);
    let published = watch::Sender::<Assignments>::default();
    let session = Session {
        announcement: announcement.subscribe(),
        reporter: reporter.clone(),
        applied: applied.subscribe(),
        assignments: published.subscribe(),
        ..Session::new(managers, messages)
    };
    let apply = async {
        let mut assignments = Assignments::default();
        while let Some(message) = incoming.recv().await {
            match message {
                SessionMessage::Reset => assignments = Assignments::default(),
                SessionMessage::Change(version, batch, _) => {
                    assignments.apply(batch);
                    published.send_replace(assignments.clone());
                    for task in assignments.tasks.values().map(|assigned| &assigned.task) {
                        let state = task.desired_state.min(TaskState::Shutdown);
                        if task.status.state < state {
                            reporter.put(task.id, TaskStatus { state, ..TaskStatus::default() });
                        }
                    }
                    applied.send_replace(version);
                }
                SessionMessage::NodeRecord(body) => {
                    let Ok(record) = serde_json::from_slice(&body) else { continue };
                    drop(own.send(record).await);
                }
                SessionMessage::Keys(_) | SessionMessage::Renew(..) | SessionMessage::Invitation(..) => {}
            }
        }
    };
    tokio::join!(session.run(), apply);
}
