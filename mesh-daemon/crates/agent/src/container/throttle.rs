//! Limits how many containers a node creates or removes concurrently.
//!
//! Each operation spawns several processes, and hundreds at once would starve heartbeats. A service gets at most half
//! of the permits, so that other services do not queue behind its replicas.

use std::collections::HashMap;
use std::num::NonZero;
use std::sync::Arc;
use std::time::Duration;

use mesh_model::id::ServiceId;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

/// Permits per service and CPU. A start mostly waits for the disk and the data path.
const PERMITS_PER_CPU: usize = 3;
/// A permit expires after this time, so that a slow pull or mount does not block other tasks.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The permits of a node.
pub(crate) struct Throttle {
    per_service: usize,
    node: Arc<Semaphore>,
    services: Mutex<HashMap<Option<ServiceId>, Arc<Semaphore>>>,
}

/// Released on drop.
pub(crate) struct Permit {
    permits: Option<(OwnedSemaphorePermit, OwnedSemaphorePermit)>,
    end: Instant,
}

impl Throttle {
    pub(crate) fn new(cpus: NonZero<usize>) -> Self {
        let per_service = PERMITS_PER_CPU * cpus.get();
        Self { per_service, node: Arc::new(Semaphore::new(2 * per_service)), services: Mutex::default() }
    }

    /// Waits for a permit, in FIFO order.
    pub(crate) async fn acquire(&self, service: Option<ServiceId>) -> Permit {
        let own = {
            let mut services = self.services.lock();
            services.retain(|_, semaphore| Arc::strong_count(semaphore) > 1);
            Arc::clone(services.entry(service).or_insert_with(|| Arc::new(Semaphore::new(self.per_service))))
        };
        // Neither semaphore is ever closed.
        let permits = own.acquire_owned().await.ok().zip(Arc::clone(&self.node).acquire_owned().await.ok());
        Permit { permits, end: Instant::now() + PERMIT_TIMEOUT }
    }
}

impl Permit {
    /// Runs `work` to completion, releasing the permit if it expires first.
    pub(crate) async fn during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = Box::pin(work);
        if let Ok(done) = timeout_at(self.end, &mut work).await {
            return done;
        }
        drop(self.permits.take());
        work.await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_task_waits_neither_for_the_replicas_of_another_service_nor_for_what_hangs() {
        // Columns: services, tasks and seconds per task in the queue; start time of the last of them, and of the new task.
        for (services, tasks, takes, last, begins) in [(1, 300, 1, 99, 0), (2, 300, 1, 50, 1), (6, 6, 3600, 0, 5)] {
            let (throttle, begun) = (&Throttle::new(NonZero::<usize>::MIN), Instant::now());
            let start = |service| async move {
                let mut permit = throttle.acquire(Some(ServiceId::from_u128(service))).await;
                let at = begun.elapsed().as_secs();
                permit.during(tokio::time::sleep(Duration::from_secs(takes))).await;
                at
            };
            let all = (0..tasks).map(|task| task % services).chain([99]).map(start);
            let mut times = futures_util::future::join_all(all).await;
            assert_eq!((times.pop(), times.into_iter().max()), (Some(begins), Some(last)), "{services} services");
        }
    }
}
