//! Loads and configures Katran's XDP program, which is not part of this repository. The map layouts are those of its commit 19f08fec.

use std::net::Ipv4Addr;
use std::path::Path;

use anyhow::{Context as _, Result};
use aya::Ebpf;
use aya::maps::{Array, ArrayOfMaps, HashMap, MapData, PerCpuArray};
use aya::programs::{Program, Xdp};
use mesh_common::header::proto;
use nix::time::{ClockId, clock_gettime};

use super::fixtures::{PORT_REMOTE, VTEP};
use super::reference::{BACKENDS, SERVICES};

const PROGRAM: &str = "balancer_ingress";
const RING: u32 = 65_537;
/// The element of `stats` that counts new connections, and has the start of their second.
const NEW_CONNECTIONS: u32 = 512 + 2;

/// The connection table: as large as mesh's.
type Connections = HashMap<MapData, [u64; 5], [u64; 2]>;

/// Katran, with the TCP ports of mesh's remote services.
pub(super) struct Katran {
    ebpf: Ebpf,
}

impl Katran {
    pub(super) fn load(object: &Path) -> Result<Self> {
        let mut ebpf = Ebpf::load_file(object).with_context(|| format!("load {}", object.display()))?;
        let program: &mut Xdp = ebpf.program_mut(PROGRAM).context(PROGRAM)?.try_into()?;
        program.load().context(PROGRAM)?;
        let addr = u32::from_ne_bytes(VTEP.parse::<Ipv4Addr>()?.octets());
        let mut vips: HashMap<_, [u32; 5], [u32; 2]> = ebpf.map_mut("vip_map").context("vip_map")?.try_into()?;
        for service in 0..SERVICES {
            let port = u32::from((PORT_REMOTE + service).to_be()) | u32::from(proto::TCP) << 16;
            vips.insert([addr, 0, 0, 0, port], [0, service.into()], 0)?;
        }
        let mut rings: Array<_, u32> = ebpf.map_mut("ch_rings").context("ch_rings")?.try_into()?;
        (0..RING * u32::from(SERVICES)).try_for_each(|slot| rings.set(slot, 1 + slot % BACKENDS, 0))?;
        let mut reals: Array<_, [u32; 5]> = ebpf.map_mut("reals").context("reals")?.try_into()?;
        (1..=BACKENDS).try_for_each(|number| reals.set(number, [(0x0a01_0000 + number).to_be(), 0, 0, 0, 0], 0))?;
        Ok(Self { ebpf })
    }

    pub(super) fn program(&self) -> Result<&Program> {
        self.ebpf.program(PROGRAM).context(PROGRAM)
    }

    /// Gives it the empty connection table of the reference balancer. All CPUs get the same, because the benchmark moves between them.
    pub(super) fn take_connections(&mut self, reference: &mut Ebpf) -> Result<()> {
        let connections: Connections = reference.take_map("REF_CONNECTIONS").context("REF_CONNECTIONS")?.try_into()?;
        let mut of_cpus: ArrayOfMaps<_, Connections> =
            self.ebpf.map_mut("lru_mapping").context("lru_mapping")?.try_into()?;
        Ok((0..cpus()?).try_for_each(|cpu| of_cpus.set(cpu as u32, &connections, 0))?)
    }

    /// Sets the count of new connections for the next second.
    pub(super) fn set_new_flows(&mut self, flows: u64) -> Result<()> {
        let now = u64::try_from(std::time::Duration::from(clock_gettime(ClockId::CLOCK_MONOTONIC)?).as_nanos())?;
        let mut stats: PerCpuArray<_, [u64; 2]> = self.ebpf.map_mut("stats").context("stats")?.try_into()?;
        Ok(stats.set(NEW_CONNECTIONS, vec![[flows, now]; cpus()?].try_into()?, 0)?)
    }
}

fn cpus() -> Result<usize> {
    Ok(aya::util::nr_cpus().map_err(|(_, error)| error)?)
}
