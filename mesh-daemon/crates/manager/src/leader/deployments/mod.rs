//! Drives the open deployments, each by itself. `mesh_control::deployments` plans and commits their steps.

#[cfg(test)]
mod simulation;

use std::time::Duration;

use futures_util::future::join_all;
use mesh_control::Error;
use mesh_control::deployments::step::Driver;
use mesh_deployment::planner::Change;
use mesh_diagnosis::Remedy;
use mesh_model::id::{DeploymentId, ServiceId};
use mesh_store::{Kind, Tables};
use tokio::time::{Instant, sleep};

use super::term::{Duty, Next, Term, Wake};

/// A deployment that waits rests so many times as long as it has planned, so that a large stack gets a tenth of the time at most.
const REST_FACTOR: u32 = 9;

/// Runs until the term ends.
///
/// # Errors
///
/// The term has ended.
pub async fn lead(term: &Term) -> Result<(), Error> {
    let open =
        |view: &Tables| view.deployments().iter().filter(|deployment| deployment.is_open).map(|open| open.id).collect();
    term.run_each(&[Kind::Deployment], open, |id| Deploying { id, driver: Driver::default(), begun: Instant::now() })
        .await
}

/// The duty to take one deployment to its end.
struct Deploying {
    id: DeploymentId,
    driver: Driver,
    /// The start of its timers.
    begun: Instant,
}

impl Duty for Deploying {
    const NAME: &str = "advance a deployment";
    /// A task may outlast its monitor or its timeout without a change to the store.
    const WAKE: Wake = Wake { at_change: |_| true, after: Duration::from_millis(100) };

    async fn pass(&mut self, term: &Term) -> Result<Next, Error> {
        let view = &term.store.view();
        let planned_at = Instant::now();
        let Some(deployment) = view.deployments().get(self.id).filter(|deployment| deployment.is_open) else {
            return Ok(Next::Done);
        };
        let Some(mut step) = self.driver.plan(view, deployment, term.clock.now(), self.begun.elapsed())? else {
            sleep(REST_FACTOR * planned_at.elapsed()).await;
            return Ok(Next::Wait);
        };
        let specs =
            step.changes.iter().filter_map(|change| if let Change::Put(spec, ..) = change { Some(spec) } else { None });
        let surveys =
            Vec::from_iter(
                specs.map(|spec| {
                    let id = step.id_of(&spec.name).unwrap_or(ServiceId::from_u128(0));
                    async move {
                        (spec.name.clone(), term.nodes.survey_for(view, &[(id, &spec.clone().with_defaults())]).await)
                    }
                }),
            );
        step.found = join_all(surveys).await.into_iter().collect();
        let after =
            term.write(|tx| step.commit(tx, &rand::random, term.clock.now()).map(|()| Tables::clone(tx))).await?;
        self.driver.warnings = if step.changes_rules() {
            term.nodes.cut_off_warnings(view, &after, Remedy::File).await
        } else {
            Vec::new()
        };
        Ok(Next::Again)
    }
}
