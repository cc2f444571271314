//! `meshctl datapath explain`: the verdict that a packet would get on this node, and why.
//!
//! The verdict comes from the real program, run in [`super::sandbox`]. The steps are computed from the current maps by
//! the code shared with the kernel side. The explanation reports any disagreement.

use std::net::{IpAddr, SocketAddr};

use mesh_common::addr::Mac;
use mesh_common::esp::is_encrypted;
use mesh_common::event::verdict;
use mesh_common::header::{proto, tcp_flag};
use mesh_common::node::{LOOPBACK, VtepKey};

use super::super::Pins;
use super::super::attach::{CONTAINER, EGRESS, HOST, HOST_SNAT, UNDERLAY, UNDERLAY_BULK};
use super::super::maps::{Maps, MapsError};
use super::super::tables::Tables;
pub use super::context::ExplainLine;
use super::context::{AttachedMatch, ExplainContext, Ingress};
use super::decision;
use super::dissect::{self, Packet};
use super::programs::{self, Attached, ProgramsError};
use super::sandbox::{Sandbox, SandboxError, TestRunResult};
use crate::subnet::addr;

/// A packet cannot be explained.
#[derive(Debug, thiserror::Error)]
pub enum ExplainError {
    /// The maps.
    #[error(transparent)]
    Maps(#[from] MapsError),
    /// The run.
    #[error(transparent)]
    Sandbox(#[from] SandboxError),
    /// The attached programs.
    #[error(transparent)]
    Programs(#[from] ProgramsError),
    /// Source and destination differ in family.
    #[error("{src} and {dst} have different address families")]
    Families {
        /// One end.
        src: IpAddr,
        /// The other.
        dst: IpAddr,
    },
    /// `NODE` has not been written.
    #[error("the map NODE is empty: meshd has not configured this node yet")]
    NotConfigured,
    /// No program sees it.
    #[error(
        "the host routes traffic from this node to {dst}, and no mesh program handles it here; run this command on \
         the node that has this address"
    )]
    Leaves {
        /// The destination.
        dst: IpAddr,
    },
    /// `--from` matches no sender.
    #[error(
        "--from {text:?} is neither `underlay`, an interface of this node, the address of a task of this node, nor the \
         VTEP address of a member"
    )]
    UnknownSender {
        /// The input.
        text: String,
    },
    /// Tasks of several networks have the address.
    #[error("tasks of several networks have the address {ip}; name the interface of one: {}", links.join(", "))]
    Ambiguous {
        /// The address.
        ip: IpAddr,
        /// Their interfaces.
        links: Vec<String>,
    },
    /// Another node would not send such a packet here.
    #[error("node {node} would not forward this packet to this node: {why}")]
    Elsewhere {
        /// Its VTEP address.
        node: IpAddr,
        /// The reason.
        why: String,
    },
}

/// The packet asked about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExplainRequest {
    /// The source.
    pub src: SocketAddr,
    /// The destination.
    pub dst: SocketAddr,
    /// TCP or UDP.
    pub proto: u8,
    /// Is it the middle of a TCP connection, and not its beginning?
    pub midflow: bool,
    /// Where it comes in: `underlay`, an interface, a task's address, a member's VTEP address. Left out: from the task
    /// or host that has the source address, else from the underlay.
    pub from: Option<String>,
}

/// What became of the packet.
#[derive(Clone, Debug)]
pub struct Explanation {
    /// The steps of the decision.
    pub lines: Vec<ExplainLine>,
    /// The last verdict: see [`super::event_reader::verdict_name`].
    pub verdict: u8,
    /// Why it was dropped or refused, if it was.
    pub reason: Option<mesh_common::drop::DropReason>,
}

