//! When a task that has left all lists gets its stop signal. Pure, and the same for an update, a scaling, a drain and a rebalancing.
//!
//! The task first serves those who still dial its own address, and then finishes its requests. It does neither unless new clients have
//! somewhere else to go: they would keep coming, and its successor may be waiting for its end.

use std::fmt;
use std::time::Duration;

use mesh_datapath::connections::Accepted;
use mesh_datapath::sleep::WAKE_TIMEOUT;
use mesh_model::https;
use mesh_model::meta::Labels;
use mesh_model::service::{DISCOVERY_LABEL, discovery_time, is_behind_traefik};

/// A task without connections that nobody has dialled for so long is idle.
const DIAL_MEMORY: Duration = Duration::from_mins(5);
/// A connection on which the task has sent last is idle after so long, at the earliest.
const QUIET_TIMEOUT: Duration = Duration::from_secs(5);
/// What a client has sent so long ago needs no answer: proxies give up by then.
const ANSWER_TIMEOUT: Duration = Duration::from_mins(1);
/// The last task of a site takes at most half of the time for which new requests wait. The rest is its successor's.
const LAST_TASK_TIMEOUT: Duration = Duration::from_secs(WAKE_TIMEOUT.as_secs() / 2);
/// A client that still takes turns with the task after so long reuses its connection, and waiting does not end that.
const REUSE_DELAY: Duration = Duration::from_secs(2);
/// For so long the signal waits for a moment between the requests of clients that reuse their connections.
const REUSE_TIMEOUT: Duration = Duration::from_secs(10);
/// A reused connection is between two requests once its answer has paused for so long. An answer may have pauses too, so the time
/// falls from this value to [`MIN_ANSWER_GAP`], and the longest pause comes first.
const MAX_ANSWER_GAP: Duration = Duration::from_millis(1280);
const MIN_ANSWER_GAP: Duration = Duration::from_millis(20);
const GAP_HALF_LIFE: Duration = Duration::from_millis(750);

/// Where the service's new clients go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cover {
    None,
    /// The clients wait until the service has woken again.
    Held,
    /// The requests of its sites wait in the proxy, but not for long.
    Proxy,
    OtherTasks,
}

/// A stopping task at one moment.
pub(crate) struct Usage {
    pub(crate) cover: Cover,
    /// The time since a task of another service last dialled this task's own address, and would not reach another task there.
    pub(crate) dialled_ago: Option<Duration>,
    /// Whether the task has been dialled only by proxies, which now reach other tasks at its address.
    pub(crate) is_substituted: bool,
    pub(crate) connections: Vec<Accepted>,
}

/// Why the signal waits, and for how long at most.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wait {
    Discovery(Duration),
    Requests(Duration),
}

impl fmt::Display for Wait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Discovery(limit) => {
                write!(f, "serves direct clients for up to {} s before it stops", limit.as_secs())
            }
            Self::Requests(limit) => write!(f, "finishes its requests for up to {} s before it stops", limit.as_secs()),
        }
    }
}

/// One task's stop.
#[derive(Clone, Copy)]
pub(crate) struct PlannedStop {
    /// See [`discovery_time`].
    discovery: [Duration; 2],
    /// Whether the service's labels say that a proxy lists the task. The first visitor in a while often comes right after a deployment.
    is_listed: bool,
    /// Whether the service's owner has asked for the time of discovery.
    always_waits: bool,
    grace: Duration,
    /// How long a request that has no answer yet may take. The proxy for sites sends no further ones, so patience costs nobody anything.
    patience: Duration,
    /// Whether no process handles the signal. Any other program knows better when a connection may end.
    pub(crate) is_abrupt: bool,
    /// When the task began to finish its requests.
    finishes_since: Duration,
}

impl PlannedStop {
    pub(crate) fn new(labels: &Labels, grace: Duration) -> Self {
        let is = |key: &str, word: &str| labels.get(key).is_some_and(|value| value.eq_ignore_ascii_case(word));
        let uses_vip = is("traefik.swarm.lbswarm", "true") || is("traefik.docker.lbswarm", "true");
        let (is_listed, always_waits) = (is_behind_traefik(labels) && !uses_vip, labels.contains_key(DISCOVERY_LABEL));
        Self {
            discovery: discovery_time(labels),
            is_listed,
            always_waits,
            grace,
            patience: if https::has_sites(labels) { grace.max(ANSWER_TIMEOUT) } else { grace },
            is_abrupt: false,
            finishes_since: Duration::ZERO,
        }
    }

