//! Exit statuses of recently removed containers, for a `wait` that races with the removal.

use std::collections::VecDeque;

use parking_lot::{Mutex, MutexGuard};

use crate::{ContainerId, Exit, RuntimeError};

/// Number of exits kept: more than can be removed during such a race.
const MAX_EXITS: usize = 256;

#[derive(Default)]
pub(super) struct ExitCache(Mutex<VecDeque<(ContainerId, Exit)>>);

impl ExitCache {
    fn all(&self) -> MutexGuard<'_, VecDeque<(ContainerId, Exit)>> {
        self.0.lock()
    }

    pub(super) fn add(&self, id: &ContainerId, exit: Exit) {
        let mut all = self.all();
        if all.len() == MAX_EXITS {
            all.pop_front();
        }
        all.push_back((id.clone(), exit));
    }

    pub(super) fn exit_of(&self, id: &ContainerId) -> Result<Exit, RuntimeError> {
        let exit = self.all().iter().rev().find(|(of, _)| of == id).map(|(_, exit)| exit.clone());
        exit.ok_or_else(|| RuntimeError::Unknown { id: id.clone() })
    }
}
