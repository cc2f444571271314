//! Keeps `volume rm` and `prune` from the volumes that services need. Only the managers know those, so a node that reaches none keeps all.

use axum::http::StatusCode;
use mesh_model::volume::{MAX_PROTECTIONS, Protection, Protections};
use mesh_runtime::volume_marks;
use mesh_volume::Registry;

use crate::http::error::Error;
use crate::{ApiContext, LocalNodeState};

/// Fails unless the user may remove this volume of this node by its name.
pub(crate) async fn check_removal(api: &ApiContext, name: &str) -> Result<(), Error> {
    if api.runtime().find_volume(name).await.is_ok_and(|found| found.is_none()) {
        return Ok(());
    }
    if let Some(hold) = volume_marks::find_hold(&api.runtime(), name).await {
        let message = format!(
            "remove {name}: an undo of the import would give this volume back to Docker: run `meshctl import swarm --finish` first, or \
             delete {} if there will be no undo",
            hold.display()
        );
        return Err(Error::Refused { status: StatusCode::CONFLICT, message });
    }
    let unknown =
        |error| Error::unavailable(format!("remove {name}: no manager can tell whether a service needs it: {error}"));
    check(name, &protections(api, &[name.to_owned()]).await.map_err(unknown)?)
}

/// Fails if the volume is the latest copy of a service.
pub(crate) fn check(name: &str, protections: &Protections) -> Result<(), Error> {
    let Some(Protection::Latest(service)) = protections.get(name) else { return Ok(()) };
    let message = format!("remove {name}: volume is in use by service {service}: remove that service first");
    Err(Error::Refused { status: StatusCode::CONFLICT, message })
}

/// Fails if a container would take the empty volume that a move has left for the data.
pub(crate) async fn check_not_moved(api: &ApiContext, volumes: &[String]) -> Result<(), Error> {
    let checked = volume_marks::check_not_moved(&api.runtime(), volumes).await;
    checked.map_err(|message| Error::Refused { status: StatusCode::CONFLICT, message })
}

/// Those of these volumes of this node that a prune may remove.
pub(crate) async fn prunable(api: &ApiContext, mut names: Vec<String>) -> Vec<String> {
    match protections(api, &names).await {
        Ok(protections) => names.retain(|name| !protections.contains_key(name)),
        Err(error) => {
            tracing::warn!(%error, "no manager can tell which volumes are needed: pruning only anonymous ones");
            names.retain(|name| volume_marks::is_generated(name));
        }
    }
    names
}

async fn protections(api: &ApiContext, names: &[String]) -> Result<Protections, Error> {
    let local = api.node.local();
    let named = Vec::from_iter(names.iter().filter(|name| !volume_marks::is_generated(name)).cloned());
    if named.is_empty() || local.node_state == LocalNodeState::Outside {
        return Ok(Protections::new());
    }
    if let (Ok(store), Some(node)) = (api.store(), local.node_id) {
        let view = store.fresh_view().await?;
        return Ok(Registry::new(&view).protections(node, &named));
    }
    let mut all = Protections::new();
    for some in named.chunks(MAX_PROTECTIONS) {
        all.extend(api.agent.protections(some).await?);
    }
    Ok(all)
}
