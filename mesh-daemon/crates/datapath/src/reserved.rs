//! Keeps published and source NAT ports out of the host's ephemeral ports. The programs take packets to them before
//! socket lookup, so a host connection from such a port would get no reply.
//!
//! The ports are added to `net.ipv4.ip_local_reserved_ports` (kernel: networking/ip-sysctl); reservations of other
//! programs stay. After a restart, the daemon derives its own reservations from the maps.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read as _, Write as _};

use mesh_common::node::NodeConfig;
use tracing::warn;

use super::desired::PortRange;
use super::tables::{Patch, Tables};

const SYSCTL: &str = "/proc/sys/net/ipv4/ip_local_reserved_ports";

/// The ports that this data path has reserved.
#[derive(Debug, Default)]
pub(super) struct Reserved {
    ports: Ports,
    /// The settings as they were left: `sysctl -p` may change them at any time.
    left: Option<(String, Option<PortRange>)>,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Ports {
    published: BTreeSet<u16>,
    /// The ports of source NAT that the kernel would choose too.
    snat: Option<PortRange>,
}

impl Ports {
    fn iter(&self) -> impl Iterator<Item = u16> {
        self.published.iter().copied().chain(self.snat.into_iter().flat_map(|range| range.first..=range.last))
    }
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

    /// As [`Self::follow`], if the patch that `tables` have had may concern a port.
    pub(super) fn follow_patch(&mut self, Patch { from, to }: &Patch, tables: &Tables) {
        if !published(from).eq(published(to)) || snat(from) != snat(to) {
            self.follow(tables);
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
        self.replace_with(Ports::default());
    }

    fn replace_with(&mut self, ports: Ports) {
        let before = read(SYSCTL);
        let now = changed(&before, self.ports.iter(), ports.iter());
        if now != before.trim()
            && let Err(error) = write(&now)
        {
            warn!("failed to set {SYSCTL}: {error}; host connections from published ports get no replies");
        }
        (self.ports, self.left) = (ports, Some((read(SYSCTL), ephemeral())));
    }
}

fn desired_ports(tables: &Tables) -> Ports {
    let snat = snat(tables).zip(ephemeral()).and_then(|(snat, ephemeral)| snat.overlap(ephemeral));
    Ports { published: published(tables).collect(), snat }
}

fn published(tables: &Tables) -> impl Iterator<Item = u16> {
    tables.services.keys().filter(|key| key.is_published()).map(|key| u16::from_be_bytes(key.port))
}

fn snat(tables: &Tables) -> Option<PortRange> {
    let NodeConfig { snat_port_first: first, ports, .. } = *tables.config.get(&0)?;
    Some(PortRange { first, last: first.saturating_add(ports.saturating_sub(1)) })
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
fn changed(reserved: &str, less: impl Iterator<Item = u16>, with: impl Iterator<Item = u16>) -> String {
    let ranges = reserved.trim().split(',').filter_map(PortRange::read);
    let mut is_reserved = vec![false; 1 << u16::BITS];
    ranges.flat_map(|range| range.first..=range.last).for_each(|port| is_reserved[usize::from(port)] = true);
    less.for_each(|port| is_reserved[usize::from(port)] = false);
    with.for_each(|port| is_reserved[usize::from(port)] = true);
    let mut ranges: Vec<PortRange> = Vec::new();
    for port in (0..=u16::MAX).filter(|port| is_reserved[usize::from(*port)]) {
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
            assert_eq!(changed(reserved, less.into_iter(), with.into_iter()), expected, "{reserved:?}");
        }
    }
}
