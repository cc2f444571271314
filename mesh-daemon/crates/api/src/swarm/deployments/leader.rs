//! Drives the open deployments while this node leads, each by itself.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use mesh_control::deployments;
use mesh_control::deployments::step::Driver;
use mesh_deployment::planner::Change;
use mesh_diagnosis::Remedy;
use mesh_model::deployment::Deployment;
use mesh_model::id::{DeploymentId, ServiceId};
use mesh_store::{Kind, Store, Tables, WatchEvent};
use tokio::time::{Instant, interval, sleep};

use crate::ApiContext;
use crate::http::error::Error;

/// The least time between two looks at a deployment that waits. A large stack gets a tenth of the time at most.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const RETRY_DELAY: Duration = Duration::from_millis(200);
const COLLECT_INTERVAL: Duration = Duration::from_mins(1);

/// Runs until the store closes.
pub(crate) async fn drive_all(api: &ApiContext, store: &Store) {
    let ((_, mut watch), mut collections) = (store.watch(), interval(COLLECT_INTERVAL));
    let (mut running, mut ids) = (FuturesUnordered::new(), BTreeSet::new());
    loop {
        tokio::select! {
            Some(id) = running.next() => drop(ids.remove(&id)),
            _ = collections.tick() => if api.leads(&store.view()) {
                let _retried = api.apply(|tx| deployments::collect(tx, api.node.now())).await;
            },
            event = watch.next() => match event {
                None => return,
                Some(WatchEvent::Resync) => (_, watch) = store.watch(),
                Some(WatchEvent::Transaction(it)) => {
                    if !it.events.iter().any(|it| matches!(it.object().kind(), Kind::Deployment | Kind::Node)) {
                        continue;
                    }
                }
            },
        }
        let view = store.view();
        let open = view.deployments().iter().filter(|it| it.is_open && api.leads(&view) && ids.insert(it.id));
        running.extend(open.map(|it| drive(api, store, it.id)));
    }
}

async fn drive(api: &ApiContext, store: &Store, id: DeploymentId) -> DeploymentId {
    let (mut driver, begun, mut last_error) = (Driver::default(), Instant::now(), None);
    loop {
        let (view, at) = (store.view(), Instant::now());
        let Some(deployment) = view.deployments().get(id).filter(|it| it.is_open && api.leads(&view)) else {
            return id;
        };
        match advance(api, &mut driver, &view, deployment, begun.elapsed()).await {
            Ok(true) => {}
            Ok(false) => sleep(POLL_INTERVAL.max(9 * at.elapsed())).await,
            Err(error) => {
                if last_error.as_ref() != Some(&error) {
                    tracing::info!(stack = deployment.stack, %error, "failed to advance a deployment; retrying");
                }
                last_error = Some(error);
                sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// Returns whether it has taken a step.
async fn advance(
    api: &ApiContext,
    driver: &mut Driver,
    view: &Tables,
    deployment: &Arc<Deployment>,
    elapsed: Duration,
) -> Result<bool, Error> {
    let Some(mut step) = driver.plan(view, deployment, api.node.now(), elapsed)? else { return Ok(false) };
    let specs = step.changes.iter().filter_map(|it| if let Change::Put(spec, ..) = it { Some(spec) } else { None });
    let searches =
        Vec::from_iter(
            specs.map(|spec| {
                let id = step.id_of(&spec.name).unwrap_or(ServiceId::from_u128(0));
                async move {
                    (spec.name.clone(), api.nodes().survey_for(view, &[(id, &spec.clone().with_defaults())]).await)
                }
            }),
        );
    step.found = join_all(searches).await.into_iter().collect();
    let after =
        api.apply(|tx| step.commit(tx, &|| api.node.random(), api.node.now()).map(|()| Tables::clone(tx))).await?;
    driver.warnings =
        if step.changes_rules() { api.nodes().cut_off_warnings(view, &after, Remedy::File).await } else { Vec::new() };
    Ok(true)
}
