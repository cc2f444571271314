//! Second names of shared types, fields, maps and drop reasons.
//!
//! Pinned maps carry field names in their BTF, and scripts read them from `meshctl maps dump`. A rename listed here keeps both
//! working, and `cargo xtask gen` accepts it without a new [`crate::ABI_VERSION`].

/// Renamed types and fields, as (former, current). List only renames that keep the meaning.
const RENAMED: &[(&str, &str)] = &[
    ("Guest", "AclAddr"),
    ("GuestPrefix", "AclKey"),
    ("Label", "StatsLabel"),
    ("Pace", "SchedulerState"),
    ("Tally", "TrafficStats"),
    ("Watch", "EventConfig"),
    ("budget", "new_flow_limit"),
    ("bytes", "snaplen"),
    ("dialled", "orig_dst"),
    ("dialled_port", "orig_port"),
    ("every", "sample_every"),
    ("guest", "acl_addr"),
    ("guests", "acl"),
    ("kept_back", "suppressed"),
    ("limit", "rate_limit"),
    ("near", "local_slots"),
    ("near_at", "local_slots_at"),
    ("on", "mask"),
    ("origin", "detail"),
    ("origin", "reply_to"),
    ("own4", "snat4"),
    ("own6", "snat6"),
    ("ports_from", "snat_port_first"),
    ("seen", "last_seen"),
    ("standing", "eviction_rank"),
    ("taken", "caplen"),
    ("tally", "stats_id"),
    ("task_port", "backend_port"),
    ("turn", "rr_next"),
];

/// Maps, as (pinned name, name in the source and the object).
pub const MAPS: &[(&str, &str)] = &[
    ("GUESTS", "ACL"),
    ("LABELS", "STATS_LABELS"),
    ("LIVE", "CONNECTIONS"),
    ("LOCALS", "LOCAL_ADDRS"),
    ("PACE", "LB_STATE"),
    ("TALLIES", "STATS"),
];

/// Drop reasons, as (name in metrics and JSON, name in the source).
pub const DROP_REASONS: &[(&str, &str)] = &[
    ("GroupTraffic", "Multicast"),
    ("Nested", "NestedVxlan"),
    ("NoRoom", "AdjustFailed"),
    ("NotAdmitted", "AclDenied"),
    ("OtherNetwork", "ForeignNetwork"),
    ("OverBudget", "RateLimited"),
    ("PortTaken", "PortConflict"),
];

/// The name that earlier versions gave a type or field; `name` itself if it was never renamed.
pub fn former_name(name: &str) -> &str {
    RENAMED.iter().find(|(_, current)| *current == name).map_or(name, |(former, _)| former)
}

/// The name that an alias stands for, ignoring case; `text` itself if it is no alias.
pub fn resolve<'a>(aliases: &[(&'a str, &str)], text: &'a str) -> &'a str {
    aliases.iter().find(|(_, alias)| alias.eq_ignore_ascii_case(text)).map_or(text, |(name, _)| name)
}

/// The name in the eBPF object of the map that is pinned under this name.
pub fn in_object(pinned: &str) -> &str {
    MAPS.iter().find(|(name, _)| *name == pinned).map_or(pinned, |(_, in_object)| in_object)
}

/// The key of a field in the JSON of `meshctl maps dump`, beside its [`former_name`].
pub fn json_key(name: &str) -> &str {
    if name == "detail" { "reply_to" } else { name }
}
