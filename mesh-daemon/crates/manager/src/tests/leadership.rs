//! Tests of a leader whose writes commit late or never.

use std::sync::atomic::AtomicBool;

use mesh_model::service::Port;
use mesh_store::{Change, Key, Local, Pending, Proposal, ProposeError, Proposer, Replica};

use super::*;

/// Times out the first proposal that creates tasks, then commits it with the next one.
struct LateProposer {
    replica: Replica,
    log: Mutex<Vec<Proposal>>,
    has_been: AtomicBool,
}

impl Proposer for LateProposer {
    fn propose(&self, proposal: Proposal) -> Pending<'_, Result<mesh_model::meta::Version, ProposeError>> {
        let makes_tasks = |change: &Change| matches!(change, Change::Put { object: AnyObject::Task(_), seen: None });
        Box::pin(async move {
            if proposal.changes.iter().any(makes_tasks) && !self.has_been.swap(true, Ordering::Relaxed) {
                self.log.lock().push(proposal);
                return Err(ProposeError::Late { waited_ms: 1400 });
            }
            for earlier in self.log.lock().drain(..) {
                self.replica.apply(&earlier).unwrap();
            }
            Ok(self.replica.apply(&proposal)?)
        })
    }

    /// Does not wait for uncommitted entries.
    fn barrier(&self) -> Pending<'_, Result<(), ProposeError>> {
        Box::pin(async { Ok(()) })
    }
}

fn service(number: u128, name: &str, change: impl FnOnce(&mut ServiceSpec)) -> Service {
    let mut spec = ServiceSpec { annotations: Annotations::named(name), ..ServiceSpec::default() };
    change(&mut spec);
    Service::new(ServiceId::from_u128(number), spec)
}

/// Leads for some seconds over these services.
fn lead(proposer: impl FnOnce(Replica) -> Arc<dyn Proposer>, services: &[Service]) -> View {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    runtime.block_on(async {
        let begun = tokio::time::Instant::now();
        let now = move || at(1_000_000_000 + i64::try_from(begun.elapsed().as_millis()).unwrap());
        let clock = Clock::new(now);
        let replica = Replica::default();
        let store = Store::new(replica.clone(), proposer(replica), clock.clone());
        let cluster = |tx: &mut Tx| tx.create(Cluster::new(ClusterId::from_u128(1))).and_then(|()| tx.create(node(1)));
        store.update(cluster).await.unwrap();
        for service in services {
            store.update(|tx| tx.create(service.clone())).await.unwrap();
        }
        let mut next = 0;
        let ids = Box::new(move || {
            next += 1;
            task_id(next)
        });
        let led = tokio::time::timeout(
            Duration::from_secs(5),
            crate::lead(&store, 1, &clock, ids, |_| async { mesh_volume::Survey::default() }),
        )
        .await;
        assert!(led.is_err(), "it leads on");
        store.view()
    })
}

#[test]
fn tasks_whose_making_ended_late_are_not_made_twice() {
    let late = |replica| -> Arc<dyn Proposer> {
        Arc::new(LateProposer { replica, log: Mutex::default(), has_been: AtomicBool::new(false) })
    };
    let view = lead(late, &[service(1, "web", replicas(6))]);
    let mut slots: Vec<_> = view.tasks().iter().map(|task| task.slot).collect();
    slots.sort_unstable();
    assert_eq!(slots, [1, 2, 3, 4, 5, 6]);
}

#[test]
fn a_service_that_cannot_be_written_costs_only_itself() {
    // The service stores its ports three times, which exceeds the limit.
    let port = |number| Port { name: "x".repeat(1000), target_port: number, published_port: number, ..Port::default() };
    let huge = service(1, "huge", |spec| spec.endpoint.ports = (10_000..10_600).map(port).collect());
    let view = lead(|replica| Arc::new(Local::new(replica)), &[huge, service(2, "web", replicas(2))]);
    let of = |service: u128| view.tasks().by_key(Key::Service(ServiceId::from_u128(service)));
    let states: Vec<_> = of(2).map(|task| task.status.state).collect();
    assert_eq!(states, [TaskState::Assigned; 2]);
    let reported: Vec<_> = of(1).map(|task| (task.status.state, task.status.err.as_str())).collect();
    let why = "its 600 published ports do not fit into the 1572864 bytes of a service";
    assert_eq!(reported, [(TaskState::New, why)]);
}
