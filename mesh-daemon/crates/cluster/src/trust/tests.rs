use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use jiff::Timestamp;
use mesh_model::clock::Clock;
use mesh_model::cluster::{Cluster, RemovedNode};
use mesh_model::format::{FORMAT, OLDEST_PEER};
use mesh_model::id::{ClusterId, NodeId};
use mesh_model::node::{Availability, Node, Role};
use mesh_store::Store;
use tokio::time::Instant;

use super::rate_limit::JoinRateLimit;
use super::{Authority, Registry as _, bootstrap};
use crate::ca::{self, Keys, Peer, Subject};
use crate::rpc::{Authorizer as _, CertRequest, Code, JoinProof, Trust as _};

fn address(text: &str) -> IpAddr {
    text.parse().unwrap()
}

#[test]
fn ten_failures_are_free_and_each_six_seconds_give_one_back() {
    let attempts = JoinRateLimit::default();
    let (from, begin) = (address("192.0.2.1"), Instant::now());
    let at = |seconds: u64| begin + Duration::from_secs(seconds);
    let may = |seconds: u64| attempts.may_try(from, at(seconds)).is_ok();
    for _ in 0..10 {
        assert!(may(0));
        attempts.failed(from, at(0));
    }
    assert!(!may(0) && !may(5));
    assert!(attempts.may_try(address("192.0.2.2"), at(0)).is_ok(), "others may");
    assert!(may(6));
    attempts.failed(from, at(6));
    assert!(!may(6) && !may(11) && may(12));
    // The bucket is full again after a minute.
    for _ in 0..10 {
        assert!(may(200));
        attempts.failed(from, at(200));
    }
    let rpc_error = attempts.may_try(from, at(200)).unwrap_err();
    assert_eq!(rpc_error.text, "too many attempts to join from 192.0.2.1: try again in 7 s");
}

#[test]
fn an_address_of_ipv6_answers_for_its_network_and_a_mapped_one_is_ipv4() {
    let attempts = JoinRateLimit::default();
    let now = Instant::now();
    for n in 0..10 {
        attempts.failed(address(&format!("2001:db8::{n}")), now);
        attempts.failed(address("::ffff:192.0.2.7"), now);
    }
    assert!(attempts.may_try(address("2001:db8::ffff"), now).is_err());
    assert!(attempts.may_try(address("2001:db8:0:1::1"), now).is_ok());
    assert!(attempts.may_try(address("192.0.2.7"), now).is_err());
}

#[test]
fn many_addresses_are_remembered_but_not_all_there_are() {
    let attempts = JoinRateLimit::default();
    let now = Instant::now();
    let worst = address("192.0.2.1");
    for _ in 0..20 {
        attempts.failed(worst, now);
    }
    for n in 0..10_000_u32 {
        attempts.failed(IpAddr::V4((0x0a00_0000 + n).into()), now);
    }
    assert!(attempts.may_try(worst, now).is_err(), "who failed most is forgotten last");
}

#[tokio::test]
async fn a_managers_store_is_its_registry() {
    let store = Store::local(Clock::new(|| Timestamp::UNIX_EPOCH));
    assert_eq!(store.trusted().unwrap_err().code, Code::Unavailable);
    let clock = Clock::new(|| SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000));
    let (cluster, node) = (ClusterId::from_u128(1), NodeId::from_u128(7));
    let mut own = Cluster::new(cluster);
    own.root_ca = bootstrap(cluster, node, own.spec.ca.node_cert_expiry, &clock).unwrap().0;
    let token = own.root_ca.join_tokens.worker.clone();
    store.update(|tx| tx.create(own.clone())).await.unwrap();

    let authority = Authority::new(Arc::new(store.clone()), clock, move || node, Vec::new);
    let asked = |csr: String, proof| CertRequest { csr, proof, from: ([192, 0, 2, 9], 4000).into() };
    let (_, csr) = Keys::request().unwrap();
    let proof = |data_path: &str| {
        let (token, availability) = (token.clone(), "pause".to_owned());
        JoinProof::Token { token, availability, data_path: data_path.parse().ok(), format: FORMAT }
    };
    let mut other = Node::new(NodeId::from_u128(8), Role::Worker);
    other.vteps = vec![[192, 0, 2, 8].into()];
    store.update(|tx| tx.create(other.clone())).await.unwrap();
    let refused = authority.issue(asked(csr.clone(), proof("2001:db8::9"))).await.unwrap_err();
    assert_eq!(refused.code, Code::FailedPrecondition);
    assert!(
        refused.text.contains("end at IPv4 addresses, and those of this node would end at 2001:db8::9"),
        "{refused}"
    );
    assert!(store.view().nodes().get(node).is_none());
    let old = |proof| match proof {
        JoinProof::Token { token, availability, data_path, .. } => {
            JoinProof::Token { token, availability, data_path, format: OLDEST_PEER - 1 }
        }
        certificate @ JoinProof::Certificate(_) => certificate,
    };
    let refused = authority.issue(asked(csr.clone(), old(proof("192.0.2.9")))).await.unwrap_err();
    assert!(refused.text.ends_with("install mesh 0.4 on it first"), "{refused}");
    let issued = authority.issue(asked(csr, proof("192.0.2.9"))).await.unwrap();
    let peer = Peer::from_certificate(pem::parse(&issued.chain).unwrap().contents()).unwrap();
    let recorded = |store: &Store| store.view().nodes().get(node).unwrap().clone();
    let made = recorded(&store);
    assert_eq!((made.role, made.spec.availability), (Role::Worker, Availability::Pause));
    assert_eq!((made.status.addr.as_str(), &made.certificate.serial), ("192.0.2.9", &peer.serial));
    assert_eq!(authority.admits(&peer), Ok(Role::Worker));

    store.update(|tx| tx.modify::<Node>(node, |node| node.role = Role::Manager)).await.unwrap();
    assert!(authority.status(peer.clone()).await.unwrap().renew);
    let (_, csr) = Keys::request().unwrap();
    authority.issue(asked(csr, JoinProof::Certificate(peer.clone()))).await.unwrap();
    assert_eq!(recorded(&store).certificate.role, Role::Manager);
    assert_ne!(recorded(&store).certificate.serial, peer.serial);

    let removed = RemovedNode { node_id: node, until: Timestamp::MAX, is_by_user: false };
    store.update(|tx| tx.remove::<Node>(node)).await.unwrap();
    assert_eq!(authority.admits(&peer).unwrap_err().code, Code::Unavailable);
    let forget = |cluster: &mut Cluster| cluster.removed_nodes.push(removed.clone());
    store.update(|tx| tx.modify::<Cluster>(cluster, forget)).await.unwrap();
    assert_eq!(authority.admits(&peer).unwrap_err().code, Code::PermissionDenied);
    let (_, csr) = Keys::request().unwrap();
    let rpc_error = authority.issue(asked(csr, JoinProof::Certificate(peer))).await.unwrap_err();
    assert_eq!(rpc_error.code, Code::PermissionDenied);
}

