//! Checks the floating addresses: what gossip says of their holders, and who really answers on the link.

use futures_util::future::join_all;

use crate::agent::{AddressStatus, AgentSnapshot};
use crate::datapath::desired::mac;
use crate::datapath::floating::{answers_ping, resolve};
use crate::doctor::Finding;
use crate::model::floating::HookState;
use crate::model::id::NodeId;

const CHECK: &str = "floating address";

/// The findings of this node. With a hook it asks by ping, because a cloud answers ARP for all addresses.
pub(super) async fn check(snapshot: &AgentSnapshot, own: NodeId, has_hook: bool) -> Vec<Finding> {
    let members = snapshot.members();
    let name =
        |node| members.iter().find(|it| it.id == node).map_or_else(|| node.to_string(), |it| it.hostname.clone());
    let checks = snapshot.addresses().into_iter().map(|status| async move {
        let (address, link) = (status.address.address, status.link.clone());
        let link = link.filter(|link| !has_hook && !link.interface.is_l3);
        let asked = tokio::task::spawn_blocking(move || resolve(address, &link?).ok()).await;
        let answer = asked.ok().flatten().map(|answer| answer.map(mac::format));
        let mut findings = judge(&status, own, answer, name);
        findings.extend(if has_hook { ping(&status, own).await } else { None });
        findings
    });
    join_all(checks).await.concat()
}

/// Nodes with a hook that lose each other tell a living holder from a dead one only by ping.
async fn ping(status: &AddressStatus, own: NodeId) -> Option<Finding> {
    let ([holder], address) = (status.holders.as_slice(), status.address.address) else { return None };
    let is_settled = status.link.is_some() && holder.hook == HookState::Done;
    let answers = tokio::task::spawn_blocking(move || is_settled.then(|| answers_ping(address))).await.ok()??.ok()?;
    match (holder.node == own, answers) {
        (true, true) => {
            let fix = "if that is a node, restore gossip (port 7946) between the two; else repair the hook";
            Some(Finding::warning(CHECK, format!("this node holds {address}, and another machine answers for it"), fix))
        }
        (false, false) => {
            let fix = "allow that, or nodes that lose each other take the address from each other";
            Some(Finding::warning(CHECK, format!("{address} answers no ping through this node's gateway"), fix))
        }
        (true, false) | (false, true) => None,
    }
}

/// `answer` is what the link has said, if it was asked: the MAC address of another machine with the address.
fn judge(
    status: &AddressStatus,
    own: NodeId,
    answer: Option<Option<String>>,
    name: impl Fn(NodeId) -> String,
) -> Vec<Finding> {
    let (address, holds) = (status.address.address, status.holders.iter().any(|holder| holder.node == own));
    let names = status.holders.iter().map(|holder| name(holder.node)).collect::<Vec<_>>().join(" and ");
    let mut findings = Vec::from_iter(status.obstacle.as_ref().map(|why| {
        let fix = "repair that, or exclude the node with `meshctl address add --constraint`";
        Finding::warning(CHECK, format!("this node cannot hold {address}: {why}"), fix)
    }));
    findings.extend(status.hook_failure.as_ref().map(|why| {
        Finding::broken(
            CHECK,
            format!("the hook for {address}: {why}"),
            "repair it; the holder retries, and another node is a standby again after 2 minutes",
        )
    }));
    findings.extend(status.closed_ports.iter().filter(|_| holds).map(|port| {
        let fix = format!("run all services with ports in host mode on one node, or set mesh.port.{port}.bind");
        Finding::warning(CHECK, format!("port {port} is closed at {address}: only other nodes have its task"), fix)
    }));
    findings.extend(status.firewalled_ports.iter().map(|port| {
        let found = format!("this node's firewall closes port {port}/tcp, which other nodes would serve at {address}");
        let fix =
            format!("allow it, as with `ufw allow {port}/tcp`, or keep it off the address with mesh.port.{port}.bind");
        Finding::warning(CHECK, found, fix)
    }));
    findings.push(match (status.holders.as_slice(), answer) {
        ([], _) => {
            let fix = "it needs an eligible node that is up, and that hears another node or its gateway";
            Finding::broken(CHECK, format!("no node holds {address}"), fix)
        }
        ([_, _, ..], _) => Finding::warning(CHECK, format!("{names} hold {address}"), "this should end with the handover"),
        ([_], Some(Some(mac))) if holds => {
            let fix = "if that is a node, restore gossip (port 7946) between the two; else take the address from that machine";
            Finding::broken(CHECK, format!("this node holds {address}, and {mac} answers for it too"), fix)
        }
        ([_], Some(None)) if !holds => {
            let fix = "the eligible nodes must share a link that lets them use the address; in a cloud, set --address-hook";
            Finding::broken(CHECK, format!("{names} holds {address}, but does not answer for it on this link"), fix)
        }
        ([holder], _) if holder.is_absent => {
            let fix = "unlock or restart that daemon; the address moves when its restart grace period ends";
            Finding::warning(CHECK, format!("{names} holds {address}, and its daemon is stopped or hangs"), fix)
        }
        ([holder], _) if holder.hook == HookState::NoMajority => {
            let fix = "it runs when the holder sees a majority of the eligible nodes or, of two, its gateway";
            Finding::broken(CHECK, format!("{names} holds {address}, and may not run its hook"), fix)
        }
        ([_], _) if holds && status.standby.is_empty() => {
            Finding::warning(CHECK, format!("no other node is ready to take {address}"), "see `meshctl address ls`")
        }
        ([_], _) => Finding::ok(CHECK, format!("{names} holds {address}")),
    });
    findings
}
