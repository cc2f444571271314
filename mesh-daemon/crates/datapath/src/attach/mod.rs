//! Attaches programs to interfaces. The BPF links are pinned, so they outlive the daemon, and the next daemon replaces
//! each program atomically.
//!
//! Before kernel 6.6 (no TCX) a TC program is a filter on the clsact qdisc. Its fixed priority and handle let the next
//! daemon find it.

pub(crate) mod extack;
pub(crate) mod link;

use std::collections::BTreeSet;
use std::io;
use std::os::fd::AsFd as _;

use aya::Ebpf;
use aya::programs::links::{FdLink, LinkError, PinnedLink};
use aya::programs::tc::{self, NlOptions, SchedClassifierLink, TcAttachOptions, TcError, TcHandle};
use aya::programs::xdp::{XdpError, XdpLink};
use aya::programs::{LinkOrder, ProgramError, SchedClassifier, TcAttachType, Xdp, XdpMode};
use serde::Serialize;

use super::Pins;
use super::facts::Facts;
use super::features::Feature;
use super::gate::HostFirewall;
use super::sizes::MAX_CONNTRACK;
use super::verifier::retry;
use super::xdp_policy::XdpRule;

/// The XDP program of the uplinks.
pub const UNDERLAY: &str = "underlay";
/// The TC program of the uplinks.
pub const UNDERLAY_BULK: &str = "underlay_bulk";
/// The TC program that runs before [`UNDERLAY_BULK`] on L3 devices.
pub const FRAME: &str = "frame";
/// The TC program of tasks' links.
pub const CONTAINER: &str = "container";
/// The egress program of tasks' links; runs after [`CONTAINER`].
pub const EGRESS: &str = "outward";
/// The TC program for source NAT on the loopback interface.
pub const HOST_SNAT: &str = "host_lend";
/// The TC program that runs after [`HOST_SNAT`].
pub const HOST: &str = "host";
/// The TC program on the egress of uplinks.
pub const HOST_EGRESS: &str = "host_egress";
/// The TC program of tasks' own loopback interfaces.
pub const DNS_REDIRECT: &str = "names";
/// The loopback interface.
pub const LOOPBACK: &str = "lo";
/// The TC programs.
const TC_PROGRAMS: [&str; 8] = [UNDERLAY_BULK, FRAME, CONTAINER, EGRESS, HOST_SNAT, HOST, HOST_EGRESS, DNS_REDIRECT];

/// The refusal of an interface that is taken.
pub(super) const OTHER_PROGRAM: &str = "it runs another XDP program";

/// The priority of our filter on a clsact qdisc.
pub(super) const PRIORITY: u16 = 0x6d65;
/// The priority of a second filter, which gets what the first passes.
pub const SECOND_PRIORITY: u16 = PRIORITY + 1;
/// See [`PRIORITY`].
pub(super) const HANDLE: TcHandle = TcHandle::new(0, 0x7368);

