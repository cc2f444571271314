//! Floating addresses and the node's health, for the API.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use super::ApiBackend;
use crate::agent::AddressStatus;
use crate::api::{self, LocalNodeState, LocalState as _, types};
use crate::model::assignment::PeerNode;
use crate::model::id::NodeId;

/// The time in which a node that a script has just made active says that it would take an address.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(3);

impl ApiBackend {
    /// Waits until other nodes have this one's floating addresses and have started their tasks, and a load balancer has had `delay` to
    /// notice the drain.
    pub(super) async fn until_clients_left(&self, delay: Duration) {
        let Some(own) = self.local().node_id else { return };
        let snapshot = &self.context.snapshot;
        tokio::join!(snapshot.until_handed_over(own), snapshot.until_others_serve(own), tokio::time::sleep(delay));
        if self.held_address().is_some() {
            tokio::time::sleep(SUCCESSOR_TIMEOUT).await;
            tokio::join!(snapshot.until_handed_over(own), snapshot.until_others_serve(own));
        }
    }

    /// A floating address that this node holds.
    pub(super) fn held_address(&self) -> Option<IpAddr> {
        let own = self.local().node_id?;
        let mut all = self.context.snapshot.addresses().into_iter();
        all.find(|it| it.holders.iter().any(|holder| holder.node == own)).map(|it| it.address.address)
    }

    /// Fails if the managers have drained this node, which the end of its own drain does not undo.
    pub(super) fn check_active(&self) -> Result<(), api::Error> {
        let own = self.local().node_id;
        let drained = self.context.snapshot.members().into_iter().find(|it| Some(it.id) == own && it.is_drained);
        drained.map_or(Ok(()), |PeerNode { hostname, .. }| {
            Err(api::Error::precondition(format!(
                "this node's availability is still drain: run `meshctl node drain --undo {hostname}` on a manager"
            )))
        })
    }
}

impl api::Ingress for ApiBackend {
    fn addresses(&self) -> Vec<types::FloatingAddress> {
        let names: BTreeMap<_, _> =
            self.context.snapshot.members().into_iter().map(|it| (it.id, it.hostname)).collect();
        let name = |node: &NodeId| names.get(node).cloned().unwrap_or_else(|| node.to_string());
        let describe = |status: AddressStatus| {
            let holders = status.holders.iter().map(|holder| types::AddressHolder {
                node_id: holder.node.to_string(),
                hostname: name(&holder.node),
                hook: holder.hook.to_string(),
                is_absent: holder.is_absent,
                ..Default::default()
            });
            let mut standby: Vec<_> = status.standby.iter().map(name).collect();
            standby.sort();
            types::FloatingAddress {
                address: status.address.to_string(),
                holders: holders.collect(),
                standby,
                ..Default::default()
            }
        };
        self.context.snapshot.addresses().into_iter().map(describe).collect()
    }

    fn unfit_for_clients(&self) -> Option<&'static str> {
        let local = self.local();
        match local.node_id {
            _ if *self.context.draining.borrow() => Some("this node is draining"),
            _ if local.node_state == LocalNodeState::Locked => Some("this manager is locked"),
            None => Some("this node is in no swarm"),
            Some(own) => self.context.snapshot.unfit_for_clients(own),
        }
    }
}
