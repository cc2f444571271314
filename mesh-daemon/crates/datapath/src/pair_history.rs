//! Keeps what `PAIRS` and `CALLS` have recorded in the last minutes, by name, and keeps those maps from filling up.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;

use mesh_base::access_rule::{OTHERS_NAME, OUTSIDE_NAME, UNKNOWN_NAME};
use mesh_common::access::{CallKey, OUTSIDE, PairKey, UNKNOWN, outcome};
use mesh_common::limits;

use super::desired::Groups;
use super::desired::access::identity;
use super::maps::{CALLS, Maps, MapsError};
use super::observability::dissect::ip;

/// How far back counts have a time.
pub const MAX_WINDOW_SECONDS: u64 = 900;

const SAMPLE_INTERVAL_SECONDS: u64 = 2;
const BUCKET_SECONDS: u64 = 10;
/// Beyond it the row that has been quiet for longest goes. Half of the map stays free for what comes between two samples.
const MAX_ROWS: usize = limits::PAIRS as usize / 2;
/// The ports of one source, destination and outcome. Further ones share port 0, so a scan displaces nothing.
const MAX_PORTS: usize = 32;
/// A call is remembered for so long.
const CALL_SECONDS: u64 = 60;
/// Beyond it the oldest call goes.
const MAX_CALLS: usize = 2 * limits::CALLS as usize;

/// The counts of one node.
#[derive(Default)]
pub struct PairHistory {
    names: BTreeMap<u64, String>,
    /// The groups whose names are among those.
    learnt: Groups,
    /// The elements of the map at the last sample.
    sampled: BTreeMap<PairKey, u64>,
    /// None before the first sample.
    sampled_at: Option<u64>,
    rows: BTreeMap<PairKey, Counts>,
    /// When each address was last called.
    calls: BTreeMap<CallKey, u64>,
}

#[derive(Default)]
struct Counts {
    total: u64,
    /// The start of each bucket that has a count, oldest first.
    buckets: VecDeque<(u64, u64)>,
    last_seen: u64,
}

/// One count.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PairRow<'a> {
    /// The client's name.
    pub source: &'a str,
    /// The server's.
    pub destination: &'a str,
    /// Protocol, port and outcome.
    pub key: PairKey,
    /// How often.
    pub count: u64,
    /// Unix time; 0 if it was before this daemon.
    pub last_seen: u64,
}

impl PairHistory {
    /// Whether it has read the map. Until then, what an earlier daemon has counted is missing.
    pub fn has_sample(&self) -> bool {
        self.sampled_at.is_some()
    }

    /// Learns the names of the groups that are new or have changed. Those of rows stay known after their tasks have ended.
    pub fn learn(&mut self, groups: &Groups) {
        if self.names.len() > self.learnt.len() + 3 * MAX_ROWS {
            let used: BTreeSet<_> = self.rows.keys().flat_map(|key| [key.source, key.destination]).collect();
            self.names.retain(|identity, _| used.contains(identity));
            self.learnt.clear();
        }
        self.learnt.retain(|number, group| groups.get(number).is_some_and(|now| Arc::ptr_eq(now, group)));
        if self.learnt.len() == groups.len() {
            return;
        }
        for (number, group) in groups {
            let Entry::Vacant(entry) = self.learnt.entry(*number) else { continue };
            for (name, _) in entry.insert(Arc::clone(group)).access.owners() {
                self.names.entry(identity(name)).or_insert_with(|| name.to_owned());
            }
        }
    }

