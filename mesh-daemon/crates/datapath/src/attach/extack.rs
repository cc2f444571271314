//! Fetches a driver's reason for rejecting an XDP program. Attaching by BPF link returns only an errno; the same
//! request by netlink adds an extended ACK message.

use std::ffi::CStr;
use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd};

use netlink_packet_core::{
    ErrorMessage, NLM_F_ACK, NLM_F_REQUEST, NetlinkHeader, NetlinkMessage, NetlinkPayload, NlasIterator,
};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{LinkAttribute, LinkMessage, LinkXdp};
use netlink_sys::constants::NLMSGERR_ATTR_MSG;
use netlink_sys::protocols::NETLINK_ROUTE;
use netlink_sys::{Socket, SocketAddr};

/// `XDP_FLAGS_UPDATE_IF_NOEXIST` and `XDP_FLAGS_DRV_MODE`.
const NATIVE: u32 = 1 | 4;
/// In place of a program: none.
const NONE: i32 = -1;

/// The driver's extended ACK message for this program, if any.
pub(crate) fn of_xdp(ifindex: u32, program: BorrowedFd<'_>) -> Option<String> {
    let answer = request(ifindex, xdp(program.as_raw_fd())).ok()?;
    if answer.code.is_none() {
        // The driver accepted it this time. The next MTU change or start picks that up.
        let _ = request(ifindex, xdp(NONE));
        return None;
    }
    extack_message(&answer.header)
}

/// The message that follows the echoed request in a netlink error.
fn extack_message(quoted: &[u8]) -> Option<String> {
    let length = u32::from_ne_bytes(*quoted.first_chunk()?);
    let behind = quoted.get(usize::try_from(length).ok()?.next_multiple_of(4)..)?;
    let extack_message = NlasIterator::new(behind).flatten().find(|part| part.kind() == NLMSGERR_ATTR_MSG as u16)?;
    Some(CStr::from_bytes_until_nul(extack_message.value()).ok()?.to_string_lossy().into_owned())
}

/// Sets an interface's MTU.
pub(super) fn set_mtu(ifindex: u32, mtu: u32) -> io::Result<()> {
    let answer = request(ifindex, LinkAttribute::Mtu(mtu))?;
    if answer.code.is_none() { Ok(()) } else { Err(answer.to_io()) }
}

fn xdp(program: i32) -> LinkAttribute {
    LinkAttribute::Xdp(vec![LinkXdp::Fd(program), LinkXdp::Flags(NATIVE)])
}

fn request(ifindex: u32, change: LinkAttribute) -> io::Result<ErrorMessage> {
    let mut socket = Socket::new(NETLINK_ROUTE)?;
    socket.bind_auto()?;
    socket.connect(&SocketAddr::new(0, 0))?;
    socket.set_ext_ack(true)?;
    let mut link = LinkMessage::default();
    link.header.index = ifindex;
    link.attributes.push(change);
    let mut header = NetlinkHeader::default();
    header.flags = NLM_F_REQUEST | NLM_F_ACK;
    let mut request = NetlinkMessage::new(header, NetlinkPayload::from(RouteNetlinkMessage::SetLink(link)));
    request.finalize();
    let mut bytes = vec![0; request.buffer_len()];
    request.serialize(&mut bytes);
    socket.send(&bytes, 0)?;
    let (datagram, _) = socket.recv_from_full()?;
    match NetlinkMessage::<RouteNetlinkMessage>::deserialize(&datagram).map_err(io::Error::other)?.payload {
        NetlinkPayload::Error(answer) => Ok(answer),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}
