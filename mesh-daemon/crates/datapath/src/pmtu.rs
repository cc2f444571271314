//! Path MTU discovery between nodes (RFC 1191, RFC 8201). The programs record ICMP errors of routers in `PATH_MTUS`.

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_common::addr::Addr;
use mesh_common::node::MIN_PATH_MTU;
use tokio::time::Instant;

use super::facts::Facts;
use super::subnet::addr;

/// The full MTU is tried again after this (RFC 1191 section 6.3).
const EXPIRY: Duration = Duration::from_mins(10);

/// The size for each VTEP, and since when.
#[derive(Default)]
pub(super) struct PathMtus(BTreeMap<Addr, (u32, Instant)>);

impl PathMtus {
    /// Records newly reported MTUs and lowers those of the paths.
    pub(super) fn narrow(&mut self, reported: BTreeMap<Addr, u32>, facts: &mut Facts, now: Instant) {
        self.0.retain(|_, (_, since)| now - *since < EXPIRY);
        for (vtep, path) in &mut facts.paths {
            let key = addr(*vtep);
            path.mtu = self.0.get(&key).map_or(path.mtu, |(mtu, _)| path.mtu.min(*mtu));
            if let Some(mtu) = reported.get(&key).map(|mtu| MIN_PATH_MTU.max(*mtu)).filter(|mtu| *mtu < path.mtu) {
                tracing::info!(%vtep, mtu, "a router has lowered the path MTU");
                self.0.insert(key, (mtu, now));
                path.mtu = mtu;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Mac, facts::Path};

    #[test]
    fn a_path_narrows_at_once_and_widens_after_ten_minutes() {
        let (mut known, begun, vtep) = (PathMtus::default(), Instant::now(), [192, 0, 2, 2].into());
        let path = Path { ifindex: 2, source_mac: Mac::ZERO, mtu: 1500, next_hop: Mac::ZERO };
        for (minute, reported, mtu) in [
            (0, Some(9000), 1500),
            (1, Some(1400), 1400),
            (2, Some(1450), 1400),
            (11, None, 1500),
            (12, Some(68), 1280),
        ] {
            let mut facts = Facts { paths: [(vtep, path)].into(), ..Facts::default() };
            let reported = reported.map(|reported| (addr(vtep), reported)).into_iter().collect();
            known.narrow(reported, &mut facts, begun + Duration::from_mins(minute));
            assert_eq!(facts.paths[&vtep].mtu, mtu, "minute {minute}");
        }
    }
}
