//! Which programs are attached, and to what.

use std::io;

use aya::programs::links::{FdLink, LinkError, PinnedLink};
use aya::programs::{ProgramError, ProgramInfo, loaded_programs};

use crate::facts::Observer;
use crate::netlink::NetlinkError;
use crate::{Pins, clsact};

/// The attached programs could not be listed.
#[derive(Debug, thiserror::Error)]
pub enum ProgramsError {
    /// The folder of attachments.
    #[error("list the attachments below {}", pins.root().display())]
    List {
        /// Where.
        pins: Pins,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// One attachment.
    #[error("inspect the attachment of {program} to interface {ifindex}")]
    Link {
        /// The program.
        program: String,
        /// The interface index.
        ifindex: u32,
        /// The cause.
        #[source]
        source: LinkError,
    },
    /// The list of programs.
    #[error("list the kernel's programs")]
    Programs(#[source] ProgramError),
    /// The runtime for netlink.
    #[error("start a runtime")]
    Runtime(#[source] io::Error),
    /// The interfaces.
    #[error(transparent)]
    Netlink(#[from] NetlinkError),
}

/// A program on an interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attached {
    /// The program.
    pub program: String,
    /// Number of the interface.
    pub ifindex: u32,
    /// The kernel's number of the program.
    pub id: u32,
    /// The kernel's fingerprint of its instructions; `None` if the program is gone meanwhile.
    pub tag: Option<u64>,
}

/// Every attachment that is pinned, and those on the clsact qdiscs of this network namespace.
///
/// # Errors
/// The pins or the kernel cannot be asked.
pub fn attached(pins: &Pins) -> Result<Vec<Attached>, ProgramsError> {
    let list = |source| ProgramsError::List { pins: pins.clone(), source };
    let infos: Result<Vec<ProgramInfo>, _> = loaded_programs().collect();
    let infos = infos.map_err(ProgramsError::Programs)?;
    let mut attached = on_clsact()?;
    for (program, ifindex) in pins.attached().map_err(list)? {
        let wrong = |source| ProgramsError::Link { program: program.clone(), ifindex, source };
        let link = FdLink::from(PinnedLink::from_pin(pins.link(&program, ifindex)).map_err(wrong)?);
        let id = link.info().map_err(wrong)?.program_id();
        attached.push((program, ifindex, id));
    }
    let tag = |id| infos.iter().find(|info| info.id() == id).map(ProgramInfo::tag);
    Ok(attached.into_iter().map(|(program, ifindex, id)| Attached { program, ifindex, id, tag: tag(id) }).collect())
}

/// Name, interface and id of each.
fn on_clsact() -> Result<Vec<(String, u32, u32)>, ProgramsError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(ProgramsError::Runtime)?.block_on(async {
        let (observer, mut found) = (Observer::open()?, Vec::new());
        for interface in observer.read_interfaces().await?.interfaces.values() {
            let programs = clsact::programs(observer.handle(), interface.ifindex).await;
            found.extend(programs.into_iter().map(|(name, id)| (name, interface.ifindex, id)));
        }
        Ok(found)
    })
}
