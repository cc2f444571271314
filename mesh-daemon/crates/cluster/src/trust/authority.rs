//! The CA server: issues certificates for joins and renewals, and authorises peers on the management port.

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use jiff::Timestamp;
use mesh_model::clock::Clock;
use mesh_model::cluster::RootCa;
use mesh_model::id::{ClusterId, NodeId};
use mesh_model::node::{Availability, Certificate, CertificateState, Role};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::rate_limit::JoinRateLimit;
use crate::ca::{
    self, JoinToken, Keys, Peer, PeerError, RootDigest, RootError, Subject, TrustError, UnlockKey, root_digest,
};
use crate::rpc::{Authorizer, CertRequest, CertStatus, Code, IssuedCert, JoinProof, RpcError, Trust, async_trait};

/// Size of the cache of recent joins. A retry with the same CSR gets the same certificate, since a reply may be lost.
const MAX_RECENT: usize = 256;

/// The CA server's access to the cluster's CA state and nodes.
#[async_trait]
pub trait Registry: Send + Sync {
    /// The CA state, from this manager's replica.
    ///
    /// # Errors
    /// If the replica has no cluster yet.
    fn trusted(&self) -> Result<ClusterTrust, RpcError>;

    /// Looks a node up in this manager's replica.
    fn node(&self, node: NodeId) -> RegisteredNode;

    /// Registers a new node; committed on return.
    async fn admit(&self, joining: JoiningNode) -> Result<(), RpcError>;

    /// Records a node's renewed certificate.
    async fn renewed(&self, node: NodeId, certificate: Certificate) -> Result<(), RpcError>;
}

/// The cluster's CA state and settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterTrust {
    /// The cluster's id.
    pub cluster: ClusterId,
    /// The root and join tokens.
    pub ca: RootCa,
    /// The validity period of node certificates.
    pub validity: Duration,
    /// The unlock key, under autolock.
    pub lock: Option<UnlockKey>,
}

/// The registry's record of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RegisteredNode {
    /// The node is a member.
    Known {
        /// The role that it should have.
        role: Role,
        /// The expiry of its latest certificate.
        not_after: Option<Timestamp>,
    },
    /// The node was removed by a recovery, or never completed its join.
    Removed,
    /// The node was removed by `docker node rm`.
    RemovedByUser,
    /// No record; the node may just have joined through another manager.
    Unknown,
}

/// A node that joins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoiningNode {
    /// The newly generated id.
    pub node: NodeId,
    /// The role that the token grants.
    pub role: Role,
    /// The requested availability.
    pub availability: Availability,
    /// The certificate, signed but not yet returned to the node.
    pub certificate: Certificate,
    /// The source address of the request.
    pub from: SocketAddr,
    /// The node's VTEP address, if it sent one.
    pub data_path: Option<IpAddr>,
    /// The newest cluster format that the node supports.
    pub format: u32,
}

/// The certificate authority of a cluster, on each of its managers.
pub struct Authority {
    registry: Arc<dyn Registry>,
    clock: Clock,
    draw: Box<dyn Fn() -> NodeId + Send + Sync>,
    /// The managers listed in the session with the leader, which may be ahead of the local log.
    named: Box<dyn Fn() -> Vec<NodeId> + Send + Sync>,
    attempts: JoinRateLimit,
    recent: Mutex<VecDeque<(RecentJoin, IssuedCert)>>,
}

#[derive(Debug, PartialEq, Eq)]
struct RecentJoin {
    csr: RootDigest,
    role: Role,
}

impl Authority {
    /// Creates an authority. `draw` generates node ids; `named` returns the managers listed in the session with the leader.
    pub fn new(
        registry: Arc<dyn Registry>,
        clock: Clock,
        draw: impl Fn() -> NodeId + Send + Sync + 'static,
        named: impl Fn() -> Vec<NodeId> + Send + Sync + 'static,
    ) -> Self {
        let (attempts, recent) = (JoinRateLimit::default(), Mutex::default());
        Self { registry, clock, draw: Box::new(draw), named: Box::new(named), attempts, recent }
    }