/// A manager with a stale replica must accept the leader's log; an up-to-date one must reject a former manager.
#[tokio::test]
async fn records_decide_who_is_a_manager_unless_its_certificate_is_newer() {
    let store = Store::local(Clock::new(|| Timestamp::UNIX_EPOCH));
    let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000);
    let (cluster, founder, peer_id) = (ClusterId::from_u128(1), NodeId::from_u128(7), NodeId::from_u128(8));
    let mut own = Cluster::new(cluster);
    own.root_ca = bootstrap(cluster, founder, own.spec.ca.node_cert_expiry, &Clock::new(move || now)).unwrap().0;
    let issued = |role, after: u64| {
        let (_, csr) = Keys::request().unwrap();
        let (to, validity) = (Subject { node: peer_id, role, cluster }, Duration::from_secs(90 * 86_400));
        let chain = ca::issue(&own.root_ca, &csr, &to, now + Duration::from_secs(after), validity).unwrap();
        Peer::from_certificate(pem::parse(&chain).unwrap().contents()).unwrap()
    };
    let authority = |named: Vec<NodeId>| {
        let clock = Clock::new(move || now);
        Authority::new(Arc::new(store.clone()), clock, move || peer_id, move || named.clone())
    };
    let manager = issued(Role::Manager, 60);
    // Empty replica: accept the managers that the leader lists, or any manager if there is no list.
    assert_eq!(authority(vec![]).admits(&manager), Ok(Role::Manager));
    assert_eq!(authority(vec![peer_id]).admits(&manager), Ok(Role::Manager));
    assert_eq!(authority(vec![founder]).admits(&manager).unwrap_err().code, Code::Unavailable);
    // Records in which it is unknown, or a worker with an older certificate.
    store.update(|tx| tx.create(own.clone())).await.unwrap();
    assert_eq!(authority(vec![founder]).admits(&manager), Ok(Role::Manager));
    let record = |after| {
        let mut node = Node::new(peer_id, Role::Worker);
        node.certificate.not_after = Timestamp::try_from(issued(Role::Worker, after).not_after).ok();
        node
    };
    store.update(|tx| tx.create(record(0))).await.unwrap();
    assert_eq!(authority(vec![founder]).admits(&manager), Ok(Role::Manager));
    assert_eq!(authority(vec![founder]).admits(&issued(Role::Worker, 90)), Ok(Role::Worker));
    // It was demoted since, and has been a worker for a while: its old certificate opens nothing.
    store.update(|tx| tx.modify::<Node>(peer_id, |node| *node = record(120))).await.unwrap();
    assert_eq!(authority(vec![founder]).admits(&manager), Ok(Role::Worker));
    let removed = RemovedNode { node_id: peer_id, until: Timestamp::MAX, is_by_user: false };
    let forget = |cluster: &mut Cluster| cluster.removed_nodes.push(removed.clone());
    store.update(|tx| tx.remove::<Node>(peer_id)).await.unwrap();
    store.update(|tx| tx.modify::<Cluster>(cluster, forget)).await.unwrap();
    assert_eq!(authority(vec![peer_id]).admits(&manager).unwrap_err().code, Code::PermissionDenied);
}
