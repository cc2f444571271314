//! Forwards the calls of a node that does not reach the leader, as SwarmKit's Raft proxy does.
//!
//! The node puts [`TO_LEADER`] before a call's path. A follower replaces that by [`FORWARDED`], and adds the node's certificate and address.
//! The leader then treats the call as the node's own. It believes only managers, which have the root's key anyway. A version without
//! forwarding knows neither path, so it cannot take the call for one of the follower.

use std::sync::{Arc, Weak};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http_body_util::BodyExt as _;
use hyper::header::HeaderValue;
use hyper::{Request, Response};
use mesh_model::id::NodeId;
use parking_lot::Mutex;
use rustls_pki_types::CertificateDer;
use tonic::body::Body;

use super::{Caller, services};
use crate::ca::Peer;
use crate::rpc::client::{ManagerClient, Peers};
use crate::rpc::path::{FORWARDED, TO_LEADER, add_prefix, remove_prefix};
use crate::rpc::service_traits::ManagerAddr;
use crate::rpc::status::{Code, RpcError};

/// The headers that name the node: its certificate as DER in base64, and the address that it has called from.
const CERTIFICATE: &str = "mesh-forwarded-certificate";
const ADDRESS: &str = "mesh-forwarded-for";

/// A manager's way to the leader.
pub struct LeaderRoute {
    /// Opens the connections.
    pub peers: Arc<Peers>,
    /// The leader, if this manager knows one.
    pub leader: Box<dyn Fn() -> Option<ManagerAddr> + Send + Sync>,
}

/// Forwards the calls of one connection.
pub(super) struct Forwarder {
    route: Arc<LeaderRoute>,
    /// The node's own.
    certificate: Option<CertificateDer<'static>>,
    /// Its connection to a leader, which lasts while a call uses it. A shared one would let a node take all streams.
    link: Mutex<Option<(NodeId, Weak<ManagerClient>)>>,
}

impl Forwarder {
    pub(super) fn new(route: Arc<LeaderRoute>, certificate: Option<CertificateDer<'static>>) -> Self {
        Self { route, certificate, link: Mutex::default() }
    }

    /// Returns the leader's response to a call whose path has lost [`TO_LEADER`].
    pub(super) async fn forward(
        &self,
        mut request: Request<Body>,
        caller: &Caller,
    ) -> Result<Response<Body>, RpcError> {
        services::authorize_node(caller)?;
        let certificate = STANDARD.encode(self.certificate.as_deref().unwrap_or_default());
        for (name, value) in [(CERTIFICATE, certificate), (ADDRESS, caller.from.to_string())] {
            let value =
                HeaderValue::try_from(value).map_err(|error| RpcError::new(Code::Internal, error.to_string()))?;
            request.headers_mut().insert(name, value);
        }
        add_prefix(&mut request, FORWARDED);
        let link = self.link()?;
        let response = link.send(request).await?;
        let keep_link = move |frame| {
            let _in_use = &link;
            frame
        };
        Ok(response.map(|body| Body::new(body.map_frame(keep_link))))
    }

    fn link(&self) -> Result<Arc<ManagerClient>, RpcError> {
        let leader =
            (self.route.leader)().ok_or_else(|| RpcError::new(Code::Unavailable, "the swarm has no leader"))?;
        let mut last = self.link.lock();
        if let Some(link) = last.as_ref().filter(|(node, _)| *node == leader.node).and_then(|(_, link)| link.upgrade())
        {
            return Ok(link);
        }
        let link = Arc::new(self.route.peers.dedicated(&leader.address, Some(leader.node))?);
        *last = Some((leader.node, Arc::downgrade(&link)));
        Ok(link)
    }
}

/// Who must answer a call.
pub(super) enum Destination {
    /// This manager, for that caller.
    Local(Caller),
    /// The leader.
    Leader,
}

/// Removes a prefix from the call's path, and says what it meant.
pub(super) fn destination(request: &mut Request<Body>, caller: &Caller) -> Result<Destination, RpcError> {
    if remove_prefix(request, TO_LEADER) {
        return Ok(Destination::Leader);
    }
    if !remove_prefix(request, FORWARDED) {
        return Ok(Destination::Local(caller.clone()));
    }
    services::authorize_manager(caller)?;
    let header = |name| request.headers().get(name).and_then(|value| value.to_str().ok());
    let peer = header(CERTIFICATE).and_then(|text| Peer::from_certificate(&STANDARD.decode(text).ok()?).ok());
    let (peer, from) = peer
        .zip(header(ADDRESS).and_then(|text| text.parse().ok()))
        .ok_or_else(|| RpcError::new(Code::InvalidArgument, "a forwarded call must name its node"))?;
    Ok(Destination::Local(Caller { peer: Some(peer), from, ..caller.clone() }))
}

#[cfg(test)]
mod tests {
    use mesh_model::clock::Clock;
    use mesh_model::id::ClusterId;
    use mesh_model::node::Role;

    use super::*;
    use crate::rpc::Authorizer;

    struct AsCertified;

    impl Authorizer for AsCertified {
        fn admits(&self, peer: &Peer) -> Result<Role, RpcError> {
            Ok(peer.role)
        }
    }

    #[test]
    fn only_a_manager_may_call_in_the_name_of_a_node() {
        let clock = Clock::new(|| std::time::UNIX_EPOCH + std::time::Duration::from_secs(1_800_000_000));
        let validity = std::time::Duration::from_hours(24);
        let (_, joined) =
            crate::trust::bootstrap(ClusterId::from_u128(1), NodeId::from_u128(2), validity, &clock).unwrap();
        let certificate = pem::parse(&joined.keys.chain).unwrap().into_contents();
        let named = Peer::from_certificate(&certificate).unwrap();
        for (role, expected) in [
            (Some(Role::Manager), Ok((Some(named.clone()), "192.0.2.2:2".to_owned()))),
            (Some(Role::Worker), Err(Code::PermissionDenied)),
            (None, Err(Code::Unauthenticated)),
        ] {
            let peer = role.map(|role| Peer { node: NodeId::from_u128(3), role, ..named.clone() });
            let from = ([192, 0, 2, 3], 3).into();
            let caller = Caller { peer, is_out_of_period: false, from, authorizer: Arc::new(AsCertified) };
            let request = Request::post("/forwarded/mesh.v1.Health/Check").header(ADDRESS, "192.0.2.2:2");
            let mut request = request.header(CERTIFICATE, STANDARD.encode(&certificate)).body(Body::empty()).unwrap();
            let found = destination(&mut request, &caller).map(|destination| match destination {
                Destination::Local(caller) => (caller.peer, caller.from.to_string()),
                Destination::Leader => panic!("it is forwarded twice"),
            });
            assert_eq!(found.map_err(|error| error.code), expected);
        }
    }
}