    async fn join(
        &self,
        csr: &str,
        (token, availability): (&str, &str),
        (data_path, format): (Option<IpAddr>, u32),
        from: SocketAddr,
    ) -> Result<IssuedCert, RpcError> {
        let trusted = self.registry.trusted()?;
        let role = self.role(&trusted.ca, token, from)?;
        let availability = self::availability(availability)?;
        let recent = RecentJoin { csr: root_digest(csr), role };
        if let Some(issued) = self.cached_cert(&recent) {
            return Ok(issued);
        }
        let to = Subject { node: (self.draw)(), role, cluster: trusted.cluster };
        let (issued, certificate) = self.sign(&trusted, csr, &to)?;
        self.registry
            .admit(JoiningNode { node: to.node, role, availability, certificate, from, data_path, format })
            .await?;
        let mut known = self.recent.lock();
        if known.len() == MAX_RECENT {
            known.pop_front();
        }
        known.push_back((recent, issued.clone()));
        Ok(issued)
    }

    fn cached_cert(&self, recent: &RecentJoin) -> Option<IssuedCert> {
        let known = self.recent.lock();
        let (_, issued) = known.iter().find(|(known, _)| known == recent)?;
        let there = matches!(self.registry.node(issued.node), RegisteredNode::Known { .. });
        there.then(|| issued.clone())
    }

    fn role(&self, ca: &RootCa, token: &str, from: SocketAddr) -> Result<Role, RpcError> {
        self.attempts.may_try(from.ip(), Instant::now())?;
        let role = token.parse::<JoinToken>().ok().and_then(|token| ca::role_of_token(ca, &token));
        role.ok_or_else(|| {
            self.attempts.failed(from.ip(), Instant::now());
            // Swarm's message, which tools match on.
            RpcError::new(Code::InvalidArgument, "A valid join token is necessary to join this cluster")
        })
    }

    async fn renew(&self, csr: &str, peer: &Peer) -> Result<IssuedCert, RpcError> {
        let trusted = self.registry.trusted()?;
        let role = self.recorded(peer)?;
        if !peer.is_valid_at(self.clock.system_time()) && !self.is_last(peer) {
            let text = "the certificate has expired or is not yet valid, and is not the node's latest: leave the swarm and join again";
            return Err(RpcError::new(Code::PermissionDenied, text));
        }
        let to = Subject { node: peer.node, role, cluster: trusted.cluster };
        let (issued, certificate) = self.sign(&trusted, csr, &to)?;
        self.registry.renewed(peer.node, certificate).await?;
        Ok(issued)
    }

    /// Whether this is the node's latest certificate. A machine that was off for a long time has the latest; an
    /// attacker with old stolen keys does not.
    fn is_last(&self, peer: &Peer) -> bool {
        let RegisteredNode::Known { not_after, .. } = self.registry.node(peer.node) else { return false };
        not_after.is_some() && not_after == Timestamp::try_from(peer.not_after).ok()
    }

    fn sign(&self, trusted: &ClusterTrust, csr: &str, to: &Subject) -> Result<(IssuedCert, Certificate), RpcError> {
        let chain = ca::issue(&trusted.ca, csr, to, self.clock.system_time(), trusted.validity).map_err(refuse)?;
        let certificate = to_record(&chain, csr).map_err(|error| RpcError::new(Code::Internal, error.to_string()))?;
        let roots = Bytes::from(ca::roots(&trusted.ca));
        let lock = trusted.lock.clone().filter(|_| to.role == Role::Manager);
        Ok((IssuedCert { node: to.node, chain: Bytes::from(chain), roots, lock }, certificate))
    }

    /// The role that a peer should have.
    fn recorded(&self, peer: &Peer) -> Result<Role, RpcError> {
        match self.registry.node(peer.node) {
            RegisteredNode::Known { role, .. } => Ok(role),
            RegisteredNode::Removed => Err(RpcError::removed(peer.node)),
            RegisteredNode::RemovedByUser => Err(RpcError::removed_by_user(peer.node)),
            RegisteredNode::Unknown => {
                let text = format!("node {} is not known to this manager, or not yet", peer.node);
                Err(RpcError::new(Code::Unavailable, text))
            }
        }
    }
}

