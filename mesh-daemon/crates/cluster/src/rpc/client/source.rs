//! Sticky source addresses for connections to managers.

use std::collections::HashMap;
use std::net::IpAddr;

use parking_lot::{Mutex, MutexGuard};

use crate::rpc::limits::MAX_PEERS;

/// The source address first used for each manager. While a link is down, the kernel would pick another interface's
/// address, possibly a public one, and the connection would stay on it.
#[derive(Debug, Default)]
pub(super) struct Sources(Mutex<HashMap<String, IpAddr>>);

impl Sources {
    fn all(&self) -> MutexGuard<'_, HashMap<String, IpAddr>> {
        self.0.lock()
    }

    pub(super) fn of(&self, manager: &str) -> Option<IpAddr> {
        self.all().get(manager).copied()
    }

    /// Keeps the first source address, so that a fallback stays temporary. None lets the kernel choose again.
    pub(super) fn record(&self, manager: &str, source: Option<IpAddr>) {
        let mut all = self.all();
        match source {
            Some(source) if all.len() < MAX_PEERS || all.contains_key(manager) => {
                all.entry(manager.to_owned()).or_insert(source);
            }
            _ => drop(all.remove(manager)),
        }
    }
}
