//! Offloads of a link, by the names that `ethtool -k` gives the kernel's features. The libraries we use have no netlink message for them,
//! so this is the old `ioctl`, in the network namespace of the calling thread.
#![expect(unsafe_code, reason = "SIOCETHTOOL takes a pointer in a struct of C")]

use std::io;
use std::os::fd::AsRawFd as _;
use std::sync::OnceLock;

use nix::libc;

/// Segments that come in are coalesced.
pub const GRO: &str = "rx-gro";
/// The card cuts TCP into segments.
pub(super) const TSO: &str = "tx-tcp-segmentation";
/// It does so in VXLAN too.
pub(super) const TUNNEL_TSO: &str = "tx-udp_tnl-segmentation";
/// The card takes VLAN tags out of frames.
pub(super) const VLAN_STRIPPING: &str = "rx-vlan-hw-parse";

/// The card coalesces segments, and forgets their size.
pub(super) const LRO: &str = "rx-lro";
/// GRO chains segments instead of joining them.
pub(super) const GRO_LIST: &str = "rx-gro-list";
/// The card coalesces segments as GRO would.
pub(super) const HARDWARE_GRO: &str = "rx-gro-hw";

/// Commands of linux/ethtool.h.
const GDRVINFO: u32 = 0x03;
const GSTRINGS: u32 = 0x1b;
const GSSET_INFO: u32 = 0x37;
const GFEATURES: u32 = 0x3a;
const SFEATURES: u32 = 0x3b;
/// The set of strings that names features, and the words of each.
const FEATURE_NAMES: u32 = 4;
const NAME_WORDS: usize = 8;
/// C libraries do not agree on the type of this argument.
const SIOCETHTOOL: u16 = 0x8946;

/// Switches features on and off. Those that the kernel or the driver does not have are left out.
///
/// # Errors
/// There is no such link, or it refuses.
pub fn set_features(link: &str, on: &[&str], off: &[&str]) -> io::Result<()> {
    let names = names(link)?;
    let mut words = vec![SFEATURES, names.len().div_ceil(32) as u32];
    for block in names.chunks(32) {
        let bits = |of: &[&str]| block.iter().rev().fold(0, |bits, name| bits << 1 | u32::from(of.contains(&&**name)));
        words.extend([bits(on) | bits(off), bits(on)]);
    }
    // SAFETY: two words for each block that is announced.
    unsafe { ethtool(link, &mut words) }
}

/// Whether a feature is on.
///
/// # Errors
/// There is no such link, or it does not say.
pub fn is_on(link: &str, feature: &str) -> io::Result<bool> {
    has(link, feature, |[_available, _requested, active, _fixed]| active)
}

/// Whether a feature is on, or would be if the driver did not object.
pub(super) fn is_requested(link: &str, feature: &str) -> io::Result<bool> {
    has(link, feature, |[available, requested, active, _fixed]| available & requested | active)
}

fn has(link: &str, feature: &str, bits: fn([u32; 4]) -> u32) -> io::Result<bool> {
    let Some(bit) = names(link)?.iter().position(|name| name == feature) else { return Ok(false) };
    let blocks = bit / 32 + 1;
    let mut words = [vec![GFEATURES, blocks as u32], vec![0; 4 * blocks]].concat();
    // SAFETY: four words for each block that is asked for.
    unsafe { ethtool(link, &mut words) }?;
    Ok(words.last_chunk().is_some_and(|block| bits(*block) >> (bit % 32) & 1 == 1))
}

/// The name of the link's driver.
pub(super) fn driver(link: &str) -> io::Result<String> {
    let mut info = [0; 49];
    info[0] = GDRVINFO;
    // SAFETY: the size of `struct ethtool_drvinfo`.
    unsafe { ethtool(link, &mut info) }?;
    Ok(text(&info[1..=NAME_WORDS]))
}

fn text(words: &[u32]) -> String {
    words.iter().flat_map(|word| word.to_ne_bytes()).take_while(|byte| *byte != 0).map(char::from).collect()
}

/// The features of this kernel, in the order of their bits. Any link tells them.
fn names(link: &str) -> io::Result<&'static [String]> {
    static NAMES: OnceLock<Vec<String>> = OnceLock::new();
    if let Some(names) = NAMES.get() {
        return Ok(names);
    }
    let mut info = [GSSET_INFO, 0, 1 << FEATURE_NAMES, 0, 0];
    // SAFETY: a word for the size of the one set that is asked for.
    unsafe { ethtool(link, &mut info) }?;
    let [.., count] = info;
    let mut words = [vec![GSTRINGS, FEATURE_NAMES, count], vec![0; NAME_WORDS * count as usize]].concat();
    // SAFETY: room for all names, whose number is a constant of the kernel.
    unsafe { ethtool(link, &mut words) }?;
    Ok(NAMES.get_or_init(|| words[3..].chunks(NAME_WORDS).map(text).collect()))
}

/// # Safety
/// The words are a command, with room for all that it reads and writes.
unsafe fn ethtool(link: &str, words: &mut [u32]) -> io::Result<()> {
    let socket = rustix::net::socket_with(
        rustix::net::AddressFamily::INET,
        rustix::net::SocketType::DGRAM,
        rustix::net::SocketFlags::CLOEXEC,
        None,
    )?;
    // SAFETY: ifreq is plain bytes; all zero is a value of it.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    if link.len() >= request.ifr_name.len() {
        return Err(io::Error::from(io::ErrorKind::InvalidInput));
    }
    for (to, from) in request.ifr_name.iter_mut().zip(link.bytes()) {
        // Signed on some processors.
        *to = libc::c_char::from_ne_bytes([from]);
    }
    request.ifr_ifru.ifru_data = words.as_mut_ptr().cast();
    // SAFETY: name and words live longer than the call; else the caller's promise.
    let answer = unsafe { libc::ioctl(socket.as_raw_fd(), SIOCETHTOOL.into(), &raw mut request) };
    if answer < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
