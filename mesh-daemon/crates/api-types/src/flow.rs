//! Who talks to whom, the names behind the numbers of a data path, and changes of a network's labels. Mesh extensions.

use std::collections::BTreeMap;

use super::{Labels, wire};

wire! {
    /// The counts of all nodes. `SilentNodes` has the reason for each node whose counts are missing.
    Flows {
        flows "Flows": Vec<Flow>,
        silent_nodes "SilentNodes": Labels,
        failed_lookups "FailedLookups"?: Vec<Lookup>,
    }
    /// A name that did not resolve for a task: one without dots, or one that the upstream servers left `Unanswered`.
    Lookup {
        source "Source": String,
        name "Name": String,
        seconds_ago "SecondsAgo": u64,
        is_unanswered "Unanswered": bool,
    }
    /// The counts of one source, destination and port. Port 0 stands for further ports, or for a protocol without any. `Connections`
    /// includes those that were `Refused` by a task, and those that a rule in audit mode would deny. `LastSeen` is Unix time.
    Flow {
        source "Source": String,
        destination "Destination": String,
        protocol "Protocol": String,
        port "Port": u16,
        connections "Connections": u64,
        refused "Refused": u64,
        audited "Audited": u64,
        drops "Drops": BTreeMap<String, u64>,
        last_seen "LastSeen"?: u64,
        calls "Calls"?: Vec<Call>,
        closed_at "ClosedAt"?: Vec<String>,
    }
    /// An address that a flow had in the last minute, if no task or service of the source's networks has it, or if it has a `FormerName`: one
    /// for which the source got it, and which no longer leads there.
    Call {
        address "Address": String,
        former_name "FormerName"?: String,
        seconds_ago "SecondsAgo": u64,
    }
    /// What a node knows by name: networks by VNI, services by ID, tasks by MAC address, and tasks, VIPs and nodes by IP address.
    Names {
        node "Node": String,
        networks "Networks": Labels,
        services "Services": Labels,
        tasks "Tasks": Labels,
        addresses "Addresses": Labels,
    }
    LabelChange {
        add "Add": Labels,
        remove "Remove": Vec<String>,
    }
}

impl Flow {
    /// What tells it from other flows.
    #[must_use]
    pub fn key(&self) -> (String, String, String, u16) {
        (self.source.clone(), self.destination.clone(), self.protocol.clone(), self.port)
    }

    /// Adds up those with the same key, and sorts them by it.
    pub fn sum(flows: impl IntoIterator<Item = Self>) -> Vec<Self> {
        let mut sums = BTreeMap::<_, Self>::new();
        for flow in flows {
            let Some(sum) = sums.get_mut(&flow.key()) else {
                sums.insert(flow.key(), flow);
                continue;
            };
            let add = |sum: &mut u64, more| *sum = sum.saturating_add(more);
            add(&mut sum.connections, flow.connections);
            add(&mut sum.refused, flow.refused);
            add(&mut sum.audited, flow.audited);
            flow.drops.into_iter().for_each(|(reason, count)| add(sum.drops.entry(reason).or_default(), count));
            sum.last_seen = sum.last_seen.max(flow.last_seen);
            sum.calls.extend(flow.calls);
            sum.closed_at.extend(flow.closed_at);
        }
        for sum in sums.values_mut() {
            sum.calls.sort_by_cached_key(|call| (call.address.clone(), call.former_name.is_empty(), call.seconds_ago));
            sum.calls.dedup_by(|later, first| later.address == first.address);
        }
        sums.into_values().collect()
    }

    /// Whether anything has failed, or would without audit mode.
    #[must_use]
    pub fn has_trouble(&self) -> bool {
        self.refused != 0 || self.audited != 0 || !self.drops.is_empty()
    }

    /// As `5432/tcp`, `icmp`, or `other/tcp` for further ports.
    #[must_use]
    pub fn port_text(&self) -> String {
        match (self.port, self.protocol.as_str()) {
            (0, "tcp" | "udp") => format!("other/{}", self.protocol),
            (0, protocol) => protocol.to_owned(),
            (port, protocol) => format!("{port}/{protocol}"),
        }
    }

    /// As `3 NoBackend, 12 NotAllowed`.
    #[must_use]
    pub fn drops_text(&self) -> String {
        Vec::from_iter(self.drops.iter().map(|(reason, count)| format!("{count} {reason}"))).join(", ")
    }
}