/// Answers by the maps and programs of the daemon with these pins. `name_of` and `number_of` know the
/// interfaces of this network namespace.
///
/// # Errors
/// There is no data path here, or the question makes no sense on this node.
pub fn explain(
    pins: &Pins,
    request: &ExplainRequest,
    name_of: &dyn Fn(u32) -> String,
    number_of: &dyn Fn(&str) -> Option<u32>,
) -> Result<Explanation, ExplainError> {
    let (src, dst) = (request.src.ip(), request.dst.ip());
    if src.is_ipv4() != dst.is_ipv4() {
        return Err(ExplainError::Families { src, dst });
    }
    let live = Maps::open(pins)?;
    let tables = live.tables()?;
    let config = *tables.config.get(&0).ok_or(ExplainError::NotConfigured)?;
    let opening = if request.midflow { tcp_flag::ACK } else { tcp_flag::SYN };
    let packet = Packet {
        src,
        dst,
        proto: request.proto,
        ports: Some((request.src.port(), request.dst.port())),
        tcp_flags: if request.proto == proto::TCP { opening } else { 0 },
        fragment: false,
    };
    let entry = entry(request, &tables, config.uplink, name_of, number_of)?;
    let mut context = ExplainContext { tables: &tables, packet, entry, name_of };
    let mut bytes = context.frame()?;
    let mut lines = decision::lookups(&context);
    let mut sandbox = Sandbox::load(pins, &live, &tables)?;
    let attached = programs::attached(pins)?;
    let ifindex = match entry {
        Ingress::Uplink(ifindex) | Ingress::Link(ifindex) | Ingress::Node(ifindex, _) => ifindex,
        Ingress::Loopback => LOOPBACK,
    };
    let vni = dissect::Frame::read(&bytes, u16::from_be_bytes(config.vxlan_port)).vni;
    let programs: &[&'static str] = match entry {
        Ingress::Link(_) => &[CONTAINER, EGRESS],
        // XDP sees it encrypted, and passes it.
        Ingress::Node(..) if vni.is_some_and(is_encrypted) => &[UNDERLAY_BULK],
        Ingress::Uplink(by) | Ingress::Node(by, _) if !pins.link(UNDERLAY, by).exists() => &[UNDERLAY_BULK],
        Ingress::Uplink(_) | Ingress::Node(..) => &[UNDERLAY, UNDERLAY_BULK],
        Ingress::Loopback => &[HOST_SNAT, HOST],
    };
    let mut last: Option<TestRunResult> = None;
    for program in programs {
        // TC sees what XDP passes, and the second program of a link what the first does.
        if last.as_ref().is_some_and(|ran| ran.report.event.verdict != verdict::PASSED) {
            break;
        }
        let ran = sandbox.run(program, ifindex, &bytes)?;
        let attached_match = attached_match(&attached, program, ifindex, sandbox.tag(program)?);
        lines.extend(decision::program(&context, program, attached_match, &ran));
        if *program == HOST_SNAT && ran.frame != bytes {
            // It goes on as another packet.
            bytes.clone_from(&ran.frame);
            context.packet = dissect::Frame::read(&bytes, 0).packet.unwrap_or(packet);
            lines.extend(decision::lookups(&context));
        }
        last = Some(ran);
    }
    let (verdict, reason) = last.map_or((verdict::PASSED, None), |ran| {
        // A rejection counts its reason before the program ends, and leaves as a reply.
        let refused = ran.drops.first().map(|(reason, _)| *reason);
        (ran.report.event.verdict, ran.report.reason().or(refused))
    });
    Ok(Explanation { lines, verdict, reason })
}

fn attached_match(attached: &[Attached], program: &str, ifindex: u32, tag: u64) -> AttachedMatch {
    match attached.iter().find(|one| one.program == program && one.ifindex == ifindex) {
        Some(one) if one.tag == Some(tag) => AttachedMatch::Same(one.id),
        Some(one) => AttachedMatch::Other(one.id),
        None => AttachedMatch::None,
    }
}

