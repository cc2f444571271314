//! PTY operations that the daemon and the shim share.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use mesh_base::atomic_file;
use rustix::termios::Winsize;

use crate::Size;

/// A free path for a console socket in the OCI runtime's state directory, which only root may enter. The container's own
/// directory would exceed the 107 bytes of a socket path.
pub(super) fn console_socket(state: &Path, number: u64) -> io::Result<PathBuf> {
    // Leaving a swarm removes the directory.
    atomic_file::private_folder(state)?;
    let path = state.join(format!("tty-{}-{number}", std::process::id()));
    // A killed process with the same PID may have left one.
    let _ = std::fs::remove_file(&path);
    Ok(path)
}

/// Receives the PTY master over a console socket (`SCM_RIGHTS`).
pub(super) fn terminal_of(connection: &impl AsFd) -> io::Result<OwnedFd> {
    use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
    let mut space = [std::mem::MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut name = [0; 4096];
    recvmsg(connection, &mut [io::IoSliceMut::new(&mut name)], &mut control, RecvFlags::CMSG_CLOEXEC)?;
    let sent = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut files) => files.next(),
        _ => None,
    });
    sent.ok_or_else(|| io::Error::other("the OCI runtime sent no terminal"))
}

/// Converts a terminal size to the kernel's `winsize`.
pub(super) fn window(size: Size) -> Winsize {
    Winsize { ws_row: size.rows, ws_col: size.columns, ws_xpixel: 0, ws_ypixel: 0 }
}