    /// Reads the map, unless it has just done so, and removes the elements that it keeps no row for.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn sample(&mut self, maps: &mut Maps, now: u64) -> Result<(), MapsError> {
        if self.sampled_at.is_some_and(|at| at.abs_diff(now) < SAMPLE_INTERVAL_SECONDS) {
            return Ok(());
        }
        self.follow_calls(maps.take_calls()?, now);
        for key in self.follow(maps.pairs()?, now) {
            if maps.pairs.remove(&key).is_ok() {
                self.sampled.remove(&key);
            }
        }
        Ok(())
    }

    fn follow_calls(&mut self, calls: Vec<CallKey>, now: u64) {
        // Those of the first sample may be of any age.
        let has_time = self.has_sample();
        self.calls.extend(calls.into_iter().filter(|_| has_time).map(|call| (call, now)));
        self.calls.retain(|_, at| at.abs_diff(now) <= CALL_SECONDS);
        if self.calls.len() > MAX_CALLS {
            let by_age: BTreeSet<_> = self.calls.iter().map(|(call, at)| (*at, *call)).collect();
            self.calls = by_age.into_iter().rev().take(MAX_CALLS).map(|(at, call)| (call, at)).collect();
        }
    }

    /// Returns the elements to remove.
    fn follow(&mut self, counts: BTreeMap<PairKey, u64>, now: u64) -> Vec<PairKey> {
        let is_first = self.sampled_at.replace(now).is_none();
        for (key, count) in &counts {
            let more = count.saturating_sub(self.sampled.get(key).copied().unwrap_or(0));
            if more == 0 {
                continue;
            }
            let row = self.row_of(*key);
            let row = self.rows.entry(row).or_default();
            row.total += more;
            if !is_first {
                row.add(more, now);
            }
        }
        self.sampled = counts;
        if self.rows.len() > MAX_ROWS {
            let by_age: BTreeSet<_> = self.rows.iter().map(|(key, row)| (row.last_seen, *key)).collect();
            by_age.iter().take(by_age.len() - MAX_ROWS).for_each(|(_, key)| drop(self.rows.remove(key)));
        }
        self.sampled.keys().filter(|key| **key != PairKey::ZERO && !self.rows.contains_key(key)).copied().collect()
    }

    fn row_of(&self, key: PairKey) -> PairKey {
        let known =
            |identity| if identity == OUTSIDE || self.names.contains_key(&identity) { identity } else { UNKNOWN };
        let key = PairKey { source: known(key.source), destination: known(key.destination), ..key };
        let all_ports = PairKey { port: [0; 2], ..key }..=PairKey { port: [0xff; 2], ..key };
        let has_room = self.rows.contains_key(&key) || self.rows.range(all_ports).count() < MAX_PORTS;
        if has_room { key } else { PairKey { port: [0; 2], ..key } }
    }

    /// Adds to each name's count the flows that this node has ever sent on to it.
    pub fn add_flows(&self, counts: &mut BTreeMap<&str, u64>) {
        for row in self.rows(None).filter(|row| matches!(row.key.outcome, outcome::CONNECTED | outcome::AUDITED)) {
            if let Some(count) = counts.get_mut(row.destination) {
                *count += row.count;
            }
        }
    }

    /// What was counted from a time on, or ever.
    pub fn rows(&self, since: Option<u64>) -> impl Iterator<Item = PairRow<'_>> {
        let rows = self.rows.iter();
        let rows = rows
            .map(move |(key, row)| self.named(*key, since.map_or(row.total, |since| row.since(since)), row.last_seen));
        rows.filter(|row| row.count != 0)
    }

    /// The addresses that were called in the last minute, each with its pair and time, and without a count.
    pub fn calls(&self) -> impl Iterator<Item = (PairRow<'_>, IpAddr)> {
        self.calls.iter().map(|(call, at)| (self.named(call.pair, 0, *at), ip(call.address)))
    }

    fn named(&self, key: PairKey, count: u64, last_seen: u64) -> PairRow<'_> {
        let name = |identity| match identity {
            _ if key == PairKey::ZERO => OTHERS_NAME,
            OUTSIDE => OUTSIDE_NAME,
            identity => self.names.get(&identity).map_or(UNKNOWN_NAME, String::as_str),
        };
        PairRow { source: name(key.source), destination: name(key.destination), key, count, last_seen }
    }
}

impl Maps {
    /// Empties [`CALLS`].
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn take_calls(&mut self) -> Result<Vec<CallKey>, MapsError> {
        let calls = self.calls.keys().take(limits::CALLS as usize).collect::<Result<Vec<_>, _>>();
        let mut calls = calls.map_err(|source| MapsError::Read { name: CALLS, source })?;
        calls.retain(|call| self.calls.remove(call).is_ok());
        Ok(calls)
    }
}