    /// `now` counts from when the task left the lists. None: the signal is due.
    pub(crate) fn wait(&mut self, usage: &Usage, now: Duration) -> Option<Wait> {
        let [least, longest] = self.discovery;
        let is_dialled = |ago: Duration| {
            now < least && (ago < DIAL_MEMORY || !usage.connections.is_empty()) || now < longest && ago < QUIET_TIMEOUT
        };
        let is_listed = self.always_waits || self.is_listed && !usage.is_substituted;
        if usage.cover == Cover::OtherTasks && (is_listed && now < least || usage.dialled_ago.is_some_and(is_dialled)) {
            self.finishes_since = now;
            return Some(Wait::Discovery(longest));
        }
        let waited = now.saturating_sub(self.finishes_since);
        let any = |test: &dyn Fn(&Accepted) -> bool| usage.connections.iter().any(test);
        let (is_busy, limit) = match usage.cover {
            Cover::None => (false, self.grace),
            // The service fell asleep because it had no connection, so each of these has just come.
            Cover::Held => (any(&|_| true), self.grace),
            // The whole site waits, so an idle WebSocket is no reason.
            Cover::Proxy => (any(&|it| owes_answer(it) || it.sent_ago < QUIET_TIMEOUT), LAST_TASK_TIMEOUT),
            Cover::OtherTasks if any(&|it| owes_answer(it) && !is_reused(it, waited)) => (true, self.patience),
            Cover::OtherTasks => (any(&|it| self.is_in_use(it, waited)), self.grace),
        };
        (is_busy && waited < limit).then_some(Wait::Requests(limit))
    }

    /// Whether the agent is to end this connection [between two requests](Self::is_between_requests). A pool never pauses as a whole.
    pub(crate) fn retires(&self, connection: &Accepted, now: Duration) -> bool {
        self.is_abrupt && is_reused(connection, now.saturating_sub(self.finishes_since))
    }

    pub(crate) fn is_between_requests(&self, connection: &Accepted, now: Duration) -> bool {
        let halvings = now.saturating_sub(self.finishes_since + REUSE_DELAY).div_duration_f64(GAP_HALF_LIFE);
        let gap = MAX_ANSWER_GAP.mul_f64((-halvings).exp2()).max(MIN_ANSWER_GAP);
        !owes_answer(connection) && connection.sent_ago >= gap
    }

    fn is_in_use(&self, connection: &Accepted, waited: Duration) -> bool {
        let (owes, is_patient) = (owes_answer(connection), waited < REUSE_TIMEOUT);
        if is_reused(connection, waited) {
            return if self.is_abrupt { owes || is_patient } else { owes && is_patient };
        }
        // An answer may pause after its headers, or after a TLS handshake. The grace period says how long one can take.
        let may_pause = !connection.is_unused && connection.received_ago + REUSE_DELAY > waited;
        owes || connection.sent_ago
            < if may_pause { self.grace.clamp(QUIET_TIMEOUT, ANSWER_TIMEOUT) } else { QUIET_TIMEOUT }
    }
}

fn owes_answer(&Accepted { sent_ago, received_ago, has_backlog, .. }: &Accepted) -> bool {
    (has_backlog || received_ago < sent_ago) && sent_ago.min(received_ago) < ANSWER_TIMEOUT
}

fn is_reused(connection: &Accepted, waited: Duration) -> bool {
    connection.received_ago + REUSE_DELAY <= waited && connection.sent_ago < QUIET_TIMEOUT
}

#[cfg(test)]
mod tests {
    use super::*;

    /// For each second, the seconds since the last dial, or those since a connection last sent and received.
    type Dials = fn(u64) -> Option<u64>;
    type Connection = fn(u64) -> Option<[u64; 2]>;

    fn signal_at(cover: Cover, dials: Dials, connection: Connection) -> u64 {
        signal_of(PlannedStop::new(&Labels::new(), Duration::from_secs(30)), cover, dials, connection)
    }

