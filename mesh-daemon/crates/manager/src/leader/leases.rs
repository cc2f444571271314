//! Removes the containers of `meshctl run` whose clients have gone.

use std::collections::BTreeMap;

use mesh_control::{Error, one_off};
use mesh_model::id::TaskId;
use mesh_model::one_off::{LEASE_TIMEOUT, RENEWAL_INTERVAL};
use mesh_model::state::TaskState;
use mesh_store::Key;
use tokio::time::Instant;

use super::term::{Duty, Next, Term, Wake};

/// The last count of renewals of each container, and when this leader has first seen it. A new leader gives each a whole lease.
#[derive(Default)]
pub(super) struct Leases(BTreeMap<TaskId, (u64, Instant)>);

impl Duty for Leases {
    const NAME: &str = "remove one-off containers without a client";
    const WAKE: Wake = Wake { at_change: |_| false, after: RENEWAL_INTERVAL };

    async fn pass(&mut self, term: &Term) -> Result<Next, Error> {
        let view = term.store.view();
        let leased = view.tasks().by_key(Key::OneOff).filter(|task| task.desired_state < TaskState::Remove);
        let seen = leased.filter_map(|task| {
            let renewals = task.one_off?.renewals;
            let unchanged = self.0.get(&task.id).filter(|(before, _)| *before == renewals);
            Some((task.id, unchanged.copied().unwrap_or((renewals, Instant::now()))))
        });
        self.0 = seen.collect();
        for (id, _) in self.0.iter().filter(|(_, (_, since))| since.elapsed() >= LEASE_TIMEOUT) {
            tracing::info!(task = %id, "the client of a one-off container has gone; removing it");
            term.write(|tx| one_off::end(tx, *id)).await?;
        }
        Ok(Next::Wait)
    }
}
