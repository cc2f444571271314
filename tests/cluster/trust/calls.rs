use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use mesh_daemon::cluster::rpc::{AgentMessage, Code, Hello, ManagerClient, ManagerMessage, RpcError, Stream, tcp};
use mesh_daemon::cluster::trust::RegisteredNode;
use mesh_daemon::model::id::NodeId;
use mesh_daemon::model::node::Role;

use super::fixtures::{TestManager, WAIT_TIMEOUT};

fn chunks(chunks: impl IntoIterator<Item = Result<&'static str, RpcError>>) -> Stream<Bytes> {
    let all: Vec<_> = chunks.into_iter().map(|chunk| chunk.map(Bytes::from)).collect();
    stream::iter(all).boxed()
}

fn broke() -> RpcError {
    RpcError::new(Code::Internal, "the disk broke")
}

#[tokio::test]
async fn a_session_begins_with_a_hello_and_goes_both_ways() {
    let fixture = TestManager::new().await;
    let member = fixture.join(Role::Worker).await;
    let statuses = AgentMessage::Statuses { batch: 9, body: Bytes::from_static(b"s") };
    let up = [AgentMessage::Hello(Hello::default()), AgentMessage::Heartbeat, statuses.clone()];
    let mut down =
        fixture.link(&member).session(stream::iter(up).chain(stream::pending()), WAIT_TIMEOUT).await.unwrap();
    assert!(matches!(down.next().await, Some(Ok(ManagerMessage::Welcome { .. }))));
    assert_eq!(down.next().await, Some(Ok(ManagerMessage::StatusesTaken(9))));
    let without = fixture.link(&member).session(stream::iter([statuses]), WAIT_TIMEOUT).await.err().unwrap();
    assert_eq!(without, RpcError::new(Code::InvalidArgument, "the first message of a session must be Hello"));
}

#[tokio::test]
async fn a_forwarded_call_has_the_identity_and_the_rights_of_its_node() {
    let fixture = TestManager::new().await;
    let member = fixture.join(Role::Worker).await;
    let link = fixture.link(&member).to_leader();
    let up = [AgentMessage::Hello(Hello::default()), AgentMessage::Statuses { batch: 9, body: Bytes::new() }];
    let mut down = link.session(stream::iter(up).chain(stream::pending()), WAIT_TIMEOUT).await.unwrap();
    assert!(matches!(down.next().await, Some(Ok(ManagerMessage::Welcome { .. }))));
    assert_eq!(down.next().await, Some(Ok(ManagerMessage::StatusesTaken(9))));
    assert_eq!(fixture.echo.callers.lock().unwrap().last().unwrap().node, member.node);
    assert_eq!(link.raft(1, Bytes::new(), WAIT_TIMEOUT).await.unwrap_err().code, Code::PermissionDenied);

    let stranger = ManagerClient::insecure(&tcp(), &fixture.address, &fixture.hands.clock()).unwrap();
    assert_eq!(stranger.to_leader().root(WAIT_TIMEOUT).await.unwrap_err().code, Code::Unauthenticated);
    fixture.record(member.node, RegisteredNode::Unknown);
    TestManager::ends(down).await;
}

#[tokio::test]
async fn a_node_comes_to_its_invitation_and_to_no_others() {
    let fixture = TestManager::new().await;
    let (member, other) = (fixture.join(Role::Worker).await, fixture.join(Role::Worker).await);
    let invited = fixture.relays.invite(member.node).unwrap();
    let number = invited.number();
    let gone = RpcError::new(Code::NotFound, "the stream invitation is unknown or has expired");
    for (who, number) in [(&other, number), (&member, number + 1)] {
        let refused = fixture.link(who).relay(number, chunks([]), WAIT_TIMEOUT).await.err().unwrap();
        assert_eq!(refused, gone);
    }
    let manager = invited.accept(chunks([Ok("down")]), WAIT_TIMEOUT);
    let node = async {
        let mut down =
            fixture.link(&member).relay(number, chunks([Ok("up"), Err(broke())]), WAIT_TIMEOUT).await.unwrap();
        assert_eq!(down.next().await.unwrap().unwrap(), "down");
        assert!(down.next().await.is_none());
    };
    let (up, ()) = tokio::join!(manager, node);
    let all: Vec<_> = up.unwrap().collect().await;
    assert_eq!(all, [Ok(Bytes::from_static(b"up")), Err(RpcError::new(Code::Aborted, "the disk broke"))]);
    let again = fixture.link(&member).relay(number, chunks([]), WAIT_TIMEOUT).await.err().unwrap();
    assert_eq!(again, gone);
}

#[tokio::test]
async fn streams_that_nobody_reads_block_no_other_on_their_connection() {
    let fixture = TestManager::new().await;
    let member = fixture.join(Role::Worker).await;
    let link = fixture.link(&member);
    let output = |count| futures_util::stream::repeat(Ok(Bytes::from(vec![0; 64 << 10]))).take(count).boxed();
    let open = async |count| {
        let invited = fixture.relays.invite(member.node).unwrap();
        let node = link.relay(invited.number(), output(count), WAIT_TIMEOUT);
        let (up, down) = tokio::join!(invited.accept(output(count), WAIT_TIMEOUT), node);
        (up.unwrap(), down.unwrap())
    };
    let mut unread = Vec::new();
    for _ in 0..6 {
        unread.push(open(64).await);
    }
    let (up, down) = open(64).await;
    let counts = tokio::time::timeout(WAIT_TIMEOUT, async { tokio::join!(up.count(), down.count()) });
    assert_eq!(counts.await.unwrap(), (64, 64));
}

#[tokio::test]
async fn an_invitation_that_nobody_comes_to_ends_and_there_are_only_so_many() {
    let fixture = TestManager::new().await;
    let node = NodeId::from_u128(5);
    let waiting: Vec<_> = (0..1024).map(|_| fixture.relays.invite(node).unwrap()).collect();
    assert_eq!(fixture.relays.invite(node).err().unwrap().code, Code::ResourceExhausted);
    drop(waiting);
    let late = fixture.relays.invite(node).unwrap().accept(chunks([]), Duration::from_millis(50)).await;
    assert_eq!(late.err().unwrap().code, Code::Unavailable);
}

#[tokio::test]
async fn a_manager_is_joined_to_a_node_by_another_and_a_worker_is_not() {
    let fixture = TestManager::new().await;
    let (worker, manager) = (fixture.join(Role::Worker).await, fixture.join(Role::Manager).await);
    let (node, request) = (worker.node, Bytes::from_static(b"what for"));
    let refused = fixture.link(&worker).reach(node, request.clone(), chunks([]), WAIT_TIMEOUT).await.err().unwrap();
    assert_eq!(refused.code, Code::PermissionDenied, "{refused}");
    let up =
        fixture.link(&manager).reach(node, request, chunks([Ok("down"), Err(broke())]), WAIT_TIMEOUT).await.unwrap();
    let all: Vec<_> = up.collect().await;
    let said = |text: String| Ok(Bytes::from(text));
    let broken = Err(RpcError::new(Code::Aborted, "the disk broke"));
    assert_eq!(all, [said(format!("{node} what for")), said("down".to_owned()), broken]);
}
