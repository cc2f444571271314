//! The kernel's SA and policy databases, by XFRM netlink. A fixed request ID identifies our entries.
//!
//! It has its own socket: the rtnetlink library logs messages at its most verbose level, which here would leak keys.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::num::{NonZeroU16, NonZeroU32};

use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP};
use netlink_packet_xfrm::constants::{
    AF_INET, AF_INET6, IPPROTO_ESP, UDP_ENCAP_ESPINUDP, XFRM_MODE_TUNNEL, XFRM_POLICY_OUT, XFRM_STATE_ESN,
};
use netlink_packet_xfrm::{
    Address, AlgAead, EncapTmpl, Id, ReplayEsn, Selector, UserPolicyId, UserPolicyInfo, UserSaId, UserSaInfo,
    UserTemplate, XFRM_ALG_AEAD_NAME_LEN, XfrmAttrs, XfrmMessage, policy, state,
};
use netlink_sys::protocols::NETLINK_XFRM;
use nix::errno::Errno;

use super::keys::{Association, Key};
use crate::netlink_client::NetlinkClient;

/// "mesh": the request ID of our SAs and policies.
const REQUEST: u32 = 0x6d65_7368;
/// The replay window. Many CPUs share one SA, so packets are reordered.
const REPLAY_WINDOW: u32 = 1024;

pub(super) struct Xfrm(NetlinkClient);

impl Xfrm {
    pub(super) fn open() -> io::Result<Self> {
        NetlinkClient::open(NETLINK_XFRM).map(Self)
    }

    /// Our SAs.
    pub(super) fn associations(&mut self) -> io::Result<BTreeSet<Association>> {
        let all = XfrmMessage::GetDumpSa(state::GetDumpMessage { nlas: vec![XfrmAttrs::Proto(IPPROTO_ESP)] });
        Ok(self.0.request(all, NLM_F_DUMP)?.iter().filter_map(own_association).collect())
    }

    /// The number of SAs, including those of other programs.
    pub(super) fn count(&mut self) -> io::Result<usize> {
        let asked = XfrmMessage::GetSadInfo(state::GetSadInfoMessage { flags: u32::MAX });
        let answers = self.0.request(asked, NLM_F_ACK)?;
        let count = answers.iter().find_map(|answer| match answer {
            XfrmMessage::NewSadInfo(info) => info.nlas.iter().find_map(|attribute| match attribute {
                state::SadInfoAttrs::SadCount(count) => usize::try_from(*count).ok(),
                _ => None,
            }),
            _ => None,
        });
        count.ok_or_else(|| io::ErrorKind::InvalidData.into())
    }

    /// The number of outbound policies, including those of other programs.
    pub(super) fn policies(&mut self) -> io::Result<usize> {
        let asked = XfrmMessage::GetSpdInfo(policy::GetSpdInfoMessage { flags: u32::MAX });
        let answers = self.0.request(asked, NLM_F_ACK)?;
        let count = answers.iter().find_map(|answer| match answer {
            XfrmMessage::NewSpdInfo(info) => info.nlas.iter().find_map(|attribute| match attribute {
                policy::SpdInfoAttrs::SpdInfo(info) => usize::try_from(info.outcnt).ok(),
                _ => None,
            }),
            _ => None,
        });
        count.ok_or_else(|| io::ErrorKind::InvalidData.into())
    }

    /// The last sequence number that an outbound SA has sent.
    pub(super) fn sequence_number(&mut self, association: &Association) -> io::Result<u64> {
        let answers = self.0.request(XfrmMessage::GetSa(identify(association)), NLM_F_ACK)?;
        let sent = answers.iter().find_map(|answer| match answer {
            XfrmMessage::AddSa(state) => state.nlas.iter().find_map(|attribute| match attribute {
                XfrmAttrs::ReplayStateEsn(replay) => Some(u64::from(replay.oseq_hi) << 32 | u64::from(replay.oseq)),
                _ => None,
            }),
            _ => None,
        });
        sent.ok_or_else(|| io::ErrorKind::InvalidData.into())
    }

