//! Decides whether a node may have the addresses that it announces.
//!
//! A node's tunnel and advertised addresses are exclusive while it is live. Its other addresses are not, because hosts
//! share floating, private and bridge addresses; peers attribute a shared one to no node.
//!
//! The source address of a session is evidence for a claim, but is never required: NATs and VPNs change it.

use std::collections::BTreeSet;
use std::net::IpAddr;

use mesh_model::assignment::Announcement;
use mesh_model::id::NodeId;
use mesh_model::node::{Node, NodeState};
use mesh_store::Tables;

/// One tunnel endpoint per address family.
const MAX_VTEPS: usize = 2;

/// A session with a recent heartbeat.
#[derive(Debug, Clone, Copy)]
pub(super) struct LiveSession {
    /// The address that it comes from.
    pub(super) source: Option<IpAddr>,
}

/// A node's announcement, and where it comes from.
pub(super) struct Claim<'a> {
    pub(super) node: &'a Node,
    pub(super) announcement: &'a Announcement,
    pub(super) source: Option<IpAddr>,
}

/// The consequences of an accepted claim.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Grant {
    /// Nodes that lose an address, and are down from now on.
    pub(super) displaced: Vec<NodeId>,
    /// Other addresses of the claimant that are exclusive to a live node, and that node's name.
    pub(super) ignored: Vec<(IpAddr, String)>,
}

impl Claim<'_> {
    /// Whether the node asks for an exclusive address that it does not have now.
    pub(super) fn is_new(&self) -> bool {
        self.node.status.state == NodeState::Down || !self.wanted().is_subset(&held(self.node))
    }

    /// Checks the claim against all other nodes.
    ///
    /// # Errors
    ///
    /// If a live node keeps one of the exclusive addresses; the message names both.
    pub(super) fn judge(
        &self,
        view: &Tables,
        session: impl Fn(NodeId) -> Option<LiveSession>,
    ) -> Result<Grant, String> {
        if self.announcement.vteps.len() > MAX_VTEPS {
            return Err(format!("a node has at most {MAX_VTEPS} tunnel addresses"));
        }
        let (wanted, mut grant) = (self.wanted(), Grant::default());
        let kept = if self.node.status.state == NodeState::Down { BTreeSet::new() } else { held(self.node) };
        let stored: BTreeSet<_> = self.node.addresses.iter().collect();
        let others = self.announcement.addresses.iter().filter(|ip| !stored.contains(ip));
        let others: BTreeSet<_> = others.map(IpAddr::to_canonical).filter(|ip| !wanted.contains(ip)).collect();
        // Fast path: after a change of leader every node repeats what is stored.
        if wanted.is_subset(&kept) && others.is_empty() {
            return Ok(grant);
        }
        for holder in view.nodes().iter().filter(|other| other.id != self.node.id) {
            let (theirs, session) = (held(holder), session(holder.id));
            let is_live = session.is_some() || holder.status.state != NodeState::Down;
            let contested = theirs.intersection(&wanted).copied();
            let contested: Vec<_> =
                contested.filter(|ip| !kept.contains(ip) && !self.shares_nat(holder, *ip)).collect();
            match contested.first() {
                Some(ip) if is_live && !self.displaces(holder, session, &contested) => {
                    return Err(format!("its address {ip} belongs to node {}", name(holder)));
                }
                Some(_) => grant.displaced.push(holder.id),
                None if is_live => grant.ignored.extend(theirs.intersection(&others).map(|ip| (*ip, name(holder)))),
                None => {}
            }
        }
        Ok(grant)
    }

    fn wanted(&self) -> BTreeSet<IpAddr> {
        let Announcement { vteps, addr, gossip, listens, .. } = self.announcement;
        let advertised = gossip.iter().chain(listens).map(|at| at.ip()).chain(addr.parse().ok());
        vteps.iter().copied().chain(advertised).map(|ip| ip.to_canonical()).collect()
    }

    /// Whether both nodes advertise different ports of one NAT, and end their tunnels elsewhere.
    fn shares_nat(&self, holder: &Node, ip: IpAddr) -> bool {
        let mut vteps = holder.vteps.iter().chain(&self.announcement.vteps);
        let ports = holder.gossip_addr.zip(self.announcement.gossip);
        self.source == Some(ip)
            && ports.is_some_and(|(theirs, own)| theirs.port() != own.port())
            && vteps.all(|vtep| vtep.to_canonical() != ip)
    }

    /// A claimant that connects from the address takes it from a silent holder: the host was reinstalled, or has the
    /// holder's lease. A holder with a session yields only to a former holder, and only if it connects from elsewhere:
    /// it has then used that node's absence.
    fn displaces(&self, holder: &Node, session: Option<LiveSession>, contested: &[IpAddr]) -> bool {
        let Some(source) = self.source.filter(|source| contested.contains(source)) else { return false };
        let leads = holder.manager.as_ref().is_some_and(|manager| manager.leader);
        !leads && session.is_none_or(|theirs| theirs.source != Some(source) && held(self.node).contains(&source))
    }
}

/// Gives up the exclusive addresses that a refused node no longer announces. Otherwise two nodes that swap addresses
/// would wait for each other.
pub(super) fn release(node: &mut Node, announcement: &Announcement) {
    node.vteps.retain(|vtep| announcement.vteps.contains(vtep));
    node.gossip_addr = node.gossip_addr.filter(|at| Some(*at) == announcement.gossip);
    node.listens = node.listens.filter(|at| Some(*at) == announcement.listens);
    if node.description.is_none() || node.status.addr != announcement.addr {
        node.status.addr.clear();
    }
}

/// The exclusive addresses in a node's record.
fn held(node: &Node) -> BTreeSet<IpAddr> {
    // Until a node has registered, `addr` is where its join came from, which may be a gateway.
    let addr = node.description.as_ref().and_then(|_| node.status.addr.parse().ok());
    let advertised = node.gossip_addr.iter().chain(&node.listens).map(|at| at.ip()).chain(addr);
    node.vteps.iter().copied().chain(advertised).map(|ip| ip.to_canonical()).collect()
}

/// Clones share their host name, so the id is part of the name.
fn name(node: &Node) -> String {
    format!("{} ({})", node.name(), node.id)
}
