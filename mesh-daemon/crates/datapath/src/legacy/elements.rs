//! Untyped map access by bpf(2), for maps whose types are known only at run time.
#![expect(unsafe_code, reason = "bpf(2) takes pointers to buffers whose sizes the map knows")]

use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, FromRawFd as _, OwnedFd, RawFd};
use std::path::Path;

use aya::maps::{MapData, MapError, MapType};

use super::LegacyError;
use crate::sys::{self, bpf, pair};

/// Commands of bpf(2).
mod command {
    pub(super) const LOOKUP: u32 = 1;
    pub(super) const UPDATE: u32 = 2;
    pub(super) const NEXT_KEY: u32 = 4;
    pub(super) const INFO: u32 = 15;
    pub(super) const BTF_BY_ID: u32 = 19;
}

/// A pinned map.
pub(super) struct Pinned {
    map: MapData,
    pub(super) kind: MapType,
    pub(super) capacity: u32,
    pub(super) key_size: usize,
    value_size: usize,
    /// How many values an element has: one for each CPU there may be, or one.
    pub(super) copies: usize,
    btf: u32,
    /// The numbers of their types in the BTF.
    pub(super) key_type: u32,
    pub(super) value_type: u32,
}

impl Pinned {
    pub(super) fn open(path: &Path) -> Result<Self, LegacyError> {
        let refused = |error: MapError| LegacyError::Call { attempt: "open the map", source: io::Error::other(error) };
        let map = MapData::from_pin(path).map_err(refused)?;
        let kind = map.info().and_then(|info| info.map_type()).map_err(refused)?;
        let copies = match kind {
            MapType::PerCpuArray | MapType::PerCpuHash => {
                aya::util::nr_cpus().map_err(|(_, source)| call("count CPUs")(source))?
            }
            _ => 1,
        };
        // struct bpf_map_info, up to btf_value_type_id.
        let mut info = [0_u32; 20];
        // SAFETY: what the kernel says of a map has no buffers beside it.
        unsafe { describe(map.fd().as_fd().as_raw_fd(), &mut info) }.map_err(call("describe the map"))?;
        let [_, _, key_size, value_size, capacity, ..] = info;
        let [btf, key_type, value_type] = [info[16], info[17], info[18]];
        let (key_size, value_size) = (key_size as usize, value_size as usize);
        Ok(Self { map, kind, capacity, key_size, value_size, copies, btf, key_type, value_type })
    }

    /// Bytes of an element: values of CPUs begin at multiples of eight.
    pub(super) fn value_buffer_len(&self) -> usize {
        if matches!(self.kind, MapType::PerCpuArray | MapType::PerCpuHash) {
            self.copies * self.value_size.next_multiple_of(8)
        } else {
            self.value_size
        }
    }

    /// The BTF that describes its types.
    pub(super) fn btf(&self) -> Result<Vec<u8>, LegacyError> {
        let failed = call("read the BTF of the map");
        let mut words = [u64::from(self.btf)];
        // SAFETY: the command takes a number and answers with a file descriptor that is ours.
        let fd = unsafe { bpf(command::BTF_BY_ID, &mut words).map(|fd| OwnedFd::from_raw_fd(fd)) }.map_err(&failed)?;
        // struct bpf_btf_info: where to write it, and how much room there is; without any, its size comes back.
        let mut info = [0_u32; 8];
        // SAFETY: there is no buffer yet.
        unsafe { describe(fd.as_raw_fd(), &mut info) }.map_err(&failed)?;
        let mut data = vec![0; info[2] as usize];
        let address = data.as_mut_ptr().expose_provenance() as u64;
        info = [address as u32, (address >> 32) as u32, data.len() as u32, 0, 0, 0, 0, 0];
        // SAFETY: the buffer is there, and has the size that is said.
        unsafe { describe(fd.as_raw_fd(), &mut info) }.map_err(&failed)?;
        Ok(data)
    }

    /// Calls `visit` with key and value of each element; those of an array that are all zero are left out.
    pub(super) fn each(
        &self,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), LegacyError>,
    ) -> Result<(), LegacyError> {
        if self.kind == MapType::Array {
            let mut visited = Ok(());
            let read = sys::each_of_array(&self.map, |index, value| {
                if visited.is_ok() {
                    visited = visit(&index.to_ne_bytes(), value);
                }
            });
            return read.map_err(call("read the elements")).and(visited);
        }
        let (mut key, mut next, mut value) = (None, vec![0; self.key_size], vec![0; self.value_buffer_len()]);
        while self.next_key(key.as_deref(), &mut next).map_err(call("find the next element"))? {
            match self.element(command::LOOKUP, &next, value.as_mut_ptr()) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {} // removed meanwhile
                Err(error) => return Err(call("read an element")(error)),
                Ok(()) if value.iter().all(|byte| *byte == 0) && self.kind == MapType::PerCpuArray => {}
                Ok(()) => visit(&next, &value)?,
            }
            key = Some(next.clone());
        }
        Ok(())
    }

    /// Writes an element.
    pub(super) fn put(&self, key: &[u8], value: &[u8]) -> Result<(), LegacyError> {
        if key.len() != self.key_size || value.len() != self.value_buffer_len() {
            return Err(LegacyError::Description);
        }
        self.element(command::UPDATE, key, value.as_ptr().cast_mut()).map_err(call("write an element"))
    }

    /// `value` has room for one: it is read for an update, and else written.
    fn element(&self, command: u32, key: &[u8], value: *mut u8) -> io::Result<()> {
        let mut words =
            [pair(self.fd(), 0), key.as_ptr().expose_provenance() as u64, value.expose_provenance() as u64, 0];
        // SAFETY: callers bring a key and a value of the map's sizes.
        unsafe { bpf(command, &mut words) }.map(drop)
    }

    /// The key after `key`, or the first; false, if there is none.
    fn next_key(&self, key: Option<&[u8]>, next: &mut [u8]) -> io::Result<bool> {
        let key = key.map_or(0, |key| key.as_ptr().expose_provenance() as u64);
        let mut words = [pair(self.fd(), 0), key, next.as_mut_ptr().expose_provenance() as u64, 0];
        // SAFETY: both have the size of a key.
        match unsafe { bpf(command::NEXT_KEY, &mut words) } {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            other => other.map(|_| true),
        }
    }

    fn fd(&self) -> u32 {
        self.map.fd().as_fd().as_raw_fd().cast_unsigned()
    }
}

fn call(attempt: &'static str) -> impl Fn(io::Error) -> LegacyError {
    move |source| LegacyError::Call { attempt, source }
}

/// Has the kernel describe what is behind a file descriptor, as far as there is room.
///
/// # Safety
/// A buffer that `info` names is there and has the size that it says.
unsafe fn describe(fd: RawFd, info: &mut [u32]) -> io::Result<()> {
    let address = info.as_mut_ptr().expose_provenance() as u64;
    let mut words = [pair(fd.cast_unsigned(), size_of_val(info) as u32), address];
    // SAFETY: the kernel writes no more than the size that it is told; else the caller's promise.
    unsafe { bpf(command::INFO, &mut words) }.map(drop)
}
