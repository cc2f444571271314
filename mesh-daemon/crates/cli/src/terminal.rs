//! Temporary modes of the terminal on standard input.

use anyhow::{Context as _, Result};
use rustix::termios::{self, LocalModes, OptionalActions, Termios};

/// Guard that restores the previous mode.
pub(super) struct TerminalMode(Termios);

impl TerminalMode {
    /// Passes every key on unprocessed.
    pub(super) fn raw() -> Result<Self> {
        Self::set(Termios::make_raw)
    }

    /// Echoes only the end of a line.
    pub(super) fn no_echo() -> Result<Self> {
        Self::set(|mode| mode.local_modes = (mode.local_modes - LocalModes::ECHO) | LocalModes::ECHONL)
    }

    fn set(change: impl FnOnce(&mut Termios)) -> Result<Self> {
        let before = termios::tcgetattr(std::io::stdin()).context("read the settings of the terminal")?;
        let mut mode = before.clone();
        change(&mut mode);
        termios::tcsetattr(std::io::stdin(), OptionalActions::Now, &mode).context("set the mode of the terminal")?;
        Ok(Self(before))
    }
}

impl Drop for TerminalMode {
    fn drop(&mut self) {
        let _ = termios::tcsetattr(std::io::stdin(), OptionalActions::Now, &self.0);
    }
}
