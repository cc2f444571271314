//! Tests of the sessions of a recovered swarm.

use mesh_model::cluster::{Cluster, Recovery};
use tokio::time::Instant;

use super::super::inventories::ANSWER_TIMEOUT;
use super::*;

/// A node that sends its inventory unasked, as the stream cannot wait for the request.
fn connect_and_send(answer: Option<&'static str>) -> rpc::Stream<AgentMessage> {
    let hello = connect().take(1);
    let answer = futures_util::stream::iter(answer.map(|json| Ok(AgentMessage::Inventory(json.into()))));
    hello.chain(answer).chain(futures_util::stream::pending()).boxed()
}

#[tokio::test(start_paused = true)]
async fn assignments_wait_for_the_inventories_of_all_nodes_but_not_for_ever() {
    for (what, age, answer, is_asked, waits) in [
        ("an answer", 0, Some("{}"), true, false),
        ("an answer that cannot be read", 0, Some("["), true, false),
        ("no answer", 0, None, true, true),
        ("a recovery long ago", 3600, None, false, false),
    ] {
        let store = Store::local(Clock::new(|| jiff::Timestamp::UNIX_EPOCH));
        let at = jiff::Timestamp::UNIX_EPOCH - Duration::from_secs(age);
        let recovery = Some(Recovery { at, former_managers: Vec::new(), newer_nodes: Vec::new() });
        let cluster = Cluster { recovery, ..Cluster::new(ClusterId::from_u128(1)) };
        store.update(|tx| tx.create(cluster.clone())).await.unwrap();
        store.update(|tx| tx.create(Node::new(node_id(2), Role::Worker))).await.unwrap();
        let (_leads, leading) = watch::channel(Some(1));
        let (dispatcher, began) = (dispatcher(&store, leading), Instant::now());
        let adoption = dispatcher.adopt_tasks(1);
        let mut down = rpc::Dispatcher::session(&dispatcher, worker(2), connect_and_send(answer)).await.unwrap();
        let welcomed = async {
            if is_asked {
                assert_eq!(down.next().await.unwrap().unwrap(), ManagerMessage::InventoryRequest, "{what}");
            }
            assert!(matches!(down.next().await, Some(Ok(ManagerMessage::Welcome { .. }))), "{what}");
            began.elapsed()
        };
        let (adopted, elapsed) = tokio::join!(adoption, welcomed);
        assert_eq!((adopted.is_ok(), elapsed >= ANSWER_TIMEOUT), (true, waits), "{what}");
    }
}