/// A program could not be attached.
#[derive(Debug, thiserror::Error)]
pub enum AttachError {
    /// It is not in the object.
    #[error("the eBPF object has no program {0}")]
    Missing(&'static str),
    /// The kernel's verifier refused it.
    #[error("load program {program}")]
    Load {
        /// The program.
        program: &'static str,
        /// The cause.
        #[source]
        source: Box<ProgramError>,
    },
    /// The kernel refused.
    #[error("attach {program} to {interface}")]
    Attach {
        /// The program.
        program: &'static str,
        /// The interface.
        interface: String,
        /// The cause.
        #[source]
        source: Box<ProgramError>,
    },
    /// The pin.
    #[error("pin the link of {program} on {interface}")]
    Pin {
        /// The program.
        program: &'static str,
        /// The interface.
        interface: String,
        /// The cause.
        #[source]
        source: Box<aya::pin::PinError>,
    },
    /// An existing link could not be adopted.
    #[error("adopt the link of {program} on {interface}")]
    Adopt {
        /// The program.
        program: &'static str,
        /// The interface.
        interface: String,
        /// The cause.
        #[source]
        source: LinkError,
    },
    /// Pins could not be read or removed.
    #[error("clear old links")]
    Clear(#[source] io::Error),
}

impl AttachError {
    /// Whether the interface no longer exists.
    pub(super) fn is_no_device(&self) -> bool {
        matches!(self, Self::Attach { source, .. } if errno(source) == Some(nix::libc::ENODEV))
    }
}

/// How TC programs are attached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum TcMode {
    /// TCX where the kernel has it, else clsact.
    #[default]
    Auto,
    /// The clsact qdisc, as before kernel 6.6.
    Clsact,
}

impl TcMode {
    /// Whether TC programs are attached to clsact qdiscs.
    pub fn uses_clsact(self) -> bool {
        self == Self::Clsact || !Feature::Tcx.is_present()
    }
}

/// How programs are loaded and attached: the options that `meshd node` and `meshd datapath` share.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct AttachOptions {
    /// Attach mode for TC programs.
    #[arg(long, value_enum, default_value_t)]
    pub tc: TcMode,
    /// Use XDP in front of TC: auto (where the host's own traffic loses nothing by it), on or off; INTERFACE=MODE sets one
    /// interface (repeatable).
    #[arg(long, value_name = "MODE", value_delimiter = ',', default_value = "auto")]
    pub xdp: Vec<XdpRule>,
    /// Let the host's firewall judge the clients of published ports, and tasks that call the host.
    #[arg(long, value_enum, value_name = "MODE", default_value_t)]
    pub host_firewall: HostFirewall,
    /// Minimum number of conntrack entries, in force from the next reboot (default: by the host's memory, 229376 to 1835008).
    #[arg(long, value_name = "ENTRIES", value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_CONNTRACK)))]
    pub conntrack_max: Option<u32>,
}

/// Loads every program that is attached to an interface.
///
/// # Errors
/// One is missing or refused.
pub fn load(ebpf: &mut Ebpf) -> Result<(), AttachError> {
    if Feature::Xdp.is_present() {
        load_xdp(ebpf)?;
    }
    load_tc(ebpf)
}

/// Loads the TC programs. The verifier sees them all before any is attached.
pub(super) fn load_tc(ebpf: &mut Ebpf) -> Result<(), AttachError> {
    TC_PROGRAMS.into_iter().try_for_each(|program| load_one(ebpf, program))
}

/// Loads the XDP program, unless it is loaded. A node without XDP never pays for that.
pub(super) fn load_xdp(ebpf: &mut Ebpf) -> Result<(), AttachError> {
    if xdp(ebpf)?.fd().is_ok() { Ok(()) } else { load_one(ebpf, UNDERLAY) }
}

/// Loads one program, which takes the verifier a quarter of a second.
///
/// # Errors
/// It is missing or refused.
pub(super) fn load_one(ebpf: &mut Ebpf, name: &'static str) -> Result<(), AttachError> {
    let loaded = if name == UNDERLAY {
        let program = xdp(ebpf)?;
        retry(|| program.load())
    } else {
        let program = classifier(ebpf, name)?;
        retry(|| program.load())
    };
    loaded.map_err(|source| AttachError::Load { program: name, source: Box::new(source) })
}

fn xdp(ebpf: &mut Ebpf) -> Result<&mut Xdp, AttachError> {
    ebpf.program_mut(UNDERLAY).and_then(|program| program.try_into().ok()).ok_or(AttachError::Missing(UNDERLAY))
}

pub(super) fn classifier<'a>(ebpf: &'a mut Ebpf, name: &'static str) -> Result<&'a mut SchedClassifier, AttachError> {
    ebpf.program_mut(name).and_then(|program| program.try_into().ok()).ok_or(AttachError::Missing(name))
}

/// The interface to attach to.
#[derive(Clone, Copy, Debug)]
pub struct Target<'a> {
    /// Its name.
    pub name: &'a str,
    /// The interface index.
    pub ifindex: u32,
    /// Its MTU.
    pub mtu: u32,
    /// The XDP program on it.
    pub xdp_program: Option<u32>,
    /// Do its packets have no link-layer header?
    pub is_l3: bool,
}