    /// Installs an SA. An outbound one gets the policy for its peer, and sends the sequence numbers after `sent`.
    pub(super) fn add(&mut self, association: &Association, key: &Key, sent: u64) -> io::Result<()> {
        let Association { interface, from, to, spi, secret, mark, udp_port } = *association;
        if let Some(interface) = interface {
            self.0.request(XfrmMessage::UpdatePolicy(policy_of(association, interface)), NLM_F_ACK)?;
        }
        let mut name = [0; XFRM_ALG_AEAD_NAME_LEN];
        name[..ALGORITHM.len()].copy_from_slice(ALGORITHM);
        let bits = |bytes: usize| u32::try_from(8 * bytes).unwrap_or(0);
        let algorithm =
            AlgAead { alg_name: name, alg_key_len: bits(key.0.len()), alg_icv_len: bits(16), alg_key: key.0.to_vec() };
        // With extended sequence numbers (RFC 4303 section 2.2.1) no SA runs out before its secret is rotated.
        let window = ReplayEsn {
            bmp_len: REPLAY_WINDOW / u32::BITS,
            replay_window: REPLAY_WINDOW,
            oseq: sent as u32,
            seq: 0,
            oseq_hi: (sent >> 32) as u32,
            seq_hi: 0,
            bmp: Vec::new(),
        };
        let place = interface.map_or(XfrmAttrs::MarkVal(mark), |interface| XfrmAttrs::IfId(interface.get()));
        let user_sa_info = UserSaInfo {
            id: Id { daddr: Address::from_ip(&to), spi, proto: IPPROTO_ESP },
            saddr: Address::from_ip(&from),
            // A field for daemons that negotiate keys: the kernel gives it back as it was.
            seq: secret,
            reqid: REQUEST,
            family: family(to),
            mode: XFRM_MODE_TUNNEL,
            flags: XFRM_STATE_ESN,
            ..UserSaInfo::default()
        };
        let mut nlas = vec![XfrmAttrs::EncryptionAlgAead(algorithm), XfrmAttrs::ReplayStateEsn(window), place];
        nlas.extend(udp_port.map(|port| {
            XfrmAttrs::EncapsulationTemplate(EncapTmpl {
                encap_type: UDP_ENCAP_ESPINUDP,
                encap_sport: port.get(),
                encap_dport: port.get(),
                encap_oa: Address::default(),
            })
        }));
        self.0.request(XfrmMessage::AddSa(state::ModifyMessage { user_sa_info, nlas }), NLM_F_ACK).map(drop)
    }

    pub(super) fn remove(&mut self, association: &Association) -> io::Result<()> {
        ignore_missing(self.0.request(XfrmMessage::DeleteSa(identify(association)), NLM_F_ACK), Errno::ESRCH)
    }

    /// Takes the policy for a node away.
    pub(super) fn remove_policy(&mut self, association: &Association, interface: NonZeroU32) -> io::Result<()> {
        let user_policy_id = UserPolicyId { selector: selector(association), index: 0, direction: XFRM_POLICY_OUT };
        let nlas = vec![XfrmAttrs::IfId(interface.get())];
        let gone = XfrmMessage::DeletePolicy(policy::DelGetMessage { user_policy_id, nlas });
        ignore_missing(self.0.request(gone, NLM_F_ACK), Errno::ENOENT)
    }
}

fn identify(association: &Association) -> state::DelGetMessage {
    let Association { to, spi, .. } = *association;
    let user_sa_id = UserSaId { daddr: Address::from_ip(&to), spi, family: family(to), proto: IPPROTO_ESP };
    state::DelGetMessage { user_sa_id, nlas: Vec::new() }
}

/// Treats an entry that is already removed as success.
fn ignore_missing(answer: io::Result<Vec<XfrmMessage>>, missing: Errno) -> io::Result<()> {
    match answer {
        Err(error) if error.raw_os_error() != Some(missing as i32) => Err(error),
        _ => Ok(()),
    }
}

/// AES-GCM as ESP uses it (RFC 4106).
const ALGORITHM: &[u8] = b"rfc4106(gcm(aes))";

/// All that goes out of the interface to a node is encrypted. What has no policy is dropped there.
fn policy_of(association: &Association, interface: NonZeroU32) -> policy::ModifyMessage {
    let Association { from, to, .. } = *association;
    let template = UserTemplate {
        id: Id { daddr: Address::from_ip(&to), spi: 0, proto: IPPROTO_ESP },
        family: family(to),
        saddr: Address::from_ip(&from),
        reqid: REQUEST,
        mode: XFRM_MODE_TUNNEL,
        ..UserTemplate::default()
    };
    let user_policy_info =
        UserPolicyInfo { selector: selector(association), direction: XFRM_POLICY_OUT, ..UserPolicyInfo::default() };
    let nlas = vec![XfrmAttrs::IfId(interface.get()), XfrmAttrs::Template(vec![template])];
    policy::ModifyMessage { user_policy_info, nlas }
}

fn selector(association: &Association) -> Selector {
    let whole = if association.to.is_ipv4() { 32 } else { 128 };
    let mut selector = Selector::default();
    selector.source_prefix(&association.from, whole);
    selector.destination_prefix(&association.to, whole);
    selector
}

fn own_association(message: &XfrmMessage) -> Option<Association> {
    let XfrmMessage::AddSa(state::ModifyMessage { user_sa_info: info, nlas }) = message else { return None };
    let ip =
        |address: &Address| if info.family == AF_INET { address.to_ipv4().into() } else { address.to_ipv6().into() };
    let (spi, secret) = (info.id.spi, info.seq);
    let mut association = Association { spi, secret, ..Association::between(ip(&info.saddr), ip(&info.id.daddr)) };
    for attribute in nlas {
        match attribute {
            XfrmAttrs::IfId(number) => association.interface = NonZeroU32::new(*number),
            XfrmAttrs::MarkVal(mark) => association.mark = *mark,
            XfrmAttrs::EncapsulationTemplate(udp) => association.udp_port = NonZeroU16::new(udp.encap_dport),
            _ => {}
        }
    }
    (info.reqid == REQUEST).then_some(association)
}

fn family(ip: IpAddr) -> u16 {
    if ip.is_ipv4() { AF_INET } else { AF_INET6 }
}
