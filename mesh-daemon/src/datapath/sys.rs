//! Commands of bpf(2) that aya does not have.
#![expect(unsafe_code, reason = "bpf(2) takes pointers to buffers whose sizes the map knows")]

use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, RawFd};

use aya::Pod;
use aya::maps::MapData;
use nix::libc;

const LOOKUP_BATCH: u32 = 24;

/// Elements of an array that are read at once: half a MiB of flows.
const BATCH: usize = 1024;

/// Calls `visit` with index and value of each element of an array that is not all zero.
///
/// # Errors
/// The map is no plain array, or cannot be read.
pub(super) fn each_of_array(map: &MapData, mut visit: impl FnMut(u32, &[u8])) -> io::Result<()> {
    let info = map.info().map_err(io::Error::other)?;
    if !matches!(info.map_type(), Ok(aya::maps::MapType::Array)) {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    let (size, fd) = (info.value_size() as usize, map.fd().as_fd().as_raw_fd().cast_unsigned());
    let (mut keys, mut values, zeros) = (vec![0_u32; BATCH], vec![0_u8; BATCH * size], vec![0_u8; BATCH * size]);
    let mut last = 0_u32;
    for batch in 0..info.max_entries().div_ceil(BATCH as u32) {
        let cursor = (&raw mut last).expose_provenance() as u64;
        let [to_keys, to_values] = [keys.as_mut_ptr().expose_provenance(), values.as_mut_ptr().expose_provenance()];
        let from = if batch == 0 { 0 } else { cursor };
        let mut words = [from, cursor, to_keys as u64, to_values as u64, pair(BATCH as u32, fd), 0, 0];
        // SAFETY: keys of an array are numbers; there is room for as many keys and values as are asked for.
        match unsafe { bpf(LOOKUP_BATCH, &mut words) } {
            // There are no more than these.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            other => drop(other?),
        }
        let count = if values == zeros { 0 } else { words[4] as u32 as usize };
        let elements = keys.iter().zip(values.chunks(size)).take(count);
        elements.filter(|(_, value)| !zeros.starts_with(value)).for_each(|(key, value)| visit(*key, value));
    }
    Ok(())
}

/// Bytes as a value of a type that takes any.
pub(super) fn read<T: Pod>(bytes: &[u8]) -> Option<T> {
    // SAFETY: there are enough bytes, wherever they lie, and `Pod` says that any will do.
    (bytes.len() >= size_of::<T>()).then(|| unsafe { bytes.as_ptr().cast::<T>().read_unaligned() })
}

/// Two numbers side by side, as they lie in memory.
pub(super) fn pair(first: u32, second: u32) -> u64 {
    let ([a, b, c, d], [e, f, g, h]) = (first.to_ne_bytes(), second.to_ne_bytes());
    u64::from_ne_bytes([a, b, c, d, e, f, g, h])
}

/// # Safety
/// The words are what `command` takes, and what they point to is there and has the size that it writes or reads.
pub(super) unsafe fn bpf(command: u32, words: &mut [u64]) -> io::Result<RawFd> {
    // SAFETY: the caller's promise.
    let answer = unsafe { libc::syscall(libc::SYS_bpf, command, words.as_mut_ptr(), size_of_val(words)) };
    if answer < 0 { Err(io::Error::last_os_error()) } else { Ok(answer as RawFd) }
}
