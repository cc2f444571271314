//! Posts the troubles that the store shows, and records what the receiver knows, so that the next leader repeats nothing.

use mesh_control::Error;
use mesh_model::cluster::Cluster;
use mesh_model::notifications::Receiver;
use mesh_notifications::{Courier, POLL_INTERVAL, troubles};

use super::term::{Duty, Next, Term, Wake};

/// The duty to tell the receiver. It goes by its own memory, because a leader whose disk is full can store nothing.
#[derive(Default)]
pub(super) struct Notifier(Option<Posting>);

struct Posting {
    receiver: Receiver,
    courier: Courier,
    failure: String,
}

impl Duty for Notifier {
    const NAME: &str = "record the notifications";
    const WAKE: Wake = Wake { at_change: |_| false, after: POLL_INTERVAL };

    async fn pass(&mut self, term: &Term) -> Result<Next, Error> {
        let view = &term.store.view();
        // The swarm that a recovery has replaced is down on purpose.
        let cluster = view.cluster().filter(|_| view.nodes().iter().all(|node| node.replaced_by.is_none()));
        let Some((receiver, stored)) =
            cluster.and_then(|cluster| cluster.receiver().zip(cluster.notifications.as_ref()))
        else {
            self.0 = None;
            return Ok(Next::Wait);
        };
        self.0.take_if(|posting| posting.receiver != receiver);
        let begin = || Posting { receiver, courier: Courier::new(&stored.open), failure: stored.failure.clone() };
        let Posting { receiver, courier, failure } = self.0.get_or_insert_with(begin);
        if let Some(news) = courier.observe(&troubles::observe(view, term.clock.now())) {
            term.confirmed_view().await?;
            let posted = courier.deliver(receiver, news, |reported| troubles::ending(view, reported)).await;
            *failure = posted.err().map(|error| error.to_string()).unwrap_or_default();
            if !failure.is_empty() {
                tracing::warn!(error = failure, "failed to post a notification; retrying");
            }
        }
        let open = courier.open();
        if let Some(cluster) = cluster.filter(|_| (&open, &*failure) != (&stored.open, &stored.failure)) {
            let record = |cluster: &mut Cluster| {
                if let Some(stored) = cluster.notifications.as_mut().filter(|stored| stored.url == receiver.url) {
                    (stored.open, stored.failure) = (open.clone(), failure.clone());
                }
            };
            term.write(|tx| Ok(tx.modify::<Cluster>(cluster.id, record)?)).await?;
        }
        Ok(Next::Wait)
    }
}
