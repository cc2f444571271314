//! Keeps published and source NAT ports out of the host's ephemeral ports. The programs take packets to them before
//! socket lookup, so a host connection from such a port would get no reply.
//!
//! The ports are added to `net.ipv4.ip_local_reserved_ports` (kernel: networking/ip-sysctl); reservations of other
//! programs stay. After a restart, the daemon derives its own reservations from the maps.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read as _, Write as _};

use tracing::warn;

use super::desired::PortRange;
use super::tables::Tables;

const SYSCTL: &str = "/proc/sys/net/ipv4/ip_local_reserved_ports";

/// The ports that this data path has reserved.
#[derive(Debug, Default)]
pub(super) struct Reserved {
    ports: BTreeSet<u16>,
    /// The settings as they were left: `sysctl -p` may change them at any time.
    left: Option<(String, Option<PortRange>)>,
}

impl Reserved {
    /// What an earlier daemon reserved.
    pub(super) fn of(tables: &Tables) -> Self {
        Self { ports: desired_ports(tables), left: None }
    }

    /// Reserves what the tables need now, and releases the rest.
    pub(super) fn follow(&mut self, tables: &Tables) {
        let ports = desired_ports(tables);
        if ports != self.ports {
            self.replace_with(ports);
        }
    }

    /// Reserves again if the sysctls were changed externally.
    pub(super) fn reconcile(&mut self, tables: &Tables) {
        if self.left != Some((read(SYSCTL), ephemeral())) {
            self.replace_with(desired_ports(tables));
        }
    }

    /// Releases all ports.
    pub(super) fn end(mut self) {
        self.replace_with(BTreeSet::new());
    }

    fn replace_with(&mut self, ports: BTreeSet<u16>) {
        let before = read(SYSCTL);
        let now = changed(&before, &self.ports, &ports);
        if now != before.trim()
            && let Err(error) = write(&now)
        {
            warn!("failed to set {SYSCTL}: {error}; host connections from published ports get no replies");
        }
        (self.ports, self.left) = (ports, Some((read(SYSCTL), ephemeral())));
    }
}

fn desired_ports(tables: &Tables) -> BTreeSet<u16> {
    let published = tables.services.keys().filter(|key| key.is_published()).map(|key| u16::from_be_bytes(key.port));
    let snat = tables.config.get(&0).map(|config| PortRange {
        first: config.snat_port_first,
        last: config.snat_port_first.saturating_add(config.ports.saturating_sub(1)),
    });
    let shared = snat.zip(ephemeral()).and_then(|(snat, ephemeral)| snat.overlap(ephemeral));
    published.chain(shared.into_iter().flat_map(|range| range.first..=range.last)).collect()
}

/// The ports that the kernel chooses from.
pub(super) fn ephemeral() -> Option<PortRange> {
    PortRange::read(&read("/proc/sys/net/ipv4/ip_local_port_range").trim().replace('\t', "-"))
}

/// Whether the kernel forwards either family.
pub(super) fn forwards() -> bool {
    ["ipv4/ip_forward", "ipv6/conf/all/forwarding"]
        .iter()
        .any(|key| read(&format!("/proc/sys/net/{key}")).trim() == "1")
}

/// A setting, or nothing: the kernel answers the first call alone, as much as fits.
fn read(path: &str) -> String {
    // The longest is every second port, each with a comma.
    let whole = [1 << 10, 1 << 18].into_iter().find_map(|room| {
        let mut text = vec![0; room];
        let length = File::open(path).and_then(|mut file| file.read(&mut text)).ok()?;
        (length < room).then(|| String::from_utf8_lossy(&text[..length]).into_owned())
    });
    whole.unwrap_or_default()
}

/// What is reserved, less some ports and with others.
fn changed(reserved: &str, less: &BTreeSet<u16>, with: &BTreeSet<u16>) -> String {
    let ranges = reserved.trim().split(',').filter_map(PortRange::read);
    let mut ports: BTreeSet<u16> = ranges.flat_map(|range| range.first..=range.last).collect();
    ports.retain(|port| !less.contains(port));
    ports.extend(with);
    let mut ranges: Vec<PortRange> = Vec::new();
    for port in ports {
        match ranges.last_mut() {
            Some(range) if range.last + 1 == port => range.last = port,
            _ => ranges.push(PortRange { first: port, last: port }),
        }
    }
    ranges.iter().map(PortRange::to_string).collect::<Vec<_>>().join(",")
}

/// The kernel takes a page at a time, and goes on where it stopped. Nothing at all would be no write.
fn write(ports: &str) -> io::Result<()> {
    File::options().write(true).open(SYSCTL)?.write_all(format!("{ports}\n").as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_others_reserved_stays_and_what_was_published_goes() {
        let ports = |ports: &[u16]| ports.iter().copied().collect::<BTreeSet<_>>();
        for (reserved, less, with, expected) in [
            ("\n", ports(&[]), ports(&[]), ""),
            ("\n", ports(&[]), ports(&[8080, 8081, 8082, 443]), "443,8080-8082"),
            ("443,8080-8082,61000-65535\n", ports(&[8080, 8081, 8082, 443]), ports(&[8081]), "8081,61000-65535"),
            ("61000-65535\n", ports(&[]), ports(&[60999]), "60999-65535"),
            ("8080\n", ports(&[8080]), ports(&[]), ""),
        ] {
            assert_eq!(changed(reserved, &less, &with), expected, "{reserved:?}");
        }
    }
}
