//! `/doctor`: runs diagnostics on all reachable nodes. A mesh extension.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use mesh_base::finding::Finding;
use mesh_diagnosis::doctor;
use mesh_volume::Survey;

use crate::ApiContext;
use crate::http::error::Error;
use crate::http::stale::is_stale;

pub(crate) async fn findings(State(api): State<Arc<ApiContext>>) -> Result<Json<Vec<Finding>>, Error> {
    let (findings, of_volumes, of_images, of_services) = tokio::join!(
        api.diagnostics.doctor(),
        of_volumes(&api),
        crate::swarm::pushed_images::findings(&api),
        of_services(&api)
    );
    let mut findings = [findings?, of_volumes, Vec::from_iter(of_images), of_services].concat();
    if let Ok(store) = api.store() {
        doctor::complete(&store.view(), &mut findings);
    }
    Ok(Json(findings))
}

async fn of_volumes(api: &ApiContext) -> Vec<Finding> {
    let Ok(view) = api.store().map(|store| store.view()) else { return Vec::new() };
    let question = doctor::volumes::question(&view);
    let found =
        if question.prefixes.is_empty() { Survey::default() } else { api.nodes().survey(&view, &question).await };
    doctor::volumes::findings(&view, &found)
}

/// A worker has none.
async fn of_services(api: &ApiContext) -> Vec<Finding> {
    let Ok(view) = api.view().await else { return Vec::new() };
    if is_stale() {
        return vec![doctor::services::without_leader(&view)];
    }
    let witnesses = doctor::services::witnesses(&view);
    let senders = witnesses.senders.clone();
    let nodes = api.nodes();
    let (recent, ever) = tokio::join!(nodes.gather(witnesses), nodes.summed_flows(senders, None));
    let now = api.node.now();
    [
        doctor::services::findings(&view, recent, ever, now),
        doctor::sites::findings(&view, now),
        doctor::standby::findings(&view, now),
    ]
    .concat()
}
