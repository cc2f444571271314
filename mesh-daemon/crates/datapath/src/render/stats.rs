//! Allocates indices into `STATS`. A service or task keeps its index, and none in use is reassigned in the same pass.

use std::collections::BTreeMap;

use mesh_common::addr::Mac;
use mesh_common::limits;
use mesh_common::stats::{Name, StatsLabel};

use super::super::tables::Tables;

/// The allocated indices.
pub(super) struct StatsIds<'a> {
    before: &'a Tables,
    known: BTreeMap<StatsLabel, u32>,
    /// No number below it is free.
    next: u32,
}

impl<'a> StatsIds<'a> {
    /// `kept` has the numbers of what may be rendered again.
    pub(super) fn of(before: &'a Tables, kept: impl Iterator<Item = u32>) -> Self {
        let known = kept.filter_map(|number| Some((*before.labels.get(&number)?, number))).collect();
        Self { before, known, next: 1 }
    }

    /// The number of a service, or of one of its tasks; 0, which the rest share, when there are no more.
    pub(super) fn number(&mut self, service: &str, vni: u32, task: Mac, tables: &mut Tables) -> u16 {
        let label = StatsLabel { service: Name::new(service), vni, task, pad: [0; 2] };
        let number = self.known.get(&label).copied().or_else(|| self.free());
        let Some(number) = number.and_then(|number| u16::try_from(number).ok()) else { return 0 };
        tables.labels.insert(u32::from(number), label);
        number
    }

    fn free(&mut self) -> Option<u32> {
        while self.before.labels.contains_key(&self.next) {
            self.next += 1;
        }
        let number = Some(self.next).filter(|number| *number < limits::STATS)?;
        self.next += 1;
        Some(number)
    }
}
