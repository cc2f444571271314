//! What a task or a node does between two readings of its counters, for `top` and the dashboard.

use std::time::Duration;

use serde::Serialize;

use crate::types::{Clients, Load};

/// A rate is None without an earlier reading, or if a counter was reset.
#[derive(Debug, Default, PartialEq, Serialize)]
pub(super) struct Activity {
    /// In cores.
    pub(super) cpu: Option<f64>,
    /// In bytes.
    pub(super) memory: u64,
    pub(super) connections_per_s: Option<f64>,
    pub(super) in_flight: Option<u64>,
    pub(super) refusals_per_s: Option<f64>,
    /// The mean time from a SYN to the first byte of the answer. None without an answer.
    pub(super) first_byte_ms: Option<f64>,
    /// What its node has found wrong with it.
    pub(super) ailment: Option<String>,
    pub(super) is_ejected: bool,
}

impl Activity {
    /// `before` is the earlier reading, with the time since.
    pub(super) fn of(now: &Load, before: Option<(&Load, Duration)>) -> Self {
        let gain = |count: fn(&Clients) -> u64| {
            Some(count(now.clients.as_ref()?).checked_sub(count(before?.0.clients.as_ref()?))? as f64)
        };
        let per_second = |gain: Option<f64>| Some(gain? / before?.1.as_secs_f64().max(0.001));
        let cpu = before.and_then(|(before, _)| now.cpu_ns.checked_sub(before.cpu_ns));
        let answers = gain(|it| it.answers).filter(|answers| *answers > 0.0);
        Self {
            cpu: per_second(cpu.map(|ns| Duration::from_nanos(ns).as_secs_f64())),
            memory: now.memory_bytes,
            connections_per_s: per_second(gain(|it| it.connections)),
            in_flight: now.clients.as_ref().map(|it| it.in_flight),
            refusals_per_s: per_second(gain(|it| it.refusals)),
            first_byte_ms: gain(|it| it.waited_us).zip(answers).map(|(waited, answers)| waited / answers / 1000.0),
            ailment: Some(now.ailment.clone()).filter(|it| !it.is_empty()),
            is_ejected: now.is_ejected,
        }
    }
}

#[test]
fn rates_need_two_readings_of_counters_that_have_grown() {
    let load = |count: u64| {
        let clients = Clients { connections: count, answers: count, waited_us: 5000 * count, ..Clients::default() };
        Load { cpu_ns: 10_000_000 * count, clients: Some(clients), ..Load::default() }
    };
    let rates = |now, before: Option<u64>| {
        let before = before.map(load);
        let it = Activity::of(&load(now), before.as_ref().map(|before| (before, Duration::from_secs(2))));
        [it.cpu, it.connections_per_s, it.first_byte_ms]
    };
    assert_eq!(rates(300, Some(100)), [Some(1.0), Some(100.0), Some(5.0)]);
    assert_eq!(rates(100, Some(100)), [Some(0.0), Some(0.0), None]);
    assert_eq!([rates(10, Some(100)), rates(10, None)], [[None; 3]; 2]);
}
