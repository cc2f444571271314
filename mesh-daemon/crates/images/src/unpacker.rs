//! `meshd unpack`: the process that unpacks one layer, and the daemon's side of it.
//!
//! A layer is untrusted input. Whatever it makes the decompressor or the tar reader allocate counts against the limit of this
//! process, whose death fails only that layer.

use std::io::{self, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use mesh_base::report::chain;
use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};

use super::ImageError;
use super::unpack::{LayerBlob, unpack};

/// How the helper process is started.
#[derive(Clone, Debug)]
pub struct Unpacker {
    /// The program whose subcommand `unpack` is [`run`]: meshd itself.
    pub program: PathBuf,
    /// The limit of its heap.
    pub memory_bytes: u64,
}

/// The arguments of [`unpack`].
#[derive(Serialize, Deserialize)]
pub(super) struct UnpackRequest {
    pub(super) packed: LayerBlob,
    pub(super) directory: PathBuf,
    pub(super) lower: Vec<PathBuf>,
    pub(super) limit: u64,
}

#[derive(Serialize, Deserialize)]
enum Reply {
    /// The size of the layer's files.
    Unpacked(u64),
    DiskFull,
    /// The layer has an invalid entry, a wrong digest or too much content.
    Invalid(String),
    Failed(String),
}

/// Executes a JSON-encoded request and writes the reply to stdout. The caller has limited the memory.
///
/// # Errors
/// The request is malformed, or the reply cannot be written.
pub fn run(request: &str) -> io::Result<()> {
    // The next daemon reuses the directory.
    nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?;
    // Gives up the daemon's protection from the OOM killer. The memory limit holds without it.
    let _ = std::fs::write("/proc/self/oom_score_adj", "500");
    let reply = match serde_json::from_str::<UnpackRequest>(request)?.execute() {
        Ok(bytes) => Reply::Unpacked(bytes),
        Err(ImageError::Full { .. }) => Reply::DiskFull,
        Err(error @ (ImageError::Entry { .. } | ImageError::Mismatch { .. } | ImageError::Limit { .. })) => {
            Reply::Invalid(chain(&error))
        }
        Err(error) => Reply::Failed(chain(&error)),
    };
    let mut out = io::stdout().lock();
    serde_json::to_writer(&mut out, &reply)?;
    out.flush()
}

impl UnpackRequest {
    /// Unpacks in this process.
    pub(super) fn execute(&self) -> Result<u64, ImageError> {
        unpack(&self.packed, &self.directory, &self.lower, self.limit)
    }
}

impl Unpacker {
    /// The default limit is four times the largest zstd window.
    #[must_use]
    pub fn new(program: PathBuf) -> Self {
        Self { program, memory_bytes: 512 << 20 }
    }

    /// Unpacks in a helper process, and waits for it.
    pub(super) fn execute(&self, request: &UnpackRequest) -> Result<u64, ImageError> {
        let encoded = serde_json::to_string(request).map_err(io::Error::from);
        let encoded = encoded.map_err(ImageError::file("encode the path", &request.directory))?;
        let mut command = Command::new(&self.program);
        command.arg0("meshd").args(["unpack", "--memory", &self.memory_bytes.to_string(), &encoded]);
        // A backtrace needs memory too.
        command.env("RUST_BACKTRACE", "0").stdin(Stdio::null());
        let output = command.output().map_err(ImageError::file("start", &self.program))?;
        match serde_json::from_slice(&output.stdout) {
            Ok(Reply::Unpacked(bytes)) => Ok(bytes),
            Ok(Reply::DiskFull) => Err(ImageError::Full { path: request.packed.file.clone() }),
            Ok(Reply::Invalid(reason)) => Err(ImageError::InvalidLayer { reason }),
            Ok(Reply::Failed(reason)) => Err(ImageError::Unpacker { reason }),
            Err(_) => {
                let layer = &request.packed.blob;
                let mib = self.memory_bytes >> 20;
                let status = output.status;
                let stderr = String::from_utf8_lossy(&output.stderr);
                let said = stderr.lines().find(|line| !line.is_empty()).unwrap_or("no message");
                let reason = format!(
                    "unpack layer {layer}: the helper, limited to {mib} MiB of memory, ended with {status}: {said}"
                );
                Err(ImageError::Unpacker { reason })
            }
        }
    }
}