/// The store's record of an issued certificate.
pub(super) fn to_record(chain: &str, csr: &str) -> Result<Certificate, PeerError> {
    let keys = Keys { chain: chain.to_owned(), key: String::new(), data_keys: Vec::new() };
    let own = keys.identity()?;
    Ok(Certificate {
        role: own.role,
        csr: csr.to_owned(),
        state: CertificateState::Issued,
        err: String::new(),
        certificate: keys.chain,
        serial: own.serial,
        not_after: Timestamp::try_from(own.not_after).ok(),
    })
}

#[async_trait]
impl Trust for Authority {
    async fn root(&self) -> Result<Bytes, RpcError> {
        Ok(Bytes::from(ca::roots(&self.registry.trusted()?.ca)))
    }

    async fn issue(&self, request: CertRequest) -> Result<IssuedCert, RpcError> {
        match &request.proof {
            JoinProof::Token { token, availability, data_path, format } => {
                self.join(&request.csr, (token, availability), (*data_path, *format), request.from).await
            }
            JoinProof::Certificate(peer) => self.renew(&request.csr, peer).await,
        }
    }

    async fn status(&self, from: Peer) -> Result<CertStatus, RpcError> {
        let trusted = self.registry.trusted()?;
        let role = self.recorded(&from)?;
        let renew = role != from.role || !ca::is_current(&trusted.ca, &from);
        Ok(CertStatus { role, renew, roots: Bytes::from(ca::roots(&trusted.ca)) })
    }
}

impl Authority {
    /// Whether a manager's certificate is newer than the local replica. A new manager, or one that was offline while
    /// others were replaced, may record the leader as a worker or not at all. Trusting that record would reject the log
    /// that corrects it.
    fn is_ahead_of_records(&self, peer: &Peer) -> bool {
        let named = (self.named)();
        match self.registry.node(peer.node) {
            RegisteredNode::Removed | RegisteredNode::RemovedByUser => false,
            _ if named.contains(&peer.node) => true,
            // With an empty replica, a removed manager that kept its certificate could take this one over.
            _ if self.registry.trusted().is_err() => named.is_empty(),
            // Certificates are recorded before they are returned, so a later expiry means that the replica is stale.
            RegisteredNode::Known { not_after, .. } => {
                let peers = Timestamp::try_from(peer.not_after).ok();
                not_after.is_some_and(|recorded| peers > Some(recorded))
            }
            RegisteredNode::Unknown => true,
        }
    }
}

impl Authorizer for Authority {
    /// A demoted manager acts as a worker even before it renews; a promoted worker stays a worker until it renews.
    fn admits(&self, peer: &Peer) -> Result<Role, RpcError> {
        match peer.role {
            Role::Manager if self.is_ahead_of_records(peer) => Ok(Role::Manager),
            Role::Worker if self.registry.trusted().is_err() => Ok(Role::Worker),
            Role::Manager => self.recorded(peer),
            Role::Worker => self.recorded(peer).map(|_| Role::Worker),
        }
    }
}

fn refuse(error: TrustError) -> RpcError {
    match error {
        TrustError::Root(RootError::Request(what)) | TrustError::NewRoot(RootError::Request(what)) => {
            RpcError::new(Code::InvalidArgument, format!("certificate signing request: {what}"))
        }
        TrustError::NoKey => RpcError::new(Code::FailedPrecondition, error.to_string()),
        TrustError::Root(source) | TrustError::NewRoot(source) => {
            RpcError::new(Code::Internal, format!("the cluster's root CA: {source}"))
        }
        TrustError::Token(_) | TrustError::NoRotation | TrustError::Time | TrustError::InvalidRotation(_) => {
            RpcError::new(Code::Internal, error.to_string())
        }
    }
}

fn availability(text: &str) -> Result<Availability, RpcError> {
    match text {
        "" | "active" => Ok(Availability::Active),
        "pause" => Ok(Availability::Pause),
        "drain" => Ok(Availability::Drain),
        other => Err(RpcError::new(Code::InvalidArgument, format!("invalid Availability: \"{other}\""))),
    }
}
