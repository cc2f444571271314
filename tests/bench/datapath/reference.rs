//! Configures the reference balancer of bench-ebpf.

use std::net::Ipv4Addr;

use anyhow::{Context as _, Result};
use aya::Ebpf;
use aya::maps::{Array, HashMap};
use mesh_common::header::proto;

use super::driver;
use super::fixtures::{PORT_REMOTE, VTEP};

pub(super) const PROGRAM: &str = "reference_balancer";
pub(super) const SERVICES: u16 = 128;
pub(super) const BACKENDS: u32 = 100;

/// Gives it the TCP ports of mesh's remote services.
pub(super) fn configure(ebpf: &mut Ebpf) -> Result<()> {
    let addr = u32::from_ne_bytes(VTEP.parse::<Ipv4Addr>()?.octets());
    let mut services: HashMap<_, [u32; 5], u32> = ebpf.map_mut("REF_SERVICES").context("REF_SERVICES")?.try_into()?;
    for service in 0..SERVICES {
        let port = u32::from((PORT_REMOTE + service).to_be()) | u32::from(proto::TCP) << 16;
        services.insert([addr, 0, 0, 0, port], u32::from(service), 0)?;
    }
    let mut rings: Array<_, [u32; 65_537]> = ebpf.map_mut("REF_RINGS").context("REF_RINGS")?.try_into()?;
    let ring: Vec<u32> = (1..=BACKENDS).cycle().take(65_537).collect();
    let ring: &[u32; 65_537] = ring.as_slice().try_into()?;
    (0..SERVICES).try_for_each(|service| rings.set(service.into(), ring, 0))?;
    let mut backends: Array<_, [u32; 5]> = ebpf.map_mut("REF_BACKENDS").context("REF_BACKENDS")?.try_into()?;
    Ok((1..=BACKENDS).try_for_each(|number| backends.set(number, [(0x0a01_0000 + number).to_be(), 0, 0, 0, 0], 0))?)
}

/// Sets the count of new connections, and keeps the clock from resetting it.
pub(super) fn set_new_flows(ebpf: &mut Ebpf, flows: u64) -> Result<()> {
    driver::set_per_cpu(ebpf, "REF_RATE", [flows, u64::MAX])
}
