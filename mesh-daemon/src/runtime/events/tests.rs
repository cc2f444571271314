use std::time::Duration;

use jiff::Timestamp;

use super::*;
use crate::model::container::ContainerSpec;
use crate::model::id::TaskId;
use crate::runtime::fake::{FakeRuntime, Script};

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
async fn each_step_of_a_life_is_told_once_whoever_waits_for_it() {
    let told = RuntimeWithEvents::new(fake(&Script::default()));
    let mut events = told.subscribe();
    let id = told.prepare(&container()).await.unwrap();
    for _ in 0..2 {
        told.start(&id).await.unwrap();
    }
    assert_eq!(actions(&mut events), [ContainerAction::Created, ContainerAction::Started]);
    let (one, other, stop) = tokio::join!(told.wait(&id), told.wait(&id), told.shutdown(&id, None));
    assert_eq!((one.unwrap().code, other.unwrap().code, stop.unwrap().code), (0, 0, 0));
    assert_eq!(actions(&mut events), [ContainerAction::Died(0), ContainerAction::Stopped]);
    told.remove(&id).await.unwrap();
    told.remove(&id).await.unwrap();
    assert_eq!(actions(&mut events), [ContainerAction::Removed]);
}

// Paused time, so that a busy machine cannot miss the first change.
#[tokio::test(start_paused = true)]
async fn a_signal_and_a_health_are_told() {
    let soon = Duration::from_millis(30);
    let told =
        RuntimeWithEvents::new(fake(&Script { healthy: Some(soon), unhealthy: Some(2 * soon), ..Script::default() }));
    let mut events = told.subscribe();
    let id = told.prepare(&container()).await.unwrap();
    told.start(&id).await.unwrap();
    // A second watcher causes no duplicate events.
    let _watched = [told.health(&id).await.unwrap(), told.health(&id).await.unwrap()];
    let mut seen = Vec::new();
    while seen.len() < 4 {
        let event = tokio::time::timeout(Duration::from_secs(5), events.recv()).await.unwrap().unwrap();
        let RuntimeEvent::Container(_, action) = event else { continue };
        seen.push(action);
    }
    assert_eq!(seen[2], ContainerAction::Health(Health::Healthy));
    assert!(matches!(seen[3], ContainerAction::Health(Health::Unhealthy { .. })), "{seen:?}");
    told.kill(&id, "KILL").await.unwrap();
    told.wait(&id).await.unwrap();
    assert_eq!(actions(&mut events), [ContainerAction::Killed("KILL".to_owned()), ContainerAction::Died(137)]);
}

#[tokio::test]
async fn what_an_earlier_daemon_saw_is_not_told_again() {
    let inner = fake(&Script::default());
    let id = inner.prepare(&container()).await.unwrap();
    inner.start(&id).await.unwrap();
    let told = RuntimeWithEvents::new(Arc::clone(&inner) as Arc<dyn Runtime>);
    let mut events = told.subscribe();
    told.prepare(&container()).await.unwrap();
    told.start(&id).await.unwrap();
    assert_eq!(actions(&mut events), []);
    // The exit is published only if the container was running when it was adopted.
    inner.end(&id, 3).unwrap();
    let again = RuntimeWithEvents::new(inner as Arc<dyn Runtime>);
    let mut later = again.subscribe();
    told.wait(&id).await.unwrap();
    again.wait(&id).await.unwrap();
    assert_eq!((actions(&mut events), actions(&mut later)), (vec![ContainerAction::Died(3)], vec![]));
}

#[tokio::test]
async fn one_that_is_removed_while_it_runs_is_told_to_have_ended_before() {
    let told = RuntimeWithEvents::new(fake(&Script::default()));
    let id = told.prepare(&container()).await.unwrap();
    told.start(&id).await.unwrap();
    let mut events = told.subscribe();
    told.remove(&id).await.unwrap();
    assert_eq!(
        actions(&mut events),
        [ContainerAction::Killed("KILL".to_owned()), ContainerAction::Died(137), ContainerAction::Removed]
    );
}

#[tokio::test]
async fn a_stop_is_told_behind_the_end_that_another_saw() {
    let told = RuntimeWithEvents::new(fake(&Script::default()));
    let id = told.prepare(&container()).await.unwrap();
    told.start(&id).await.unwrap();
    let mut events = told.subscribe();
    // Simulate a concurrent `wait` that has seen the exit but has not published it yet.
    let guard = told.locker.lock(&id.0).await;
    let stop = told.shutdown(&id, None);
    tokio::pin!(stop);
    assert!(tokio::time::timeout(Duration::from_millis(20), &mut stop).await.is_err(), "it does not wait for its turn");
    assert!(told.running().remove(&id));
    assert_eq!(actions(&mut events), []);
    told.publish_action(&id, ContainerAction::Died(0)).await;
    drop(guard);
    assert_eq!(stop.await.unwrap().code, 0);
    assert_eq!(actions(&mut events), [ContainerAction::Died(0), ContainerAction::Stopped]);
}

#[tokio::test]
async fn a_removal_tells_the_end_that_nobody_has_told() {
    let inner = fake(&Script::default());
    let told = RuntimeWithEvents::new(Arc::clone(&inner) as Arc<dyn Runtime>);
    let id = told.prepare(&container()).await.unwrap();
    told.start(&id).await.unwrap();
    let mut events = told.subscribe();
    inner.end(&id, 3).unwrap();
    told.remove(&id).await.unwrap();
    assert_eq!(actions(&mut events), [ContainerAction::Died(3), ContainerAction::Removed]);
}
