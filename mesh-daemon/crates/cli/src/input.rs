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

/// Decodes a text file: UTF-8, or UTF-16 as PowerShell writes it. Strips a byte order mark.
pub(super) fn decode(bytes: &[u8]) -> Result<String, String> {
    let utf16 = |unit: fn([u8; 2]) -> u16| {
        let (pairs, rest) = bytes.as_chunks::<2>();
        let units: Vec<_> = pairs.iter().copied().map(unit).collect();
        String::from_utf16(&units).ok().filter(|_| rest.is_empty()).ok_or("not valid UTF-16: save the file as UTF-8")
    };
    let text = match bytes {
        [0xff, 0xfe, ..] | [_, 0, ..] => utf16(u16::from_le_bytes)?,
        [0xfe, 0xff, ..] | [0, _, ..] => utf16(u16::from_be_bytes)?,
        _ => str::from_utf8(bytes).map(str::to_owned).map_err(|error| {
            let line = bytes.iter().take(error.valid_up_to()).filter(|byte| **byte == b'\n').count() + 1;
            format!("line {line} is not valid UTF-8: save the file as UTF-8")
        })?,
    };
    Ok(text.trim_start_matches('\u{feff}').to_owned())
}

/// Reads a file that another file or an option refers to. The error is the bare reason.
pub(super) fn read_file(path: &str) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    match std::fs::File::open(path).and_then(|file| file.take(MAX_BYTES + 1).read_to_end(&mut bytes)) {
        Ok(length) if length as u64 > MAX_BYTES => Err(format!("file is larger than {MAX_BYTES} bytes")),
        Ok(_) => Ok(bytes),
        Err(error) => Err(error.to_string().split(" (os error").next().unwrap_or_default().to_lowercase()),
    }
}

#[test]
fn text_is_utf8_or_utf16() {
    for text in ["a: é\r\n", "\u{feff}a: é\r\n"] {
        let utf16 = |bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect::<Vec<_>>();
        for bytes in [text.as_bytes().to_vec(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
            assert_eq!(decode(&bytes).unwrap(), "a: é\r\n");
        }
    }
    assert_eq!(decode(b"a: 1\nb: \xe9\n").unwrap_err(), "line 2 is not valid UTF-8: save the file as UTF-8");
    assert!(decode(b"\xff\xfea").is_err());
}
