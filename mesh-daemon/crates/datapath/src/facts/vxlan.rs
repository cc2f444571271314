//! Finds the VXLAN devices of other programs. Docker moves its own into namespaces, and their socket stays in the
//! host's.

use std::collections::BTreeSet;

use futures_util::{StreamExt as _, TryStreamExt as _};
use netlink_packet_core::{NLM_F_DUMP, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{InfoData, InfoKind, InfoVxlan, LinkAttribute, LinkInfo, LinkMessage};
use netlink_packet_route::nsid::{NsidAttribute, NsidMessage};
use rtnetlink::Handle;

use super::{GRO_DEVICE, infos, name};

/// The UDP ports that they listen on. The namespaces behind the links of `tasks` are not looked into.
pub(super) async fn ports(handle: &Handle, links: &[LinkMessage], tasks: &BTreeSet<&str>) -> BTreeSet<u16> {
    let is_other = |link: &&LinkMessage| name(link) != Some(GRO_DEVICE);
    let mut ports: BTreeSet<_> = links.iter().filter(is_other).filter_map(port).collect();
    let of_tasks = links.iter().filter(|link| name(link).is_some_and(|name| tasks.contains(name)));
    let of_tasks: BTreeSet<_> = of_tasks.filter_map(other_namespace).collect();
    for namespace in namespaces(handle).await.difference(&of_tasks) {
        let mut request = handle.link().get();
        let kind = LinkAttribute::LinkInfo(vec![LinkInfo::Kind(InfoKind::Vxlan)]);
        request.message_mut().attributes.extend([LinkAttribute::IfNetnsId(*namespace), kind]);
        // It may be gone by now.
        let there: Vec<_> = request.execute().try_collect().await.unwrap_or_default();
        ports.extend(there.iter().filter(|link| other_namespace(link).is_some()).filter_map(port));
    }
    ports
}

/// The namespaces with an ID here, which include each that a link was moved to.
async fn namespaces(handle: &Handle) -> BTreeSet<i32> {
    let mut request = NetlinkMessage::from(RouteNetlinkMessage::GetNsId(NsidMessage::default()));
    request.header.flags = NLM_F_REQUEST | NLM_F_DUMP;
    let (mut handle, mut numbers) = (handle.clone(), BTreeSet::new());
    let Ok(mut answers) = handle.request(request) else { return numbers };
    while let Some(answer) = answers.next().await {
        if let NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewNsId(message)) = answer.payload {
            let number = |attribute| if let NsidAttribute::Id(number) = attribute { Some(number) } else { None };
            numbers.extend(message.attributes.into_iter().filter_map(number));
        }
    }
    numbers
}

/// Where its other end or its socket is, if not where it is itself.
fn other_namespace(link: &LinkMessage) -> Option<i32> {
    link.attributes.iter().find_map(|it| if let LinkAttribute::LinkNetNsId(number) = it { Some(*number) } else { None })
}

fn settings(link: &LinkMessage) -> impl Iterator<Item = &InfoVxlan> {
    infos(link).filter_map(|it| if let LinkInfo::Data(InfoData::Vxlan(all)) = it { Some(all) } else { None }).flatten()
}

fn port(link: &LinkMessage) -> Option<u16> {
    settings(link).find_map(|setting| if let InfoVxlan::Port(port) = setting { Some(*port) } else { None })
}
