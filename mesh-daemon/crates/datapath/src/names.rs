//! DNS redirection: a program on a task's loopback interface moves queries for the embedded server to another port,
//! which leaves port 53 free for the task.
//!
//! The data path pins the program. The caller that starts a resolver attaches it in the task's network namespace,
//! with which it is removed.

use std::{fs, io};

use aya::Ebpf;
use aya::programs::tc::{self, NlOptions, TcAttachOptions};
use aya::programs::{ProgramError, SchedClassifier, TcAttachType};

use super::Pins;
use super::attach::{self, AttachError, DNS_REDIRECT, HANDLE, LOOPBACK, PRIORITY, netlink_errno};

pub use mesh_common::resolver::LISTEN_PORT;

/// Pins the program of this version in the place of the one before.
///
/// # Errors
/// It is not loaded, or the pin cannot be made.
pub(super) fn pin(ebpf: &mut Ebpf, pins: &Pins) -> Result<(), AttachError> {
    let (program, pin) = (attach::classifier(ebpf, DNS_REDIRECT)?, pins.program(DNS_REDIRECT));
    match fs::remove_file(&pin) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(AttachError::Clear(error)),
        _ => {}
    }
    program.pin(&pin).map_err(|source| AttachError::Pin {
        program: DNS_REDIRECT,
        interface: LOOPBACK.to_owned(),
        source: Box::new(source),
    })
}

/// Whether there is a program to attach.
pub fn is_pinned(pins: &Pins) -> bool {
    pins.program(DNS_REDIRECT).exists()
}

/// Attaches the program to the loopback interface of this thread's network namespace, if it is not there.
///
/// # Errors
/// There is none yet, or the kernel refuses.
pub fn attach(pins: &Pins) -> Result<(), ProgramError> {
    let mut program = SchedClassifier::from_pin(pins.program(DNS_REDIRECT))?;
    let is_pinned = |error: &tc::TcError| netlink_errno(error) == Some(nix::libc::EEXIST);
    match tc::qdisc_add_clsact(LOOPBACK) {
        Err(error) if !is_pinned(&error) => return Err(error.into()),
        _ => {}
    }
    let options = NlOptions { priority: PRIORITY, handle: HANDLE, ..NlOptions::default() };
    match program.attach_with_options(LOOPBACK, TcAttachType::Egress, TcAttachOptions::Netlink(options)) {
        Ok(id) => {
            // Dropping it would detach the program.
            std::mem::forget(program.take_link(id)?);
            Ok(())
        }
        Err(ProgramError::TcError(error)) if is_pinned(&error) => Ok(()),
        Err(error) => Err(error),
    }
}
