//! Loads eBPF programs of a few instructions. aya loads ELF files only.

use std::ffi::CString;
use std::io;
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd};
use std::path::Path;

use anyhow::{Context as _, Result};
use nix::libc;

/// One eBPF instruction: opcode, registers (source in the high half), offset, immediate.
pub(crate) type Instruction = (u8, u8, i16, i32);

pub(crate) const MOV_IMMEDIATE: u8 = 0xb7;
pub(crate) const LOAD_WORD: u8 = 0x61;
pub(crate) const JUMP_NOT_EQUAL: u8 = 0x55;
pub(crate) const CALL: u8 = 0x85;
pub(crate) const EXIT: u8 = 0x95;

const PROG_LOAD: libc::c_long = 5;
const OBJ_PIN: libc::c_long = 6;
const XDP_HAS_FRAGS: u32 = 1 << 5;

/// `enum bpf_prog_type`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Classifier = 3,
    /// With multi-buffer frames.
    Xdp = 6,
}

/// Loads a program and pins it.
pub(crate) fn load(kind: Kind, program: &[Instruction], pin: &Path) -> Result<()> {
    let mut code = Vec::new();
    for (opcode, registers, offset, immediate) in program {
        code.extend([*opcode, *registers]);
        code.extend(offset.to_ne_bytes());
        code.extend(immediate.to_ne_bytes());
    }
    let license = c"GPL";
    let mut attributes = Attributes([0; _]);
    attributes.put(0, &(kind as u32).to_ne_bytes());
    if kind == Kind::Xdp {
        attributes.put(44, &XDP_HAS_FRAGS.to_ne_bytes());
    }
    attributes.put(4, &u32::try_from(program.len())?.to_ne_bytes());
    attributes.put(8, &(code.as_ptr() as u64).to_ne_bytes());
    attributes.put(16, &(license.as_ptr() as u64).to_ne_bytes());
    let descriptor = attributes.call(PROG_LOAD).context("the verifier or the kernel refuses")?;
    // SAFETY: the kernel has just made this descriptor for us alone.
    #[expect(unsafe_code, reason = "takes over a descriptor the kernel returned as a number")]
    let loaded = unsafe { OwnedFd::from_raw_fd(i32::try_from(descriptor)?) };

    let path = CString::new(pin.as_os_str().as_encoded_bytes())?;
    let mut attributes = Attributes([0; _]);
    attributes.put(0, &(path.as_ptr() as u64).to_ne_bytes());
    attributes.put(8, &loaded.as_raw_fd().to_ne_bytes());
    attributes.call(OBJ_PIN).with_context(|| format!("pinning {}", pin.display()))?;
    Ok(())
}

/// `union bpf_attr`, as large as the fields used here need and zero where nothing is put.
#[repr(C, align(8))]
struct Attributes([u8; 48]);

impl Attributes {
    fn put(&mut self, at: usize, bytes: &[u8]) {
        self.0[at..at + bytes.len()].copy_from_slice(bytes);
    }

    fn call(&self, command: libc::c_long) -> io::Result<libc::c_long> {
        // SAFETY: the kernel reads 48 bytes from the array, and through pointers in it only what
        // `load` keeps alive until this returns.
        #[expect(unsafe_code, reason = "bpf(2) has no safe face here")]
        let result = unsafe { libc::syscall(libc::SYS_bpf, command, self.0.as_ptr(), self.0.len()) };
        if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
    }
}