    fn signal_of(mut stop: PlannedStop, cover: Cover, dials: Dials, connection: Connection) -> u64 {
        let accepted = |times: [u64; 2]| {
            let [sent_ago, received_ago] = times.map(Duration::from_secs);
            Accepted { client: [10, 0, 1, 9].into(), sent_ago, received_ago, has_backlog: false, is_unused: false }
        };
        let usage = |at| Usage {
            cover,
            dialled_ago: dials(at).map(Duration::from_secs),
            is_substituted: false,
            connections: Vec::from_iter(connection(at).map(accepted)),
        };
        (0..).find(|at| stop.wait(&usage(*at), Duration::from_secs(*at)).is_none()).unwrap()
    }

    #[test]
    fn a_task_of_a_site_ends_a_slow_request_and_the_last_one_lets_no_waiting_request_fail() {
        let labels = [(https::SITES_LABEL.to_owned(), "a.test:80".to_owned())].into();
        let cases: [(&str, Connection, [u64; 2]); 4] = [
            ("an idle WebSocket", |at| Some([at + 20, at + 21]), [0, 0]),
            ("a busy WebSocket", |at| Some([0, at]), [10, 15]),
            ("a slow request", |at| (at < 28).then_some([at + 1, at]), [28, 15]),
            ("an endless upload", |at| Some([at + 9, 0]), [60, 15]),
        ];
        for (what, connection, expected) in cases {
            let stop = PlannedStop::new(&labels, Duration::from_secs(10));
            let times = [Cover::OtherTasks, Cover::Proxy].map(|cover| signal_of(stop, cover, |_| None, connection));
            assert_eq!(times, expected, "{what}");
        }
    }

    #[test]
    fn a_task_that_a_proxy_lists_waits_even_if_nobody_has_dialled_it() {
        for (key, value, is_substituted, expected) in [
            ("traefik.enable", "true", false, 20),
            ("traefik.enable", "true", true, 0),
            ("traefik.enable", "false", false, 0),
            ("traefik.swarm.lbswarm", "true", false, 0),
            (DISCOVERY_LABEL, "50", true, 50),
        ] {
            let idle = Usage { cover: Cover::OtherTasks, dialled_ago: None, is_substituted, connections: Vec::new() };
            let mut stop = PlannedStop::new(&[(key.to_owned(), value.to_owned())].into(), Duration::ZERO);
            assert_eq!((0..).find(|at| stop.wait(&idle, Duration::from_secs(*at)).is_none()), Some(expected), "{key}");
        }
    }

    #[test]
    fn the_signal_waits_for_direct_clients_and_for_requests_and_never_for_ever() {
        let cases: [(&str, Dials, Connection, u64); 14] = [
            ("idle", |_| None, |_| None, 0),
            ("dialled long ago", |at| Some(at + 400), |_| None, 0),
            ("an idle pool", |_| None, |at| Some([at + 30, at + 31]), 0),
            ("an answer that pauses", |_| None, |at| (at < 15).then_some([at + 1, at + 2]), 15),
            ("an idle pool whose client sent last", |_| None, |at| Some([at + 91, at + 90]), 0),
            ("a slow request", |_| None, |at| (at < 17).then_some([at + 1, at]), 17),
            ("a stream", |_| None, |at| (at < 25).then_some([0, at]), 25),
            ("an endless upload", |_| None, |at| Some([at + 1, 0]), 30),
            ("a busy pool", |_| None, |_| Some([0, 0]), 2),
            ("a pool that always has a request", |_| None, |_| Some([1, 0]), 10),
            ("a proxy", |at| Some(at.saturating_sub(14)), |_| None, 20),
            ("a proxy's old connection", |at| Some(at + 9000), |at| Some([at + 30, at + 31]), 20),
            ("a slower proxy", |at| Some(at.saturating_sub(28)), |_| None, 33),
            ("a client that never learns", |_| Some(0), |at| Some([0, at]), 64),
        ];
        for (what, dials, connection, expected) in cases {
            assert_eq!(signal_at(Cover::OtherTasks, dials, connection), expected, "{what}");
            assert_eq!(signal_at(Cover::None, dials, connection), 0, "{what}, alone");
        }
        assert_eq!(signal_at(Cover::Held, |_| Some(0), |at| (at < 12).then_some([at, at])), 12);
    }
}
