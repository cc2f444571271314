//! Startup checks that run before anything is modified.

use std::fs::{File, TryLockError};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::config::Config;
use super::permissions;
use super::runtime::RuntimeKind;
use crate::node::error::NodeError;
use crate::node::format;
use crate::node::paths::Paths;
use crate::runtime::RuntimeError;
use nix::unistd::AccessFlags;

/// Time for a killed daemon to release its lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// Validates the options while another daemon may be running, so that a package upgrade does not stop it for one that
/// cannot start.
///
/// # Errors
///
/// If the root is not a directory or has a newer format, or the OCI runtime, the address hook, the source NAT ports or a TLS file
/// is unusable, or the host's firewall would close ports that the running data path serves.
pub fn validate(config: &Config) -> Result<(), NodeError> {
    if let Some(file) = [&config.root, &config.run].into_iter().find(|path| path.is_file()) {
        return Err(NodeError::Folder { path: file.clone(), source: std::io::ErrorKind::NotADirectory.into() });
    }
    format::read(&config.root)?;
    if let (RuntimeKind::Oci, Some(program)) = (&config.runtime.kind, &config.runtime.program) {
        let asked = Command::new(program).arg("--version").stdin(Stdio::null()).output();
        asked.map_err(|source| RuntimeError::Program { program: program.clone(), source })?;
    }
    let is_program =
        |path: &&std::path::PathBuf| path.is_file() && nix::unistd::access(*path, AccessFlags::X_OK).is_ok();
    if let Some(hook) = config.address_hook.as_ref().filter(|hook| !is_program(hook)) {
        return Err(NodeError::Hook(hook.clone()));
    }
    check_ports(config)?;
    config.listeners.check()?;
    super::closed_ports::check(config)
}

/// Refuses source NAT ports that would starve the host.
pub(crate) fn check_ports(config: &Config) -> Result<(), NodeError> {
    Ok(config.datapath.masquerade_ports.map_or(Ok(()), crate::datapath::masquerade::check)?)
}

/// Locks the root directory until the returned file is dropped.
pub(crate) async fn lock(root: &Path) -> Result<File, NodeError> {
    let folder = File::open(root).map_err(|source| NodeError::Folder { path: root.to_owned(), source })?;
    let begun = Instant::now();
    // Start anyway if the file system does not support locks.
    while matches!(folder.try_lock(), Err(TryLockError::WouldBlock)) {
        if begun.elapsed() > LOCK_TIMEOUT {
            return Err(NodeError::RootInUse(root.to_owned()));
        }
        sleep(LOCK_TIMEOUT / 20).await;
    }
    Ok(folder)
}

/// Creates the state directories, for the daemon alone.
pub(crate) fn make_folders(config: &Config) -> Result<Paths, NodeError> {
    let paths = Paths { root: config.root.clone(), run: config.run.clone() };
    for folder in [paths.swarm(), paths.namespaces()] {
        std::fs::create_dir_all(&folder).map_err(|source| NodeError::Folder { path: folder, source })?;
    }
    permissions::restrict(&paths);
    Ok(paths)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_root_has_one_daemon() {
        let root = tempfile::tempdir().unwrap();
        let _first = lock(root.path()).await.unwrap();
        assert!(matches!(lock(root.path()).await, Err(NodeError::RootInUse(_))));
    }
}
