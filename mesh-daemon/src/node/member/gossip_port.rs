//! Opens the node's gossip port, with the keys that it has saved.

use crate::cluster::gossip::{self, Detector, Endpoint, KeyRing, LocalIdentity, NodeKey, RingKey, Timing};
use crate::model::cluster::SharedKey;
use crate::node::address::settings::Settings;
use crate::node::context::NodeContext;
use crate::node::error::NodeError;

/// Number of the random placeholder key that gossip uses until the cluster's keys arrive.
const NO_KEY: u32 = 0;

/// Opens the gossip port.
pub(crate) async fn bind_gossip(context: &NodeContext, settings: &Settings, node: u128) -> Result<Endpoint, NodeError> {
    use rand::SeedableRng as _;
    let mut rng = rand::rngs::StdRng::from_rng(&mut rand::rng());
    let me = LocalIdentity { node: NodeKey(node), boot_id: settings.boot_id };
    let placeholder = || KeyRing::new(vec![RingKey { number: NO_KEY, secret: rand::random() }]);
    let ring = ring(&settings.gossip_keys).map_or_else(placeholder, Ok)?;
    let address = std::net::SocketAddr::new(settings.advertise.ip(), gossip_port(context, settings));
    let detector = Detector::new(me, address, Timing::default(), ring, rand::rngs::StdRng::from_rng(&mut rng))?;
    let unspecified: std::net::IpAddr = if settings.advertise.is_ipv4() {
        std::net::Ipv4Addr::UNSPECIFIED.into()
    } else {
        std::net::Ipv6Addr::UNSPECIFIED.into()
    };
    Ok(Endpoint::bind(std::net::SocketAddr::new(unspecified, gossip_port(context, settings)), detector).await?)
}

pub(super) fn gossip_port(context: &NodeContext, settings: &Settings) -> u16 {
    context.gossip_port.or(settings.gossip_port).unwrap_or(gossip::PORT)
}

/// The ring of these keys. The second newest encrypts, because a node that has missed a rotation has it too.
pub(super) fn ring(keys: &[SharedKey]) -> Option<KeyRing> {
    let mut keys: Vec<_> = keys.iter().collect();
    keys.sort_by_key(|key| std::cmp::Reverse(key.generation));
    if keys.len() > 1 {
        keys.swap(0, 1);
    }
    let keys = keys.into_iter().filter_map(|key| {
        Some(RingKey { number: u32::try_from(key.generation).ok()?, secret: key.key.0.as_slice().try_into().ok()? })
    });
    KeyRing::new(keys.collect()).ok()
}
