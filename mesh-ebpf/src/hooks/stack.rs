//! Decides about TCP segments for which the host's stack has no connection. It would reset that of a task.
//!
//! A task's segment gets that far while the daemon catches up with a new interface, or with an address that has moved. A socket lookup
//! cannot drop a segment without a reset, so it names a socket of the daemon whose filter does. The peer then retransmits.

use aya_ebpf::btf_maps::SockMap;
use aya_ebpf::macros::btf_map;
use aya_ebpf::programs::SkLookupContext;
use mesh_common::flow::{self, FlowKey};
use mesh_common::header::proto;
use mesh_common::service::ServiceKey;

use crate::conntrack::{self, masquerade, sockets};
use crate::kernel::maps;
use crate::lb::persistence;
use crate::packet::headers::Headers;

#[btf_map]
static SINK: SockMap<1> = SockMap::new();

/// The program `socket_lookup`.
#[inline(always)]
pub(crate) fn decide(ctx: &SkLookupContext) {
    if sockets::lookup_headers(ctx, proto::TCP).is_some_and(is_of_task) {
        // Without the socket the lookup goes on as if mesh were not there.
        let _absent = SINK.redirect_sk_lookup(ctx, 0, 0);
    }
}

#[inline(always)]
fn is_of_task(headers: &Headers) -> bool {
    let (ip, ports) = (&headers.ip, headers.transport.ports);
    let Ok(config) = maps::node_config() else { return false };
    // The programs of `lo` never go away.
    if ip.src == ip.dst || maps::local_flags(&ip.dst).is_none() {
        return false;
    }
    if config.is_snat_port(ports.dst) && masquerade::expects_reply(headers) {
        return true;
    }
    let frontend = ServiceKey::published(ip.dst, proto::TCP, ports.dst);
    let target = maps::service(&frontend).map(|service| service.port_for(ports.dst));
    let Some(target) = target.or_else(|| maps::lost_port(&frontend)) else { return false };
    // Round robin and least connections have entries of their own.
    let selection = FlowKey::service_entry(ip.src, ports.src, &ip.dst, [ports.dst; 2], proto::TCP, config.ingress_vni);
    persistence::is_open(headers, target) || conntrack::lookup(&selection).is_some_and(|it| !flow::is_closed(it.state))
}