/// Attaches the XDP program, or replaces the one of an earlier daemon. Returns the reason if the driver refuses.
///
/// # Errors
/// The kernel refuses before it asks the driver.
pub fn native_xdp(ebpf: &mut Ebpf, pins: &Pins, target: Target<'_>) -> Result<Option<String>, AttachError> {
    load_xdp(ebpf)?;
    let pin = pins.link(UNDERLAY, target.ifindex);
    let attach = |source| attach_error(UNDERLAY, target.name, source);
    let adopt = |source| AttachError::Adopt { program: UNDERLAY, interface: target.name.to_owned(), source };
    if let Some(old) = pinned(&pin).map_err(adopt)? {
        let old = FdLink::from(old);
        let ours = old.info().map_err(adopt)?.program_id();
        let program = xdp(ebpf)?;
        // If the program is this daemon's, the MTU has changed.
        let is_same = program.info().map_err(attach)?.id() == ours;
        if target.xdp_program == Some(ours)
            && (!is_same || link::empty(&pin).is_ok())
            && let Ok(id) = program.attach_to_link(XdpLink::try_from(old).map_err(adopt)?)
        {
            // Dropping the link closes our descriptor; the pin keeps it attached.
            program.take_link(id).map_err(attach)?;
            return Ok(None);
        }
        // The driver refuses, and gives its reason below. Or another interface has reused the index, and this link is defunct.
        if let Err(error) = link::release(&pin, target.ifindex, target.mtu) {
            return Ok(Some(error.to_string()));
        }
    }
    let program = xdp(ebpf)?;
    let id = match program.attach_to_if_index(target.ifindex, XdpMode::Driver) {
        Ok(id) => id,
        Err(error) if matches!(errno(&error), Some(nix::libc::EBUSY | nix::libc::EEXIST)) => {
            return Ok(Some(OTHER_PROGRAM.to_owned()));
        }
        Err(error) if is_driver_error(&error) => {
            let said = extack::of_xdp(target.ifindex, program.fd().map_err(attach)?.as_fd());
            return Ok(Some(said.unwrap_or_else(|| root(&error))));
        }
        Err(error) => return Err(attach(error)),
    };
    let link = program.take_link(id).map_err(attach)?;
    let link = FdLink::try_from(link).map_err(adopt)?;
    link.pin(&pin).map_err(|source| pin_error(UNDERLAY, target.name, source))?;
    Ok(None)
}

/// Attaches a TC program first on its side of an interface, or replaces that of an earlier daemon.
///
/// # Errors
/// The kernel refuses.
pub fn classifier_first(
    ebpf: &mut Ebpf,
    pins: &Pins,
    mode: TcMode,
    name: &'static str,
    target: Target<'_>,
) -> Result<(), AttachError> {
    let pin = pins.link(name, target.ifindex);
    let attach = |source| attach_error(name, target.name, source);
    let adopt = |source| AttachError::Adopt { program: name, interface: target.name.to_owned(), source };
    let program = classifier(ebpf, name)?;
    if mode.uses_clsact() {
        return clsact(program, name, target);
    }
    if let Some(old) = pinned(&pin).map_err(adopt)? {
        let link = SchedClassifierLink::try_from(FdLink::from(old)).map_err(adopt)?;
        match program.attach_to_link(link) {
            Ok(id) => {
                program.take_link(id).map_err(attach)?;
                return Ok(());
            }
            // The interface went away, and another has its number now.
            Err(error) if is_gone(&error) => std::fs::remove_file(&pin).map_err(AttachError::Clear)?,
            Err(error) => return Err(attach(error)),
        }
    }
    // First, so that existing filters never see our packets.
    let order = TcAttachOptions::TcxOrder(LinkOrder::first());
    let id = program.attach_with_options(target.name, side(name), order).map_err(attach)?;
    let link = program.take_link(id).map_err(attach)?;
    let link = FdLink::try_from(link).map_err(adopt)?;
    link.pin(&pin).map_err(|source| pin_error(name, target.name, source))?;
    Ok(())
}

fn side(program: &str) -> TcAttachType {
    if program == HOST_EGRESS { TcAttachType::Egress } else { TcAttachType::Ingress }
}

