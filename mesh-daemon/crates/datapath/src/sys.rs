//! System calls that no library offers safely: commands of bpf(2), and the binding of a packet socket.
#![expect(unsafe_code, reason = "bpf(2) takes pointers to buffers whose sizes the map knows")]

use std::ffi::CString;
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd, FromRawFd as _, OwnedFd, RawFd};
use std::path::Path;

use aya::Pod;
use aya::maps::{Array, IterableMap as _, MapData, RingBuf};
use nix::libc;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

const PROG_LOAD: u32 = 5;
const OBJ_GET: u32 = 7;
const PROG_TEST_RUN: u32 = 10;
const PROG_QUERY: u32 = 16;
const LOOKUP_BATCH: u32 = 24;
const UPDATE_BATCH: u32 = 26;
const LINK_UPDATE: u32 = 29;
const LINK_DETACH: u32 = 34;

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

/// Writes consecutive elements of an array in one call.
pub(super) fn fill_array<V: Pod>(array: &Array<MapData, V>, first: u32, values: &[V]) -> io::Result<()> {
    let (keys, fd): (Vec<u32>, _) = ((first..).take(values.len()).collect(), array.map().fd().as_fd().as_raw_fd());
    let [to_keys, to_values] = [keys.as_ptr().expose_provenance(), values.as_ptr().expose_provenance()];
    let mut words = [0, 0, to_keys as u64, to_values as u64, pair(keys.len() as u32, fd.cast_unsigned()), 0, 0];
    // SAFETY: there are as many keys and values as is said, and aya has checked that the map's values are of `V`'s size.
    unsafe { bpf(UPDATE_BATCH, &mut words) }.map(drop)
}

/// Lets tokio wait for the elements of a ring buffer.
pub(super) fn register(ring: RingBuf<MapData>) -> io::Result<AsyncFd<RingBuf<MapData>>> {
    // SAFETY: the ring buffer owns its file descriptor, and has the same one until it is dropped.
    Ok(unsafe { AsyncFd::register_with_interest(ring, Interest::READABLE) }?)
}

/// Lets tokio wait for the messages of a socket.
pub(super) fn register_socket(socket: BorrowedFd<'_>) -> io::Result<AsyncFd<BorrowedFd<'_>>> {
    // SAFETY: the borrow keeps the file descriptor open for as long as the result lives.
    Ok(unsafe { AsyncFd::register_with_interest(socket, Interest::READABLE) }?)
}

/// Opcode, registers, offset and constant.
pub(super) type Instruction = (u8, u8, i16, i32);

const PROG_TYPE_XDP: u32 = 6;

/// Loads an XDP program for multi-buffer frames that passes everything.
pub(super) fn load_xdp_pass() -> io::Result<OwnedFd> {
    const HAS_FRAGS: u32 = 1 << 5;
    load(PROG_TYPE_XDP, HAS_FRAGS, &[(0xb7, 0, 0, 2), (0x95, 0, 0, 0)])
}

/// Opens a pinned object.
pub(super) fn open(pin: &Path) -> io::Result<OwnedFd> {
    let path = CString::new(pin.as_os_str().as_encoded_bytes())?;
    // SAFETY: the path ends with a zero, and the answer is a file descriptor that is ours.
    unsafe { bpf(OBJ_GET, &mut [path.as_ptr().expose_provenance() as u64, 0]).map(|fd| OwnedFd::from_raw_fd(fd)) }
}

/// Gives a link another program.
pub(super) fn update_link(link: &OwnedFd, program: &OwnedFd) -> io::Result<()> {
    let both = pair(link.as_raw_fd().cast_unsigned(), program.as_raw_fd().cast_unsigned());
    // SAFETY: no buffer is named.
    unsafe { bpf(LINK_UPDATE, &mut [both, 0]) }.map(drop)
}

/// Detaches a link at once. The kernel does it for a link without users only some time later.
pub(super) fn detach_link(link: &OwnedFd) -> io::Result<()> {
    // SAFETY: no buffer is named.
    unsafe { bpf(LINK_DETACH, &mut [pair(link.as_raw_fd().cast_unsigned(), 0)]) }.map(drop)
}

/// Loads a program of a few instructions.
pub(super) fn load(kind: u32, flags: u32, program: &[Instruction]) -> io::Result<OwnedFd> {
    const ATTACH_XDP: u32 = 37;
    let attach_type = if kind == PROG_TYPE_XDP { ATTACH_XDP } else { 0 };
    let encode = |(code, registers, offset, constant): &Instruction| {
        let [low, high] = offset.to_ne_bytes();
        pair(u32::from_ne_bytes([*code, *registers, low, high]), constant.cast_unsigned())
    };
    let code: Vec<u64> = program.iter().map(encode).collect();
    let [at, licence] = [code.as_ptr().expose_provenance(), c"Dual MIT/GPL".as_ptr().expose_provenance()];
    let mut words =
        [pair(kind, code.len() as u32), at as u64, licence as u64, 0, 0, pair(0, flags), 0, 0, pair(0, attach_type)];
    // SAFETY: there are as many instructions as is said, and the answer is a file descriptor that is ours.
    let mut load = || unsafe { bpf(PROG_LOAD, &mut words).map(|fd| OwnedFd::from_raw_fd(fd)) };
    // The verifier stops for a signal.
    (0..5).fold(load(), |loaded, _| loaded.or_else(|_| load()))
}

/// What a program returns for a frame.
pub(super) fn run(program: &OwnedFd, frame: &[u8]) -> io::Result<u32> {
    let at = frame.as_ptr().expose_provenance() as u64;
    let mut words = [pair(program.as_raw_fd().cast_unsigned(), 0), pair(frame.len() as u32, 0), at, 0, 0, 0, 0, 0];
    // SAFETY: the frame is as long as is said; the words reach as far as the kernel writes results.
    unsafe { bpf(PROG_TEST_RUN, &mut words) }?;
    Ok((words[0] >> 32) as u32)
}

/// Asks how many programs are attached to TCX of the loopback interface.
pub(super) fn query_tcx() -> io::Result<()> {
    const TCX_INGRESS: u32 = 46;
    // SAFETY: no buffer is named; the words reach as far as the kernel writes results.
    unsafe { bpf(PROG_QUERY, &mut [pair(mesh_common::node::LOOPBACK, TCX_INGRESS), 0, 0, 0, 0, 0, 0, 0]) }.map(drop)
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

/// Binds a packet socket to an interface, which need not have a link-layer address. The socket keeps its protocol.
pub(super) fn bind_to_link(socket: BorrowedFd<'_>, ifindex: u32) -> io::Result<()> {
    let at = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: 0,
        sll_ifindex: ifindex.cast_signed(),
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 0,
        sll_addr: [0; 8],
    };
    // SAFETY: the address has the length that is passed, and outlives the call.
    let bound = unsafe { libc::bind(socket.as_raw_fd(), (&raw const at).cast(), size_of_val(&at) as u32) };
    Ok(nix::errno::Errno::result(bound).map(drop)?)
}
