//! Gets a program past the verifier.

use aya::programs::ProgramError;

/// The verifier stops with EAGAIN when a signal comes in, and each child that ends sends one. libbpf tries five times:
/// too few beside tasks that come and go.
pub(super) fn retry(mut load: impl FnMut() -> Result<(), ProgramError>) -> Result<(), ProgramError> {
    const MAX_ATTEMPTS: u32 = 20;
    let interrupted = |error: &ProgramError| match error {
        ProgramError::LoadError { io_error, .. } => io_error.raw_os_error() == Some(nix::libc::EAGAIN),
        _ => false,
    };
    for _ in 1..MAX_ATTEMPTS {
        match load() {
            Err(error) if interrupted(&error) => {}
            other => return other,
        }
    }
    load()
}