fn clsact(program: &mut SchedClassifier, name: &'static str, target: Target<'_>) -> Result<(), AttachError> {
    let attach = |source| attach_error(name, target.name, source);
    let is_second = name == EGRESS || name == HOST || name == UNDERLAY_BULK && target.is_l3;
    let priority = if is_second { SECOND_PRIORITY } else { PRIORITY };
    match tc::qdisc_add_clsact(target.name) {
        Ok(()) => {}
        Err(error) if netlink_errno(&error) == Some(nix::libc::EEXIST) => {}
        Err(error) => return Err(attach(error.into())),
    }
    let ours = || SchedClassifierLink::attached(target.name, side(name), priority, HANDLE, None);
    let old = ours().map_err(|error| attach(error.into()))?;
    let id = match program.attach_to_link(old) {
        Ok(id) => id,
        // ENOENT: there is none to replace.
        Err(ProgramError::TcError(error)) if netlink_errno(&error) == Some(nix::libc::ENOENT) => {
            let options = TcAttachOptions::Netlink(NlOptions { priority, handle: HANDLE, ..NlOptions::default() });
            program.attach_with_options(target.name, side(name), options).map_err(attach)?
        }
        Err(error) => return Err(attach(error)),
    };
    let link = program.take_link(id).map_err(attach)?;
    // Dropping it would detach the program; it stays until `clsact::remove`.
    std::mem::forget(link);
    Ok(())
}

/// Removes the pins of TC links that are not in `wanted`.
///
/// # Errors
/// A pin cannot be removed.
pub fn clear(pins: &Pins, wanted: &BTreeSet<(&str, u32)>) -> Result<(), AttachError> {
    for (program, ifindex) in pins.attached().map_err(AttachError::Clear)? {
        if program != UNDERLAY && !wanted.contains(&(program.as_str(), ifindex)) {
            std::fs::remove_file(pins.link(&program, ifindex)).map_err(AttachError::Clear)?;
        }
    }
    Ok(())
}

/// Takes the XDP program off the interfaces that `stays` does not name. Returns the errors of drivers that keep it.
pub(super) fn clear_xdp(pins: &Pins, facts: &Facts, stays: impl Fn(u32) -> bool) -> Vec<(u32, io::Error)> {
    let attached = pins.attached().unwrap_or_default().into_iter();
    let stale =
        attached.filter(|(program, ifindex)| program == UNDERLAY && !stays(*ifindex)).map(|(_, ifindex)| ifindex);
    let release = |ifindex| {
        let mtu = facts.interfaces.values().find(|it| it.ifindex == ifindex).map_or(0, |it| it.mtu);
        Some((ifindex, link::release(&pins.link(UNDERLAY, ifindex), ifindex, mtu).err()?))
    };
    stale.filter_map(release).collect()
}

fn pinned(path: &std::path::Path) -> Result<Option<PinnedLink>, LinkError> {
    match PinnedLink::from_pin(path) {
        Ok(link) => Ok(Some(link)),
        Err(LinkError::SyscallError(error)) if error.io_error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

pub(super) fn netlink_errno(error: &TcError) -> Option<i32> {
    match error {
        TcError::NetlinkError(error) => error.raw_os_error(),
        _ => None,
    }
}

fn errno(error: &ProgramError) -> Option<i32> {
    match error {
        ProgramError::SyscallError(error) => error.io_error.raw_os_error(),
        ProgramError::XdpError(XdpError::NetlinkError(error)) => error.raw_os_error(),
        ProgramError::TcError(TcError::NetlinkError(error)) => error.raw_os_error(),
        ProgramError::TcError(TcError::IoError(error)) => error.raw_os_error(),
        _ => None,
    }
}

/// Whether the driver rejects native XDP, at all or with these settings. Each driver has its own errno for that, so
/// this lists those of the core kernel.
fn is_driver_error(error: &ProgramError) -> bool {
    use nix::libc::{ENODEV, EPERM};
    errno(error).is_some_and(|errno| ![ENODEV, EPERM].contains(&errno))
}

/// The root cause of an error.
fn root(error: &ProgramError) -> String {
    errno(error).map_or_else(|| error.to_string(), |errno| io::Error::from_raw_os_error(errno).to_string())
}

/// ENOLINK: the kernel lets go of the links of an interface that is deleted.
fn is_gone(error: &ProgramError) -> bool {
    errno(error) == Some(nix::libc::ENOLINK)
}

fn attach_error(program: &'static str, interface: &str, source: ProgramError) -> AttachError {
    AttachError::Attach { program, interface: interface.to_owned(), source: Box::new(source) }
}

fn pin_error(program: &'static str, interface: &str, source: aya::pin::PinError) -> AttachError {
    AttachError::Pin { program, interface: interface.to_owned(), source: Box::new(source) }
}