impl Counts {
    fn add(&mut self, more: u64, now: u64) {
        let start = now - now % BUCKET_SECONDS;
        self.buckets.retain(|(at, _)| at.abs_diff(start) <= MAX_WINDOW_SECONDS);
        match self.buckets.iter_mut().rfind(|(at, _)| *at == start) {
            Some((_, count)) => *count += more,
            None => self.buckets.push_back((start, more)),
        }
        self.last_seen = now;
    }

    fn since(&self, since: u64) -> u64 {
        self.buckets.iter().filter(|(at, _)| at + BUCKET_SECONDS / 2 > since).map(|(_, count)| count).sum()
    }
}

#[cfg(test)]
mod tests {
    use mesh_common::access::outcome;
    use mesh_common::addr::Addr;

    use super::*;
    use crate::desired::Group;
    use crate::desired::access::{Access, Workload};

    fn history(names: impl Iterator<Item = String>) -> PairHistory {
        let workloads = names.map(|name| Workload { name, ..Workload::default() }).collect();
        let mut history = PairHistory::default();
        history.learn(&Group { access: Access { workloads, ..Access::default() }, ..Group::default() }.alone());
        history
    }

    fn key(source: &str, port: u16) -> PairKey {
        let (source, port) = (identity(source), port.to_be_bytes());
        PairKey { source, destination: OUTSIDE, outcome: outcome::CONNECTED, proto: 6, port, ..PairKey::ZERO }
    }

    #[test]
    fn a_window_has_what_was_counted_in_it_and_not_what_an_earlier_daemon_saw() {
        let mut history = history(["web".to_owned()].into_iter());
        for (now, count) in [(1000, 50), (1010, 53), (1100, 60), (1200, 60)] {
            assert_eq!(history.follow([(key("web", 80), count)].into(), now), []);
        }
        let counts = |since| Vec::from_iter(history.rows(since).map(|row| (row.source, row.count, row.last_seen)));
        assert_eq!(
            [None, Some(900), Some(1050)].map(|since| counts(since)[0]),
            [60, 10, 7].map(|it| ("web", it, 1100))
        );
        assert_eq!(counts(Some(1150)), []);
    }

    #[test]
    fn a_scan_shares_one_row_and_leaves_the_map() {
        let mut history = history(["web".to_owned()].into_iter());
        let removed = history.follow((1..=1000).map(|port| (key("web", port), 1)).collect(), 1000);
        assert_eq!((removed.len(), history.rows(None).count()), (1000 - MAX_PORTS, MAX_PORTS + 1));
        assert_eq!(history.rows(None).map(|row| row.count).sum::<u64>(), 1000);
    }

    #[test]
    fn calls_are_kept_for_a_minute_and_the_oldest_make_room() {
        let mut history = history(["web".to_owned()].into_iter());
        let call = |number: usize| CallKey { pair: key("web", 80), address: Addr::v4((number as u32).to_be_bytes()) };
        let times = |history: &PairHistory| BTreeSet::from_iter(history.calls().map(|(row, _)| row.last_seen));
        history.follow_calls(vec![call(0)], 990);
        assert_eq!(times(&history), [].into(), "those of an earlier daemon");
        history.follow(BTreeMap::new(), 990);
        history.follow_calls(vec![call(0)], 1000);
        history.follow_calls((1..=MAX_CALLS).map(call).collect(), 1002);
        assert_eq!((times(&history), history.calls().count()), ([1002].into(), MAX_CALLS));
        history.follow_calls(vec![call(1)], 1070);
        assert_eq!((times(&history), history.calls().count()), ([1070].into(), 1));
    }

    #[test]
    fn the_quietest_row_makes_room() {
        let mut history = history((0..=MAX_ROWS).map(|number| number.to_string()));
        let counts = |last: usize| (0..=last).map(|number| (key(&number.to_string(), 80), 1)).collect();
        history.follow(counts(0), 1000);
        assert_eq!(history.follow(counts(MAX_ROWS), 1010), [key("0", 80)]);
    }
}
