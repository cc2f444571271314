//! Watches the swarm while a page asks for it. It answers the page within about a second whatever the daemon does, so that the page can
//! tell a silent daemon from a silent `meshctl dashboard`.

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};

use super::daemon::Daemon;
use super::picture;
use super::query::RepeatedQuery;
use super::records::Records;
use super::surveys::Surveys;

/// All tabs share one reading of the records for so long.
const RECORDS_INTERVAL: Duration = Duration::from_secs(1);
/// A later answer goes into the page's next picture.
const PATIENCE: Duration = Duration::from_secs(1);
/// After this time without an answer, the page is told that the daemon is silent.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Observer {
    /// They never expire: the page gets their age, and shows it.
    records: RepeatedQuery<Records>,
    surveys: Surveys,
}

impl Default for Observer {
    fn default() -> Self {
        Self { records: RepeatedQuery::new(RECORDS_INTERVAL, Duration::MAX), surveys: Surveys::default() }
    }
}

impl Observer {
    /// The picture with its age in milliseconds, or the problem that keeps it from being renewed. Neither before the first answer.
    pub(super) fn report(&mut self, daemon: &Arc<Daemon>) -> Value {
        self.records.wait(Duration::ZERO);
        let (asked, stacks) = (Arc::clone(daemon), self.records.current().map(|it| it.stacks.clone()));
        self.records.refresh(move || {
            Records::read(&asked.client(), stacks.unwrap_or_default()).inspect_err(|error| asked.reconnect_after(error))
        });
        self.records.wait(PATIENCE);
        if let Some(error) = self.records.failure() {
            // What the nodes have said before an outage, and the failures during it, are of no use afterwards.
            self.surveys = Surveys::default();
            return json!({ "problem": daemon.explain(error) });
        }
        if self.records.waited().is_some_and(|waited| waited > SILENCE_TIMEOUT) {
            return json!({ "problem": daemon.silence() });
        }
        let Some(records) = self.records.current() else { return json!({}) };
        self.surveys.refresh(&daemon.client(), records);
        self.surveys.wait(PATIENCE);
        let picture = picture::render(daemon, records, &self.surveys);
        json!({ "picture": picture, "age": self.records.age().map(|age| age.as_millis()) })
    }
}
