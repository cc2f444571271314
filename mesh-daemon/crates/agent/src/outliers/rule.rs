//! When a task is ejected, and when it returns. Pure; see docs/design/sick-replicas.md.
//!
//! The invariant: what clients do can only have a task examined. It is ejected for what its node then finds in it, and only while at least
//! half of its service is above suspicion.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mesh_datapath::responses::{Responses, time_of};
use mesh_model::ailment::Ailment;

/// A task is examined if it has answered nobody for so long, and for [`STALL_FACTOR`] times as long as its answers take.
const STALL_DELAY: Duration = Duration::from_millis(400);
const STALL_FACTOR: u32 = 4;
/// An examination that ends sooner is not worth telling the other nodes.
const SUSPICION_DELAY: Duration = Duration::from_millis(200);
/// A suspicion outlasts its examination by so much. Overloaded tasks do not all recover at once.
const SUSPICION_MEMORY: Duration = Duration::from_secs(5);
/// The first and the longest pause after an examination that found nothing, and likewise the least time for which a task is sick. Each
/// doubles while such events follow one another within [`HISTORY`].
const PERIOD: (Duration, Duration) = (Duration::from_secs(1), Duration::from_mins(1));
const HISTORY: Duration = Duration::from_mins(2);
/// The longest pause between two examinations of a sick task. It grows with the sickness.
const MAX_RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// What a node tells the others of a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Doubt {
    Suspect,
    Sick(Ailment),
}

/// The sick tasks that get no new clients, of a service in which so many `serve`. `suspects` counts its other doubted ones.
pub(crate) fn ejected<T>(sick: BTreeSet<T>, suspects: usize, serve: usize) -> BTreeSet<T> {
    if 2 * (sick.len() + suspects) <= serve { sick } else { BTreeSet::new() }
}

/// A period that doubles.
#[derive(Default)]
struct Backoff {
    period: Duration,
    ends_at: Duration,
}

impl Backoff {
    fn start(&mut self, now: Duration) {
        let is_repeated = now < self.ends_at + HISTORY;
        self.period = if is_repeated { 2 * self.period } else { Duration::ZERO }.clamp(PERIOD.0, PERIOD.1);
        self.ends_at = now + self.period;
    }
}

/// The counts of a port when they were last looked at.
#[derive(Default)]
struct Progress {
    answered: u64,
    answered_at: Duration,
    refused: u64,
}

/// An examination that is under way.
#[derive(Clone, Copy)]
struct Examination {
    port: u16,
    began_at: Duration,
}

/// What a node knows of one of its tasks. Times count from boot.
#[derive(Default)]
pub(super) struct Record {
    ports: BTreeMap<u16, Progress>,
    examination: Option<Examination>,
    /// With the time at which it was found.
    ailment: Option<(Ailment, Duration)>,
    examined_at: Duration,
    suspect_until: Duration,
    rest: Backoff,
    ejection: Backoff,
}

impl Record {
    /// Takes what the data path has seen at each port of the service. Returns a port at which the task is to be examined now.
    pub(super) fn observe(&mut self, ports: &BTreeMap<u16, Vec<Responses>>, now: Duration) -> Option<u16> {
        self.ports.retain(|port, _| ports.contains_key(port));
        let (is_free, mut suspicious) = (self.examination.is_none() && now >= self.rest.ends_at, None);
        for (port, links) in ports {
            let progress = self.ports.entry(*port).or_default();
            let (answered, refused) =
                (links.iter().map(|it| it.answered).sum(), links.iter().map(|it| it.refused).sum());
            if std::mem::replace(&mut progress.answered, answered) != answered {
                progress.answered_at = now;
            }
            let silence = now.saturating_sub(progress.answered_at);
            let has_refused = is_free && std::mem::replace(&mut progress.refused, refused) < refused;
            if is_free && (has_refused || links.iter().any(|link| stalls(link, silence, now))) {
                suspicious = Some(*port);
            }
        }
        let port = match self.ailment {
            Some((ailment, since)) => {
                let interval = (now.saturating_sub(since) / 8).min(MAX_RECHECK_INTERVAL);
                let is_due = now >= self.ejection.ends_at.max(self.examined_at + interval);
                (self.examination.is_none() && is_due).then_some(ailment.port)
            }
            None => suspicious,
        }?;
        self.examination = Some(Examination { port, began_at: now });
        Some(port)
    }

    /// Takes what the examination has found.
    pub(super) fn conclude(&mut self, found: Option<Ailment>, now: Duration) {
        let Some(Examination { port, began_at }) = self.examination.take() else { return };
        let has_answered = self.ports.get(&port).is_none_or(|progress| progress.answered_at > began_at);
        match (found.filter(|_| !has_answered), self.ailment) {
            (Some(ailment), Some((_, since))) => self.ailment = Some((ailment, since)),
            (Some(ailment), None) => {
                self.ejection.start(now);
                self.ailment = Some((ailment, now));
            }
            (None, earlier) => {
                self.rest.start(now);
                self.ailment = None;
                if earlier.is_none() && now >= began_at + SUSPICION_DELAY {
                    self.suspect_until = now + SUSPICION_MEMORY;
                }
            }
        }
        self.examined_at = now;
    }

    pub(super) fn doubt(&self, now: Duration) -> Option<Doubt> {
        let is_examined = self.examination.is_some_and(|it| now >= it.began_at + SUSPICION_DELAY);
        let suspect = (is_examined || now < self.suspect_until).then_some(Doubt::Suspect);
        self.ailment.map(|(ailment, _)| Doubt::Sick(ailment)).or(suspect)
    }
}

fn stalls(Responses { waits, .. }: &Responses, silence: Duration, now: Duration) -> bool {
    let micros = |time: u32| Duration::from_micros(time.into());
    micros(waits.age(time_of(now))).min(silence) > STALL_DELAY.max(STALL_FACTOR * micros(waits.recent.max(waits.usual)))
}
