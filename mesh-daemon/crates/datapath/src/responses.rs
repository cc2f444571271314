//! Reads what the programs have seen of the tasks' answers. See [`mesh_common::response`].

use std::time::Duration;

use aya::maps::{Array, HashMap, IterableMap as _, MapData};
use mesh_common::addr::Mac;
use mesh_common::response::{self, MAX_WAIT, TaskPort, Unanswered};
use nix::time::{ClockId, clock_gettime};

use super::maps::{self, RESPONSES, UNANSWERED};
use super::{Pins, sys};

pub use mesh_common::response::{Responses, Waits, response_flag};

/// The time since boot, by the clock of the programs.
pub fn uptime() -> Duration {
    clock_gettime(ClockId::CLOCK_MONOTONIC).map(Duration::from).unwrap_or_default()
}

/// Such a time as [`Waits`] has it.
pub fn time_of(uptime: Duration) -> u32 {
    response::time_of(uptime.as_nanos() as u64)
}

/// The map `RESPONSES`.
pub struct ResponseMap(HashMap<MapData, TaskPort, Responses>);

impl ResponseMap {
    /// None while the node has no programs.
    pub fn open(pins: &Pins) -> Option<Self> {
        maps::open(pins, RESPONSES).ok()?.try_into().ok().map(Self)
    }

    /// Those at a TCP port, of each of these links that has had a client there.
    pub fn at(&self, links: &[Mac], port: u16) -> Vec<Responses> {
        links
            .iter()
            .filter_map(|task| self.0.get(&TaskPort { task: *task, port: port.to_be_bytes() }, 0).ok())
            .collect()
    }

    /// Those of all links and ports.
    pub fn all(&self) -> Vec<(Mac, Responses)> {
        // The kernel starts anew if an element is evicted meanwhile.
        let capacity = self.0.map().info().map_or(0, |info| info.max_entries() as usize);
        let all = std::collections::BTreeMap::from_iter(self.0.iter().take(capacity).flatten());
        all.into_iter().map(|(key, responses)| (key.task, responses)).collect()
    }
}

/// The link of each connection of the last seconds that waits for its first byte.
pub fn unanswered(pins: &Pins) -> Option<Vec<Mac>> {
    let map: Array<MapData, Unanswered> = maps::open(pins, UNANSWERED).ok()?.try_into().ok()?;
    let (now, mut links) = (time_of(uptime()), Vec::new());
    let waits = |it: &Unanswered| it.client != TaskPort::ZERO && response::elapsed(it.opened_at, now) < MAX_WAIT;
    sys::each_of_array(map.map(), |_, bytes| links.extend(sys::read(bytes).filter(waits).map(|it| it.client.task)))
        .ok()?;
    Some(links)
}
