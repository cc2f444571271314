//! An agent for simulations: the real session with the managers, and tasks that are as they are wanted at once.

use std::sync::Arc;

use tokio::sync::{mpsc, watch};

use super::reporter::Outbox;
use super::session::{Managers, Session, Told};
use super::{Shown, TOLD_QUEUE};
use crate::model::assignment::{Announcement, OwnNode, Picture};
use crate::model::state::TaskState;
use crate::model::task::TaskStatus;

/// Runs until it is dropped, and passes on what the leader says of the node's role.
pub(crate) async fn run(managers: Arc<dyn Managers>, announcement: Announcement, own: mpsc::Sender<OwnNode>) {
    let (outbox, announcement, applied) = (Outbox::default(), watch::Sender::new(announcement), watch::Sender::new(0));
    let (told, mut telling) = mpsc::channel(TOLD_QUEUE);
    let session = Session {
        managers,
        announcement: announcement.subscribe(),
        outbox: outbox.clone(),
        applied: applied.subscribe(),
        told,
        leader: watch::Sender::new(None),
        shown: Shown::default(),
        strange: 0,
        name: String::new(),
        version: 0,
    };
    let obey = async {
        let mut picture = Picture::default();
        while let Some(told) = telling.recv().await {
            match told {
                Told::Anew => picture = Picture::default(),
                Told::Change(version, batch, _) => {
                    picture.apply(batch);
                    for task in picture.tasks.values().map(|assigned| &assigned.task) {
                        let state = task.desired_state.min(TaskState::Shutdown);
                        if task.status.state < state {
                            outbox.put(task.id, TaskStatus { state, ..TaskStatus::default() });
                        }
                    }
                    applied.send_replace(version);
                }
                Told::Own(body) => drop(own.send(serde_json::from_slice(&body).unwrap()).await),
                Told::Keys(_) | Told::Renew(..) | Told::Invitation(..) => {}
            }
        }
    };
    tokio::join!(session.run(), obey);
}
