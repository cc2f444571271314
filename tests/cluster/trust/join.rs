use std::time::Duration;

use mesh_daemon::cluster::ca::{Keys, begin_rotation, rotate_token};
use mesh_daemon::cluster::rpc::{Code, ManagerClient, RpcError, tcp};
use mesh_daemon::cluster::trust::join;
use mesh_daemon::cluster::trust::{JoinError, RegisteredNode};
use mesh_daemon::model::node::{Availability, Role};

use super::fixtures::{TestManager, WAIT_TIMEOUT};

const WRONG: &str = "rpc error: code = InvalidArgument desc = A valid join token is necessary to join this cluster";

/// The token with another last digit: the cluster is right, the secret is not.
fn other_secret(token: &str) -> String {
    let last = if token.ends_with('0') { "1" } else { "0" };
    format!("{}{last}", &token[..token.len() - 1])
}

#[tokio::test]
async fn a_token_makes_a_node_of_its_role() {
    let fixture = TestManager::new().await;
    for role in [Role::Worker, Role::Manager] {
        let member = fixture.join(role).await;
        let own = member.keeper.credentials().identity();
        assert_eq!(
            (own.node, own.role, own.cluster),
            (member.node, role, fixture.own.credentials().identity().cluster)
        );
        let newcomer = fixture.records.newcomers.lock().unwrap().pop().unwrap();
        assert_eq!((newcomer.node, newcomer.role), (member.node, role));
        assert_eq!(newcomer.availability, Availability::Active);
        assert!(newcomer.from.ip().is_loopback());
        assert_eq!(newcomer.certificate.serial, own.serial);
        let checked = fixture.link(&member).check(WAIT_TIMEOUT).await.unwrap();
        assert_eq!((checked.node, checked.serving), (fixture.manager, true));
        assert!(checked.seen_from.unwrap().is_loopback());
    }
}

#[tokio::test]
async fn a_token_that_is_not_the_clusters_is_refused_in_swarms_words() {
    let (fixture, other) = (TestManager::new().await, TestManager::new().await);
    let good = fixture.token(Role::Worker);
    let mut old = fixture.token(Role::Manager);
    rotate_token(&mut fixture.records.trusted.lock().unwrap().ca, Role::Manager).unwrap();
    let foreign = other.token(Role::Worker);
    let expected = foreign.parse::<mesh_daemon::cluster::ca::JoinToken>().unwrap().digest();
    let rows = [
        (other_secret(&good), WRONG.to_owned()),
        (std::mem::take(&mut old), WRONG.to_owned()),
        (good[..good.len() - 1].to_owned(), "invalid join token".to_owned()),
        (String::new(), "invalid join token".to_owned()),
        (foreign, format!("remote CA does not match fingerprint. Expected: {expected}")),
    ];
    for (token, says) in rows {
        let error = fixture.try_join(&token).await.err().unwrap();
        assert_eq!(error.to_string(), says);
        assert!(!error.is_transient());
    }
    assert!(fixture.records.newcomers.lock().unwrap().is_empty());
    fixture.try_join(&good).await.unwrap();
}

#[tokio::test]
async fn guessing_is_slowed_down_and_says_so_while_members_go_on() {
    let fixture = TestManager::new().await;
    let member = fixture.join(Role::Worker).await;
    let good = fixture.token(Role::Worker);
    let guess = other_secret(&good);
    for _ in 0..10 {
        assert_eq!(fixture.try_join(&guess).await.err().unwrap().to_string(), WRONG);
    }
    for token in [guess, good] {
        let error = fixture.try_join(&token).await.err().unwrap();
        let JoinError::Refused(RpcError { code, text, .. }) = error else { panic!("{error}") };
        assert_eq!(code, Code::ResourceExhausted);
        assert!(text.starts_with("too many attempts to join from 127.0.0.1: try again in "), "{text}");
    }
    fixture.renew(&member).await;
}

#[tokio::test]
async fn an_answer_that_was_lost_is_given_again_for_the_same_key() {
    let fixture = TestManager::new().await;
    let (token, roots) = (fixture.token(Role::Worker), fixture.own.credentials().roots());
    let link = ManagerClient::anonymous(&tcp(), &fixture.address, &roots, &fixture.hands.clock()).unwrap();
    let (_, csr) = Keys::request().unwrap();
    let first = link.join(&csr, &token, "drain", None, WAIT_TIMEOUT).await.unwrap();
    assert_eq!(link.join(&csr, &token, "drain", None, WAIT_TIMEOUT).await.unwrap(), first);
    assert_eq!(fixture.records.newcomers.lock().unwrap().len(), 1);
    assert_eq!(fixture.records.newcomers.lock().unwrap()[0].availability, Availability::Drain);
    fixture.record(first.node, RegisteredNode::Removed);
    let another = link.join(&csr, &token, "drain", None, WAIT_TIMEOUT).await.unwrap();
    assert_ne!(another.node, first.node, "a node that was removed does not come back by asking again");
    let bad = link.join(&csr, &token, "sometimes", None, WAIT_TIMEOUT).await.unwrap_err();
    assert_eq!(bad, RpcError::new(Code::InvalidArgument, "invalid Availability: \"sometimes\""));
}

#[tokio::test]
async fn the_next_address_is_asked_when_one_does_not_answer() {
    let fixture = TestManager::new().await;
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let silent = silent.local_addr().unwrap().to_string();
    let clock = fixture.hands.clock();
    let token = fixture.token(Role::Worker);
    let wait = Duration::from_secs(3);
    let all = [silent.clone(), fixture.address.clone()];
    join(&tcp(), &all, &token, "", None, &clock, wait).await.unwrap();
    let error = join(&tcp(), &[silent], &token, "", None, &clock, wait).await.unwrap_err();
    assert!(error.is_transient(), "{error}");
    assert_eq!(
        join(&tcp(), &[], &token, "", None, &clock, wait).await.unwrap_err().to_string(),
        "no manager address to join"
    );
}

#[tokio::test]
async fn one_joins_during_a_rotation_of_the_root_by_the_old_token_and_trusts_both_roots() {
    let fixture = TestManager::new().await;
    let token = fixture.token(Role::Worker);
    begin_rotation(&mut fixture.records.trusted.lock().unwrap().ca, None, fixture.hands.clock().system_time()).unwrap();
    let member = fixture.try_join(&token).await.unwrap();
    assert_eq!(member.keeper.credentials().roots().matches("BEGIN CERTIFICATE").count(), 2);
    fixture.link(&member).check(WAIT_TIMEOUT).await.unwrap();
}
