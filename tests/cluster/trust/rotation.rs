use mesh_daemon::cluster::ca::{begin_rotation, finish_rotation, has_renewed, issuer_of, roots};
use mesh_daemon::cluster::rpc::{Peers, Stream};
use mesh_daemon::model::node::Role;
use std::sync::Arc;
use std::time::Duration;

use super::fixtures::{Member, TestManager, WAIT_TIMEOUT};

/// Whether what the cluster holds of a member says that it is done.
fn done(fixture: &TestManager, keeper: &mesh_daemon::cluster::trust::KeyStore) -> bool {
    let ca = fixture.records.trusted.lock().unwrap().ca.clone();
    has_renewed(&ca, &issuer_of(&keeper.chain(), &keeper.credentials().roots()).unwrap())
}

async fn all_reach_the_manager(fixture: &TestManager, members: &[&Member]) {
    for member in members {
        member.peers.forget();
        fixture.link(member).check(WAIT_TIMEOUT).await.unwrap();
    }
}

/// Whether anything was said in the session, or it ended, meanwhile.
async fn is_quiet<T>(session: &mut Stream<T>) -> bool {
    use futures_util::FutureExt as _;
    use futures_util::StreamExt as _;
    session.next().now_or_never().is_none()
}

#[tokio::test]
async fn the_root_is_rotated_under_open_connections_and_everybody_reaches_everybody_all_the_time() {
    let fixture = TestManager::new().await;
    let (early, late) = (fixture.join(Role::Worker).await, fixture.join(Role::Manager).await);
    let removed = fixture.join(Role::Worker).await;
    let (mut one, mut two) = (fixture.session(&early).await, fixture.session(&late).await);
    let change = |change: &dyn Fn(&mut mesh_daemon::model::cluster::RootCa)| {
        change(&mut fixture.records.trusted.lock().unwrap().ca);
    };
    let now = fixture.hands.clock().system_time();
    change(&|ca| begin_rotation(ca, None, now).unwrap());
    all_reach_the_manager(&fixture, &[&early, &late]).await;
    assert!(fixture.link(&late).status(WAIT_TIMEOUT).await.unwrap().renew);

    // One node first, then the manager itself: a node of the old root and one of the new speak with a manager of
    // either.
    fixture.renew(&early).await;
    assert!(done(&fixture, &early.keeper) && !done(&fixture, &late.keeper));
    all_reach_the_manager(&fixture, &[&early, &late]).await;
    let own = Arc::new(Peers::new(fixture.own.credentials()));
    fixture.renewal(&fixture.own, &own).renew().await.unwrap();
    assert!(done(&fixture, &fixture.own));
    all_reach_the_manager(&fixture, &[&early, &late]).await;
    fixture.renew(&late).await;
    all_reach_the_manager(&fixture, &[&early, &late]).await;
    assert!(done(&fixture, &late.keeper));

    assert!(is_quiet(&mut one).await && is_quiet(&mut two).await, "sessions were disturbed");

    change(&|ca| finish_rotation(ca).unwrap());
    let alone = roots(&fixture.records.trusted.lock().unwrap().ca);
    // The manager is told first: those who still trust both reach it as well.
    fixture.own.trust(&alone).unwrap();
    all_reach_the_manager(&fixture, &[&early, &late]).await;
    for member in [&early, &late] {
        member.keeper.trust(&alone).unwrap();
        assert_eq!(member.keeper.credentials().roots(), alone);
    }
    all_reach_the_manager(&fixture, &[&early, &late]).await;
    // What began with a certificate of the old root ends; what begins now goes on.
    let mut again = fixture.session(&early).await;
    TestManager::ends(one).await;
    TestManager::ends(two).await;
    assert!(is_quiet(&mut again).await);

    let newcomer = fixture.join(Role::Worker).await;
    assert_eq!(newcomer.keeper.credentials().roots(), alone);
    // One for whom nobody waited, since it was removed while it was away.
    let mut strange = 0;
    for _ in 0..20 {
        // The connection may be gone before its alert is read.
        strange += u32::from(fixture.link(&removed).status(WAIT_TIMEOUT).await.unwrap_err().is_unknown_ca());
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
    assert!(strange > 0);
}
