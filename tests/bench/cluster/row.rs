//! A result row: the measurement, its goal, and Swarm's figure.

use std::time::Duration;

use crate::goal::{self, Goal};
use crate::stats;

/// A figure that was taken several times.
pub(super) struct Row {
    pub(super) what: String,
    /// Seconds, or whatever `what` says.
    pub(super) seen: Vec<f64>,
    /// What it should be, at its worst.
    pub(super) goal: Goal,
    /// What Debian's dockerd took in the same run, or in an earlier one.
    pub(super) swarm: Peer,
}

/// Where Swarm's figure is from.
pub(super) enum Peer {
    /// There is none.
    None,
    /// Measured in this run.
    Now(Vec<f64>),
    /// Measured once, on a machine of this kind.
    Then(&'static str),
}

/// Seconds of all of them.
pub(super) fn seconds(all: &[Duration]) -> Vec<f64> {
    all.iter().map(Duration::as_secs_f64).collect()
}

/// All rows as a table. The worst of all decides whether a goal is met.
pub(super) fn table(rows: &[Row]) -> String {
    let mut text = "| what | times | median | worst | goal | | Swarm |\n|---|---|---|---|---|---|---|\n".to_owned();
    for Row { what, seen, goal, swarm } in rows {
        let most = seen.iter().copied().fold(f64::MIN, f64::max);
        let least = seen.iter().copied().fold(f64::MAX, f64::min);
        let worst = match goal {
            Goal::Below(_) | Goal::AtMost(_) => most,
            Goal::Above(_) => least,
        };
        let said = goal::cells(&[goal.judge("", worst)]);
        let swarm = match swarm {
            Peer::None => "-".to_owned(),
            Peer::Now(seen) => figure(stats::median(seen)),
            Peer::Then(said) => format!("({said})"),
        };
        let (times, median, worst) = (seen.len(), figure(stats::median(seen)), figure(worst));
        text += &format!("| {what} | {times} | {median} | {worst} | {said} | {swarm} |\n");
    }
    text
}

fn figure(value: f64) -> String {
    if value < 100.0 { format!("{value:.2}") } else { format!("{value:.0}") }
}
