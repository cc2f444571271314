//! Compares the maps of the embedded ELF with those that the daemon expects. Needs no root.

use std::collections::BTreeMap;

use aya_obj::Object;
use mesh_common::access::{CallKey, DatagramKey, PairKey};
use mesh_common::cache::CacheVersions;
use mesh_common::event::{EventConfig, consumer};
use mesh_common::flow::FlowSet;
use mesh_common::limits;
use mesh_common::service::SchedulerState;
use mesh_common::stats::TrafficStats;

use super::OBJECT;
use crate::maps::{
    self, CACHE_VERSIONS_SECTION, CAPTURED, CONNECTIONS, COUNTERS, DROPS, EVENTS, FLOWS, GENERATION, LB_STATE,
    LOST_PORTS, NEW_FLOW_RATE, PATH_MTUS, SINK, STATS, WATCH,
};
use crate::tables::{SHAPES, Shape};

/// Maps that only the programs use: never pinned, never opened by the daemon itself.
const PRIVATE: [&str; 12] = [
    "ADMISSIONS",
    "AYA_LOGS",
    "ERRORS",
    "EVENT_SCRATCH",
    "FLOW_ACTIONS",
    "FLOW_CACHE4",
    "FLOW_CACHE6",
    "FLOW_FILTER",
    "HELD_RATE",
    "LOOKUP_SCRATCH",
    NEW_FLOW_RATE,
    "PACKET_CTX",
];

fn of_the_daemon() -> BTreeMap<&'static str, Shape> {
    let counted = Shape { key: 4, value: 8, capacity: limits::COUNTED };
    let flows = Shape { key: 4, value: size_of::<FlowSet>() as u32, capacity: limits::FLOW_SETS };
    let mut shapes: BTreeMap<_, _> = SHAPES.iter().copied().collect();
    let live = Shape { key: 4, value: 8, capacity: limits::BACKENDS };
    let pace = Shape { key: 4, value: size_of::<SchedulerState>() as u32, capacity: limits::LB_STATES };
    shapes.extend([(FLOWS, flows), (CONNECTIONS, live), (LB_STATE, pace), (COUNTERS, counted), (DROPS, counted)]);
    let traffic_stats = Shape { key: 4, value: size_of::<TrafficStats>() as u32, capacity: limits::STATS };
    let watch = Shape { key: 4, value: size_of::<EventConfig>() as u32, capacity: consumer::COUNT };
    // Sized by the number of CPUs at load time.
    let buffers = Shape { key: 4, value: 4, capacity: 0 };
    shapes.insert(PATH_MTUS, Shape { key: 16, value: 4, capacity: limits::NODES });
    shapes.insert(LOST_PORTS, Shape { key: 24, value: 2, capacity: limits::SERVICES });
    shapes.insert(maps::PAIRS, Shape { key: size_of::<PairKey>() as u32, value: 8, capacity: limits::PAIRS });
    shapes
        .insert(maps::DATAGRAMS, Shape { key: size_of::<DatagramKey>() as u32, value: 4, capacity: limits::DATAGRAMS });
    shapes.insert(maps::CALLS, Shape { key: size_of::<CallKey>() as u32, value: 1, capacity: limits::CALLS });
    shapes.insert(maps::GATE, Shape { key: 4, value: 4, capacity: 1 });
    shapes.insert(maps::VERDICTS, Shape { key: 24, value: 32, capacity: limits::VERDICTS });
    shapes.insert(maps::PROBE, Shape { key: 4, value: 32, capacity: 1 });
    shapes.insert(maps::ECHOES, Shape { key: 16, value: 4, capacity: limits::ECHOES });
    shapes.insert(maps::DIALLED, Shape { key: 6, value: 4, capacity: limits::DIALLED });
    shapes.insert(maps::RESPONSES, Shape { key: 8, value: 64, capacity: limits::RESPONSES });
    shapes.insert(maps::UNANSWERED, Shape { key: 4, value: 16, capacity: limits::UNANSWERED });
    shapes.insert(maps::TSO_TRIALS, Shape { key: 16, value: 8, capacity: limits::TSO_TRIALS });
    let contexts = |capacity| Shape { key: 4, value: size_of::<mesh_common::tso::Context>() as u32, capacity };
    shapes.extend(maps::TSO_CONTEXTS.into_iter().zip([limits::TSO_SENDERS, limits::TSO_RECEIVERS].map(contexts)));
    shapes.insert(maps::HELD, Shape { key: 0, value: 0, capacity: limits::HELD_BYTES });
    shapes.insert(SINK, Shape { key: 4, value: 4, capacity: 1 });
    shapes.insert(CACHE_VERSIONS_SECTION, Shape { key: 4, value: size_of::<CacheVersions>() as u32, capacity: 1 });
    shapes.insert(GENERATION, Shape { key: 4, value: 8, capacity: 1 });
    shapes.extend([(STATS, traffic_stats), (WATCH, watch), (EVENTS, buffers), (CAPTURED, buffers)]);
    shapes
}

#[test]
fn the_maps_of_the_programs_are_those_the_daemon_knows() {
    let object = Object::parse(OBJECT).expect("the embedded object is an eBPF ELF");
    let of_the_programs: BTreeMap<_, _> = object
        .maps
        .iter()
        .filter(|(name, _)| !name.starts_with(".rodata") && !PRIVATE.contains(&name.as_str()))
        .map(|(name, map)| {
            let shape = Shape { key: map.key_size(), value: map.value_size(), capacity: map.max_entries() };
            (name.as_str(), shape)
        })
        .collect();
    assert_eq!(of_the_programs, of_the_daemon());
}

#[test]
fn the_programs_declare_a_licence_that_opens_all_helpers() {
    let object = Object::parse(OBJECT).expect("the embedded object is an eBPF ELF");
    assert_eq!(object.license.to_str(), Ok("Dual MIT/GPL"));
}
