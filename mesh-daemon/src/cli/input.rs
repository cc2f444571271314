//! Reads a file argument, where `-` means stdin.

use std::io::Read as _;

use anyhow::{Context as _, Result, bail};

use super::batch;

/// Maximum input size, above the size limit of a config.
const MAX_BYTES: u64 = 1024 * 1024;

/// Reads a file, or standard input for `-`.
pub(super) fn read(file: &str) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if file == "-" {
        std::io::stdin().lock().take(MAX_BYTES + 1).read_to_end(&mut bytes).context("error reading from STDIN")?;
        if bytes.is_empty() {
            return Err(batch::bare("error reading from STDIN: data is empty"));
        }
    } else {
        let opened = std::fs::File::open(file).with_context(|| format!("open {file}"))?;
        opened.take(MAX_BYTES + 1).read_to_end(&mut bytes).with_context(|| format!("read {file}"))?;
    }
    if bytes.len() as u64 > MAX_BYTES {
        bail!("{file} has more than {MAX_BYTES} bytes");
    }
    Ok(bytes)
}
