//! Recognises the XFRM interface of encrypted networks among the host's links.

use std::num::NonZeroU32;

use netlink_packet_route::link::{InfoData, InfoXfrm, LinkAttribute, LinkInfo, LinkMessage};

/// Name of the interface that encrypts.
pub const NAME: &str = "mesh-esp";

/// That interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Device {
    /// Its index.
    pub ifindex: u32,
    /// Its number for IPsec, which is the node's salt. The kernel forgets it when it forgets keys, so none is ever used
    /// from its beginning again.
    pub salt: NonZeroU32,
}

/// The interface that encrypts, if the link is it.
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