fn entry(
    request: &ExplainRequest,
    tables: &Tables,
    uplink: u32,
    name_of: &dyn Fn(u32) -> String,
    number_of: &dyn Fn(&str) -> Option<u32>,
) -> Result<Ingress, ExplainError> {
    let at = |ip: IpAddr| {
        let own = addr(ip);
        let links =
            tables.links.iter().filter(move |(_, link)| [link.addr4, link.addr6, link.mac.link_local()].contains(&own));
        links.map(|(ifindex, _)| *ifindex).collect::<Vec<_>>()
    };
    let one = |ip: IpAddr, links: Vec<u32>| match links[..] {
        [] => Ok(None),
        [link] => Ok(Some(Ingress::Link(link))),
        _ => Err(ExplainError::Ambiguous { ip, links: links.iter().map(|link| name_of(*link)).collect() }),
    };
    let (src, dst) = (request.src.ip(), request.dst.ip());
    let is_own = |ip: IpAddr| ip.is_loopback() || tables.is_local(&addr(ip));
    let own = || if is_own(dst) { Ok(Ingress::Loopback) } else { Err(ExplainError::Leaves { dst }) };
    let Some(text) = &request.from else {
        return match one(src, at(src))? {
            Some(link) => Ok(link),
            None if is_own(src) => own(),
            None => Ok(Ingress::Uplink(uplink)),
        };
    };
    if text == "underlay" {
        return Ok(Ingress::Uplink(uplink));
    }
    if let Some(ifindex) = number_of(text) {
        if ifindex == LOOPBACK {
            return own();
        }
        let is_link = tables.links.contains_key(&ifindex);
        return Ok(if is_link { Ingress::Link(ifindex) } else { Ingress::Uplink(ifindex) });
    }
    let unknown = || ExplainError::UnknownSender { text: text.clone() };
    let ip: IpAddr = text.parse().map_err(|_| unknown())?;
    if tables.vteps.contains_key(&VtepKey { addr: addr(ip) }) {
        return Ok(Ingress::Node(uplink, ip));
    }
    one(ip, at(ip))?.ok_or_else(unknown)
}

impl ExplainContext<'_> {
    /// The frame as it would come in.
    fn frame(&self) -> Result<Vec<u8>, ExplainError> {
        match self.entry {
            Ingress::Uplink(_) => {
                let config = self.tables.config.get(&0).ok_or(ExplainError::NotConfigured)?;
                Ok(dissect::build(&self.packet, (dissect::SENDER, config.uplink_mac)))
            }
            Ingress::Link(ifindex) => {
                let link = self.tables.links.get(&ifindex);
                let own = link.map_or(dissect::SENDER, |link| link.mac);
                let vni = link.map_or(0, |link| link.vni);
                Ok(dissect::build(&self.packet, (own, self.mac_of(vni, self.packet.dst))))
            }
            Ingress::Node(_, vtep) => self.sent_by(vtep),
            Ingress::Loopback => Ok(dissect::build(&self.packet, (Mac::ZERO, Mac::ZERO))),
        }
    }

    fn sent_by(&self, vtep: IpAddr) -> Result<Vec<u8>, ExplainError> {
        let elsewhere = |why: &str| ExplainError::Elsewhere { node: vtep, why: why.to_owned() };
        let config = self.tables.config.get(&0).ok_or(ExplainError::NotConfigured)?;
        let (vni, mac) = match self.forwarded_service() {
            Some((vni, key)) => {
                let selection =
                    decision::selection(self, &key).ok_or_else(|| elsewhere("the service has no backend"))?;
                if selection.backend.node != 0 {
                    return Err(elsewhere("the backend of this flow is on another node"));
                }
                (vni, selection.backend.mac)
            }
            None => {
                let to = addr(self.packet.dst);
                let known = self.tables.neighbours.iter().find(|(key, _)| key.addr == to);
                let (key, neighbour) =
                    known.ok_or_else(|| elsewhere("the destination is neither a task nor a service"))?;
                (key.vni, neighbour.mac)
            }
        };
        let inner = dissect::build(&self.packet, (Mac::ROUTER, mac));
        let here = dissect::ip(config.vtep);
        Ok(dissect::encap(vni, (vtep, here), u16::from_be_bytes(config.vxlan_port), &inner))
    }
}
