//! Tells a receiver when something in the swarm breaks, and when it has healed. See docs/design/notifications.md.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `troubles` | what is wrong now, each cause once; pure |
//! | `ledger` | which of that is news, so that flapping gives no flood; pure |
//! | `webhook` | the message, and its way to the receiver |
//!
//! A [`Courier`] joins the last two. The leader has one for the troubles in the store, and each node one for the loss of the leader.

mod ledger;
pub mod troubles;
pub mod webhook;

use std::time::Duration;

use mesh_model::notifications::{Receiver, Reported};
use tokio::time::Instant;

use self::ledger::Ledger;
pub use self::ledger::{News, Observation, Trouble};
use self::webhook::PostError;

/// How often a courier is to be shown the troubles.
pub const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The least time between two messages. It doubles with each that fails, because a receiver that is slow may have shown it all the same.
const MESSAGE_INTERVAL: Duration = Duration::from_secs(5);
const MAX_BACKOFF: Duration = Duration::from_mins(5);

/// Brings the news to the receiver.
pub struct Courier {
    ledger: Ledger,
    pause: Duration,
    next_message_at: Instant,
}

impl Courier {
    /// One that goes on where the receiver knows of these troubles.
    #[must_use]
    pub fn new(open: &[Reported]) -> Self {
        Self { ledger: Ledger::new(open), pause: MESSAGE_INTERVAL, next_message_at: Instant::now() }
    }

    /// What is to be posted now, if anything.
    pub fn observe(&mut self, observation: &Observation) -> Option<News> {
        let now = Instant::now();
        self.ledger.observe(observation, now).filter(|_| now >= self.next_message_at)
    }

    /// Posts the news as one message. `ending` words the end of a trouble.
    ///
    /// # Errors
    ///
    /// The receiver has not taken it. It is then news again after a pause, for as long as it is true.
    pub async fn deliver(
        &mut self,
        receiver: &Receiver,
        news: News,
        ending: impl Fn(&Reported) -> String,
    ) -> Result<(), PostError> {
        let broken = news.broken.iter().map(|(_, trouble)| format!("BROKEN: {}", trouble.text));
        let healed = news.healed.iter().map(|reported| format!("Healed: {}", ending(reported)));
        let posted = webhook::post(receiver, &Vec::from_iter(broken.chain(healed))).await;
        if posted.is_ok() {
            self.ledger.note_delivery(news, Instant::now());
        }
        self.pause = if posted.is_ok() { MESSAGE_INTERVAL } else { MAX_BACKOFF.min(2 * self.pause) };
        self.next_message_at = Instant::now() + self.pause;
        posted
    }

    /// The troubles that the receiver knows of.
    #[must_use]
    pub fn open(&self) -> Vec<Reported> {
        self.ledger.open()
    }
}
