//! An XDP program that passes everything. Without one on the other end of a veth, what `XDP_TX` sends is lost.

use anyhow::{Context as _, Result};
use aya::programs::xdp::XdpLink;
use aya::programs::{Xdp, XdpMode};
use aya_obj::programs::XdpAttachType;

use crate::Netns;
use crate::bytecode::{self, EXIT, Kind, MOV_IMMEDIATE};
use crate::topology::Testbed;

const XDP_PASS: i32 = 2;

/// The program on some interfaces, in driver mode, until this is dropped.
pub struct XdpPass {
    _links: Vec<XdpLink>,
}

impl XdpPass {
    /// Attaches it to all ports of the wire.
    pub fn on_wire(bed: &Testbed) -> Result<Self> {
        Self::on(bed, bed.hosts().map(|host| (&bed.wire, host.port.as_str())))
    }

    /// Attaches it to these interfaces.
    pub fn on<'a>(bed: &Testbed, interfaces: impl IntoIterator<Item = (&'a Netns, &'a str)>) -> Result<Self> {
        let pin = bed.pin_dir("xdp-pass")?.join("program");
        bytecode::load(Kind::Xdp, &[(MOV_IMMEDIATE, 0, 0, XDP_PASS), (EXIT, 0, 0, 0)], &pin)?;
        let mut program = Xdp::from_pin(&pin, XdpAttachType::Interface)?;
        std::fs::remove_file(&pin)?;
        let links = interfaces.into_iter().map(|(ns, interface)| {
            let link = ns.enter(|| program.attach(interface, XdpMode::Driver))?;
            let link = link.with_context(|| format!("attaching XDP to {interface} of {}", ns.name()))?;
            Ok(program.take_link(link)?)
        });
        Ok(Self { _links: links.collect::<Result<_>>()? })
    }
}
