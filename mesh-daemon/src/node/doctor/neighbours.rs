//! Warns before the kernel's neighbour table is full. Each node on the same link takes an entry, and Linux allows 1,024 by default.

use crate::doctor::Finding;

/// A finding for each family whose table is four fifths full. Only the host's first network namespace has these files.
pub(super) fn check() -> impl Iterator<Item = Finding> {
    [("ipv4", "arp_cache"), ("ipv6", "ndisc_cache")].into_iter().filter_map(|(family, table)| {
        let read = |path: String| std::fs::read_to_string(path).ok();
        let limit = read(format!("/proc/sys/net/{family}/neigh/default/gc_thresh3"))?;
        judge(family, &read(format!("/proc/net/stat/{table}"))?, limit.trim().parse().ok()?)
    })
}

/// `statistics` has a heading, and then a line for each CPU that begins with the number of entries.
fn judge(family: &str, statistics: &str, limit: u64) -> Option<Finding> {
    let entries = u64::from_str_radix(statistics.lines().nth(1)?.split_whitespace().next()?, 16).ok()?;
    let found = format!(
        "the kernel's neighbour table has {entries} of {limit} entries; when it is full, packets to further nodes are dropped"
    );
    let fix = format!("raise net.{family}.neigh.default.gc_thresh3 to {}, and gc_thresh2 to {}", 8 * limit, 4 * limit);
    (5 * entries >= 4 * limit).then(|| Finding::warning("neighbours", found, fix))
}

#[test]
fn a_table_is_reported_from_four_fifths_on() {
    let found =
        |entries: u32| judge("ipv4", &format!("entries  allocs\n{entries:08x} 00000007\n"), 1024).map(|it| it.found);
    assert_eq!(found(819), None);
    assert!(found(820).unwrap().contains("820 of 1024"));
}
