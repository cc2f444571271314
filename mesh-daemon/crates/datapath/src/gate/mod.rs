//! Turns the gate on and off, at which the host's firewall judges the clients of published ports.
//!
//! It stays off only while this daemon keeps saying that the host has no firewall. So one that is loaded while no daemon runs holds too.

mod firewall;
pub(crate) mod task_device;

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::time::{Duration, Instant};

use aya::Ebpf;
use aya::maps::{Array, HashMap, Map, MapData, MapError};
use aya::pin::PinError;
use aya::programs::links::FdLink;
use aya::programs::{ProgramError, SkLookup};
use mesh_common::gate::OFF;
use mesh_common::service::{Service, ServiceKey};
use nix::time::{ClockId, clock_gettime};

use self::firewall::Tables;
use super::Pins;
use super::maps::{self, GATE, MapsError};
use super::observability::dissect::protocol;
use super::pins::FORMER_ABI;
use super::verifier::retry;

/// The program that sees a probe pass.
const PROBE_LOOKUP: &str = "probe_lookup";

/// For so many seconds the gate stays off after the daemon has found no firewall.
const OFF_SECONDS: u32 = 5;
/// A firewall that has gone still counts for so long: one that is reloaded has no tables for a moment.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(60);

/// Whether the host's firewall applies to published ports and to tasks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum HostFirewall {
    /// They are as reachable as a program of the host, and tasks are strangers to it.
    #[default]
    Apply,
    /// Published ports bypass it, and tasks reach the host on lo.
    Ignore,
}

/// The gate could not be set up.
#[derive(Debug, thiserror::Error)]
pub enum GateError {
    /// The program is not in the object.
    #[error("the eBPF object has no program {PROBE_LOOKUP}")]
    Missing,
    /// The kernel has refused it.
    #[error("load and attach program {PROBE_LOOKUP}")]
    Program(#[source] Box<ProgramError>),
    /// Its link.
    #[error("pin the link of {PROBE_LOOKUP}")]
    Pin(#[source] PinError),
    /// The namespace or a pin.
    #[error("{0}")]
    File(&'static str, #[source] io::Error),
    /// The switch.
    #[error(transparent)]
    Open(#[from] MapsError),
    /// Its element.
    #[error("write map {GATE}")]
    Write(#[source] MapError),
}

/// The switch of the gate.
pub(super) struct Gate {
    setting: HostFirewall,
    switch: Array<MapData, u32>,
    tables: Tables,
    /// When the host last had a firewall.
    seen_at: Option<Instant>,
}

impl Gate {
    /// Attaches the lookup program in place of that of an earlier daemon. It comes before the programs that send probes.
    pub(super) fn open(ebpf: &mut Ebpf, pins: &Pins, setting: HostFirewall) -> Result<Self, GateError> {
        let switch = maps::typed(maps::open(pins, GATE)?, GATE)?;
        let mut gate = Self { setting, switch, tables: Tables::open(), seen_at: None };
        match setting {
            HostFirewall::Apply => attach(ebpf, pins).and_then(|()| gate.follow())?,
            HostFirewall::Ignore => {
                gate.follow()?;
                let _absent = std::fs::remove_file(pins.program(PROBE_LOOKUP));
            }
        }
        Ok(gate)
    }

    /// Looks for a firewall again.
    pub(super) fn follow(&mut self) -> Result<(), GateError> {
        if self.setting == HostFirewall::Apply && self.tables.exist() {
            self.seen_at = Some(Instant::now());
        }
        let second = clock_gettime(ClockId::CLOCK_MONOTONIC).map_or(0, |now| now.tv_sec() as u32);
        let from = match self.setting {
            HostFirewall::Ignore => OFF,
            HostFirewall::Apply if self.seen_at.is_some_and(|at| at.elapsed() < RELOAD_TIMEOUT) => 1,
            HostFirewall::Apply => second + OFF_SECONDS,
        };
        self.switch.set(0, from, 0).map_err(GateError::Write)
    }
}

/// The published ports that the running programs of version 0.4 serve, spelt as `80/tcp`.
pub fn ungated_ports(pins: &Pins) -> BTreeSet<String> {
    let services = MapData::from_pin(pins.map_of(FORMER_ABI, "SERVICES")).ok();
    let services = services.and_then(|map| HashMap::<_, ServiceKey, Service>::try_from(Map::HashMap(map)).ok());
    let published = services.iter().flat_map(HashMap::keys).flatten().filter(|key| key.vni == 0);
    published.map(|key| format!("{}/{}", u16::from_be_bytes(key.port), protocol(key.proto))).collect()
}

/// Loads the lookup program.
///
/// # Errors
/// It is missing or refused.
pub fn load(ebpf: &mut Ebpf) -> Result<&mut SkLookup, GateError> {
    let program: &mut SkLookup =
        ebpf.program_mut(PROBE_LOOKUP).and_then(|program| program.try_into().ok()).ok_or(GateError::Missing)?;
    retry(|| program.load()).map_err(refused)?;
    Ok(program)
}

fn attach(ebpf: &mut Ebpf, pins: &Pins) -> Result<(), GateError> {
    let program = load(ebpf)?;
    let namespace =
        File::open("/proc/thread-self/ns/net").map_err(|error| GateError::File("open the network namespace", error))?;
    let link = program.attach(namespace).and_then(|id| program.take_link(id)).map_err(refused)?;
    let staged = pins.staged().join(PROBE_LOOKUP);
    FdLink::from(link).pin(&staged).map_err(GateError::Pin)?;
    std::fs::rename(staged, pins.program(PROBE_LOOKUP)).map_err(|error| GateError::File("replace the link", error))
}

fn refused(error: ProgramError) -> GateError {
    GateError::Program(Box::new(error))
}
