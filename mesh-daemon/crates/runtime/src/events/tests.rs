use std::time::Duration;

use jiff::Timestamp;
use mesh_model::container::ContainerSpec;
use mesh_model::id::TaskId;

use super::*;
use crate::Containers as _;
use crate::fake::{FakeRuntime, Script};

fn container() -> Container {
    let spec = ContainerSpec { image: "a".to_owned(), ..ContainerSpec::default() };
    Container::new(TaskId::from_u128(1), "a.1".to_owned(), spec)
}

fn fake(script: &Script) -> Arc<FakeRuntime> {
    let script = script.clone();
    Arc::new(FakeRuntime::new(Timestamp::UNIX_EPOCH, Box::new(move |_| script.clone())))
}

/// Drains the container events published so far.
fn actions(events: &mut broadcast::Receiver<RuntimeEvent>) -> Vec<ContainerAction> {
    std::iter::from_fn(|| events.try_recv().ok())
        .filter_map(|event| match event {
            RuntimeEvent::Container(_, action) => Some(action),
            RuntimeEvent::Image(..) => None,
        })
        .collect()
}

#[tokio::test]
async fn each_lifecycle_event_is_published_once() {
    let runtime = Runtime::new(fake(&Script::default()));
    let mut events = runtime.subscribe();
    let id = runtime.prepare(&container()).await.unwrap();
    for _ in 0..2 {
        runtime.start(&id).await.unwrap();
    }
    assert_eq!(actions(&mut events), [ContainerAction::Created, ContainerAction::Started]);
    let (one, other, stop) = tokio::join!(runtime.wait(&id), runtime.wait(&id), runtime.shutdown(&id, None));
    assert_eq!((one.unwrap().code, other.unwrap().code, stop.unwrap().code), (0, 0, 0));
    assert_eq!(
        actions(&mut events),
        [ContainerAction::Killed("TERM".to_owned()), ContainerAction::Died(0), ContainerAction::Stopped]
    );
    runtime.remove(&id).await.unwrap();
    runtime.remove(&id).await.unwrap();
    assert_eq!(actions(&mut events), [ContainerAction::Removed]);
}

// Paused time, so that a busy machine cannot miss the first change.
#[tokio::test(start_paused = true)]
async fn signals_and_health_changes_are_published() {
    let soon = Duration::from_millis(30);
    let runtime = Runtime::new(fake(&Script { healthy: Some(soon), unhealthy: Some(2 * soon), ..Script::default() }));
    let mut events = runtime.subscribe();
    let id = runtime.prepare(&container()).await.unwrap();
    runtime.start(&id).await.unwrap();
    // A second watcher causes no duplicate events.
    let _watched = [runtime.health(&id).await.unwrap(), runtime.health(&id).await.unwrap()];
    let mut seen = Vec::new();
    while seen.len() < 4 {
        let event = tokio::time::timeout(Duration::from_secs(5), events.recv()).await.unwrap().unwrap();
        let RuntimeEvent::Container(_, action) = event else { continue };
        seen.push(action);
    }
    assert_eq!(seen[2], ContainerAction::Health(Health::Healthy));
    assert!(matches!(seen[3], ContainerAction::Health(Health::Unhealthy { .. })), "{seen:?}");
    runtime.kill(&id, "KILL").await.unwrap();
    runtime.wait(&id).await.unwrap();
    assert_eq!(actions(&mut events), [ContainerAction::Killed("KILL".to_owned()), ContainerAction::Died(137)]);
}

#[tokio::test(start_paused = true)]
async fn the_stop_of_an_unhealthy_container_is_published_after_its_cause() {
    let soon = Duration::from_millis(30);
    let runtime = Runtime::new(fake(&Script { healthy: Some(soon), unhealthy: Some(2 * soon), ..Script::default() }));
    let id = runtime.prepare(&container()).await.unwrap();
    runtime.start(&id).await.unwrap();
    let mut health = runtime.health(&id).await.unwrap();
    // A follower that gets no time.
    lock(&runtime.followers).abort_all();
    let mut events = runtime.subscribe();
    health.wait_for(|health| matches!(health, Health::Unhealthy { .. })).await.unwrap();
    runtime.shutdown(&id, None).await.unwrap();
    let seen = actions(&mut events);
    assert!(matches!(seen[..2], [ContainerAction::Health(Health::Unhealthy { .. }), ContainerAction::Killed(_)]));
}

#[tokio::test]
async fn events_of_an_earlier_daemon_are_not_repeated() {
    let inner = fake(&Script::default());
    let id = inner.prepare(&container()).await.unwrap();
    inner.start(&id).await.unwrap();
    let runtime = Runtime::new(Arc::clone(&inner) as Arc<dyn RuntimeDriver>);
    let mut events = runtime.subscribe();
    runtime.prepare(&container()).await.unwrap();
    runtime.start(&id).await.unwrap();
    assert_eq!(actions(&mut events), []);
    // The exit is published only if the container was running when it was adopted.
    inner.end(&id, 3).unwrap();
    let again = Runtime::new(inner as Arc<dyn RuntimeDriver>);
    let mut later = again.subscribe();
    runtime.wait(&id).await.unwrap();
    again.wait(&id).await.unwrap();
    assert_eq!((actions(&mut events), actions(&mut later)), (vec![ContainerAction::Died(3)], vec![]));
}

#[tokio::test]
async fn removing_a_running_container_publishes_its_exit_first() {
    let runtime = Runtime::new(fake(&Script::default()));
    let id = runtime.prepare(&container()).await.unwrap();
    runtime.start(&id).await.unwrap();
    let mut events = runtime.subscribe();
    runtime.remove(&id).await.unwrap();
    assert_eq!(
        actions(&mut events),
        [ContainerAction::Killed("KILL".to_owned()), ContainerAction::Died(137), ContainerAction::Removed]
    );
}

#[tokio::test]
async fn a_stop_event_follows_the_exit_event_of_a_concurrent_wait() {
    let runtime = Runtime::new(fake(&Script::default()));
    let id = runtime.prepare(&container()).await.unwrap();
    runtime.start(&id).await.unwrap();
    let mut events = runtime.subscribe();
    // Simulate a concurrent `wait` that has seen the exit but has not published it yet.
    let guard = runtime.locker.lock(&id.0).await;
    let stop = runtime.shutdown(&id, None);
    tokio::pin!(stop);
    assert!(tokio::time::timeout(Duration::from_millis(20), &mut stop).await.is_err(), "it does not wait for its turn");
    assert!(runtime.running().remove(&id));
    assert_eq!(actions(&mut events), [ContainerAction::Killed("TERM".to_owned())]);
    runtime.publish_action(&id, ContainerAction::Died(0)).await;
    drop(guard);
    assert_eq!(stop.await.unwrap().code, 0);
    assert_eq!(actions(&mut events), [ContainerAction::Died(0), ContainerAction::Stopped]);
}

#[tokio::test]
async fn a_removal_publishes_a_pending_exit() {
    let inner = fake(&Script::default());
    let runtime = Runtime::new(Arc::clone(&inner) as Arc<dyn RuntimeDriver>);
    let id = runtime.prepare(&container()).await.unwrap();
    runtime.start(&id).await.unwrap();
    let mut events = runtime.subscribe();
    inner.end(&id, 3).unwrap();
    runtime.remove(&id).await.unwrap();
    assert_eq!(actions(&mut events), [ContainerAction::Died(3), ContainerAction::Removed]);
}
