//! Recognises the XFRM interface of encrypted networks among the host's links.

use std::num::NonZeroU32;

use netlink_packet_route::link::{InfoData, InfoXfrm, LinkAttribute, LinkInfo, LinkMessage};

/// Name of the XFRM interface.
pub const NAME: &str = "mesh-esp";

/// The XFRM interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Device {
    /// Its index.
    pub ifindex: u32,
    /// Its XFRM interface ID, which is the node's salt. The kernel loses it together with the SAs, so no key restarts
    /// its sequence numbers.
    pub salt: NonZeroU32,
}

/// Parses the link if it is our XFRM interface.
pub(super) fn device(link: &LinkMessage) -> Option<Device> {
    let is_named = |attribute: &LinkAttribute| matches!(attribute, LinkAttribute::IfName(name) if name == NAME);
    let parts = link.attributes.iter().find_map(|attribute| match attribute {
        LinkAttribute::LinkInfo(parts) => Some(parts),
        _ => None,
    });
    let salt = parts?.iter().find_map(|part| match part {
        LinkInfo::Data(InfoData::Xfrm(settings)) => settings.iter().find_map(|setting| match setting {
            InfoXfrm::IfId(number) => NonZeroU32::new(*number),
            _ => None,
        }),
        _ => None,
    });
    let is_ours = link.attributes.iter().any(is_named);
    Some(Device { ifindex: link.header.index, salt: salt.filter(|_| is_ours)? })
}
