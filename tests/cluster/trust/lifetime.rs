use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mesh_daemon::cluster::ca::{Keys, NodeFiles, Subject, UnlockKey, issue};
use mesh_daemon::cluster::rpc::Code;
use mesh_daemon::cluster::trust::{KeyStore, KeyStoreError, Opened, RegisteredNode, bootstrap};
use mesh_daemon::model::id::{ClusterId, NodeId};
use mesh_daemon::model::node::Role;
use tokio_util::sync::CancellationToken;

use super::fixtures::{DAY, TestClock, TestManager, WAIT_TIMEOUT, known};

#[tokio::test]
async fn a_node_that_is_removed_loses_its_connections_and_gets_no_others() {
    let fixture = TestManager::new().await;
    let (gone, stays) = (fixture.join(Role::Worker).await, fixture.join(Role::Worker).await);
    let (session, _other) = (fixture.session(&gone).await, fixture.session(&stays).await);
    fixture.record(gone.node, RegisteredNode::Removed);
    let says = format!("Permission denied: node {} was removed from the swarm", gone.node);
    // On the old connection or a new one.
    for _ in 0..2 {
        let refusal = fixture.link(&gone).check(WAIT_TIMEOUT).await.unwrap_err();
        assert!(matches!(refusal.code, Code::PermissionDenied | Code::Unavailable | Code::Cancelled), "{refusal}");
    }
    TestManager::ends(session).await;
    gone.peers.forget();
    let refusal = fixture.link(&gone).check(WAIT_TIMEOUT).await.unwrap_err();
    assert_eq!((refusal.code, refusal.text), (Code::PermissionDenied, says));
    let error = fixture.renewal(&gone.keeper, &gone.peers).renew().await.unwrap_err();
    assert!(error.to_string().starts_with("renew the certificate at"), "{error}");
    fixture.link(&stays).check(WAIT_TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn a_manager_that_is_demoted_stops_being_one_at_once_and_renews_as_a_worker() {
    let fixture = TestManager::new().await;
    let member = fixture.join(Role::Manager).await;
    let raft = async || fixture.link(&member).raft(1, Bytes::new(), WAIT_TIMEOUT).await;
    raft().await.unwrap();
    let session = fixture.session(&member).await;
    fixture.record(member.node, known(Role::Worker));
    let refusal = raft().await.unwrap_err();
    assert_eq!(refusal.code, Code::PermissionDenied, "{refusal}");
    TestManager::ends(session).await;
    member.peers.forget();
    let standing = fixture.link(&member).status(WAIT_TIMEOUT).await.unwrap();
    assert_eq!((standing.role, standing.renew), (Role::Worker, true));
    fixture.renew(&member).await;
    assert_eq!(member.keeper.credentials().identity().role, Role::Worker);
    assert_eq!(raft().await.unwrap_err().code, Code::PermissionDenied);
    assert!(!fixture.link(&member).status(WAIT_TIMEOUT).await.unwrap().renew);
    // And back: it acts as a worker until it has the other certificate.
    fixture.record(member.node, known(Role::Manager));
    assert_eq!(raft().await.unwrap_err().code, Code::PermissionDenied);
    fixture.renew(&member).await;
    raft().await.unwrap();
}

#[tokio::test]
async fn after_a_renewal_connections_show_the_new_certificate_and_never_the_old_one() {
    let fixture = TestManager::new().await;
    let member = fixture.join(Role::Manager).await;
    for _ in 0..3 {
        fixture.renew(&member).await;
        fixture.link(&member).raft(1, Bytes::new(), WAIT_TIMEOUT).await.unwrap();
        let seen = fixture.echo.callers.lock().unwrap().last().unwrap().serial.clone();
        assert_eq!(seen, member.keeper.credentials().identity().serial);
        let (node, recorded) = fixture.records.certificates.lock().unwrap().last().unwrap().clone();
        assert_eq!((node, recorded.serial), (member.node, seen));
    }
}

#[tokio::test]
async fn a_certificate_that_has_ended_opens_nothing() {
    let fixture = TestManager::new().await;
    let member = fixture.join(Role::Worker).await;
    fixture.link(&member).check(WAIT_TIMEOUT).await.unwrap();
    fixture.hands.forward(91 * DAY);
    member.peers.forget();
    // The manager's own has ended as well: it is seen first.
    let refusal = fixture.link(&member).check(WAIT_TIMEOUT).await.unwrap_err();
    assert!(refusal.text.contains("x509: certificate has expired or is not yet valid"), "{refusal}");
    // A manager that had renewed in time does not take the node's.
    let ca = fixture.records.trusted.lock().unwrap().ca.clone();
    let (key, csr) = Keys::request().unwrap();
    let own = fixture.own.credentials().identity();
    let to = Subject { node: own.node, role: Role::Manager, cluster: own.cluster };
    let chain = issue(&ca, &csr, &to, fixture.hands.clock().system_time(), DAY).unwrap();
    let (keys, roots) = (Keys { key, chain, data_keys: Vec::new() }, fixture.own.credentials().roots());
    fixture.own.renewed(mesh_daemon::cluster::trust::Joined { keys, roots, lock: None }).unwrap();
    member.peers.forget();
    let refusal = fixture.link(&member).check(WAIT_TIMEOUT).await.unwrap_err();
    assert_eq!(refusal.code, Code::Unauthenticated, "{refusal}");
    assert!(refusal.text.contains("certificate has expired"), "{refusal}");
    // With a token one can always join.
    fixture.join(Role::Worker).await;

    // It opens another certificate, if it was the node's last.
    let own = member.keeper.credentials().identity();
    let recorded = |after: Duration| {
        let not_after = jiff::Timestamp::try_from(own.not_after + after).ok();
        RegisteredNode::Known { role: Role::Worker, not_after }
    };
    for (record, renews) in [(recorded(DAY), false), (RegisteredNode::Removed, false), (recorded(Duration::ZERO), true)]
    {
        fixture.record(member.node, record);
        member.peers.forget();
        let renewed = fixture.renewal(&member.keeper, &member.peers).renew().await;
        assert_eq!(renewed.is_ok(), renews, "{record:?}: {renewed:?}");
    }
    fixture.link(&member).check(WAIT_TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn a_node_renews_by_itself_when_it_is_time_or_on_request() {
    let fixture = TestManager::new().await;
    let member = fixture.join(Role::Worker).await;
    let renewal = Arc::new(fixture.renewal(&member.keeper, &member.peers));
    let serial = || member.keeper.credentials().identity().serial;
    let mut changes = member.keeper.credentials().changes();
    let stop = CancellationToken::new();
    let told = async {
        let first = serial();
        renewal.renew_now();
        tokio::time::timeout(WAIT_TIMEOUT, changes.changed()).await.unwrap().unwrap();
        assert_ne!(serial(), first);
        stop.cancel();
    };
    tokio::join!(renewal.run(stop.clone()), told);

    // At 65 % of its life, by the chance that the test drew.
    let second = serial();
    fixture.hands.forward(70 * DAY);
    let stop = CancellationToken::new();
    let due = async {
        tokio::time::timeout(WAIT_TIMEOUT, changes.changed()).await.unwrap().unwrap();
        assert_ne!(serial(), second);
        stop.cancel();
    };
    tokio::join!(renewal.run(stop.clone()), due);
}

#[tokio::test]
async fn a_locked_manager_starts_with_its_unlock_key_only_and_reads_what_it_sealed() {
    let disk = tempfile::tempdir().unwrap();
    let files = || NodeFiles::new(disk.path().join("certificates"));
    let clock = TestClock::new().clock();
    assert!(matches!(KeyStore::open(files(), clock.clone()), Ok(Opened::Nothing)));
    let (_, joined) = bootstrap(ClusterId::from_u128(1), NodeId::from_u128(2), DAY, &clock).unwrap();
    let keeper = KeyStore::adopt(files(), joined, clock.clone()).unwrap();
    let cipher = keeper.cipher().unwrap();
    let before = cipher.seal(b"log/1", b"before").unwrap();
    let (first, second) = (UnlockKey::generate().unwrap(), UnlockKey::generate().unwrap());
    keeper.lock(Some(first.clone())).unwrap();
    let after = cipher.seal(b"log/2", b"after").unwrap();
    drop(keeper);

    let Ok(Opened::Locked(locked)) = KeyStore::open(files(), clock.clone()) else { panic!("it is locked") };
    assert_eq!(locked.identity().unwrap().node, NodeId::from_u128(2));
    let wrong = locked.unlock(&second).unwrap_err();
    assert!(matches!(wrong, KeyStoreError::Unlock(_)));
    assert_eq!(wrong.to_string(), "swarm could not be unlocked: invalid key provided");
    let keeper = locked.unlock(&first).unwrap();
    let cipher = keeper.cipher().unwrap();
    assert_eq!(cipher.open(b"log/1", &before).unwrap(), b"before");
    assert_eq!(cipher.open(b"log/2", &after).unwrap(), b"after");

    // Another unlock key, and the old data keys forgotten once all is sealed anew.
    keeper.lock(Some(second.clone())).unwrap();
    let anew = cipher.seal(b"log/1", b"before").unwrap();
    keeper.forget_old().unwrap();
    assert!(cipher.open(b"log/1", &before).is_err());
    let Ok(Opened::Locked(locked)) = KeyStore::open(files(), clock.clone()) else { panic!("it is locked") };
    assert!(locked.unlock(&first).is_err());
    let keeper = locked.unlock(&second).unwrap();
    assert_eq!(keeper.cipher().unwrap().open(b"log/1", &anew).unwrap(), b"before");
    keeper.lock(None).unwrap();
    assert!(matches!(KeyStore::open(files(), clock), Ok(Opened::Ready(_))));
}
