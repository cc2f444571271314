//! The user's requests about the place of data: moves of volumes, which the leader carries out, and the choice of a copy.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use mesh_control::find;
use mesh_model::id::{NodeId, VolumeId, VolumeMoveId};
use mesh_model::node::Node;
use mesh_model::service::Service;
use mesh_model::standby::{Standby, StandbyCopy};
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_model::volume::Volume;
use mesh_model::volume_move::{MovePhase, VolumeMove};
use mesh_store::{Tables, Tx};
use mesh_volume::{Change, Promotion, Question, Registry, Slot};

use crate::http::error::Error;
use crate::http::query::Params;
use crate::http::stale;
use crate::{ApiContext, types};

type Api = State<Arc<ApiContext>>;

/// The moves that may be open at a time.
const MAX_OPEN_MOVES: usize = 256;

/// Stores a move of a volume from the node `from` to the node `to`. Both are optional. A repeated request gets the move that is open.
pub(crate) async fn create(
    State(api): Api,
    Path(name): Path<String>,
    params: Params,
) -> Result<Json<types::VolumeMove>, Error> {
    let view = api.view().await?;
    let node = |key| params.get(key).map(|name| find::<Node>(&view, name).map(|it| it.id)).transpose();
    let (from, to, id) = (node("from")?, node("to")?, VolumeMoveId::from_u128(api.node.random()));
    let open = |view: &Tables| {
        let is_asked = |it: &&Arc<VolumeMove>| from.is_none_or(|from| from == it.from) && (to.is_none() || to == it.to);
        let mut open =
            view.volume_moves().iter().filter(|it| it.phase <= MovePhase::Retiring && it.volumes.contains(&name));
        open.find(is_asked).map(|it| to_json(view, it))
    };
    if let Some(open) = open(&view) {
        return Ok(Json(open));
    }
    let from = if let Some(from) = from { from } else { source(&api, &view, &name).await? };
    let refused = |why: String| Error::precondition(format!("volume {name} is not moved: {why}"));
    let created = api.update(|tx| {
        let registry = Registry::new(tx);
        if registry.open_moves().count() >= MAX_OPEN_MOVES {
            return Err(refused(format!("{MAX_OPEN_MOVES} moves are open, which is the limit")));
        }
        let Some(open) = open(tx) else {
            let new = registry.new_move(id, &name, from, to).map_err(refused)?;
            tx.create(new.clone())?;
            return Ok(to_json(tx, &new));
        };
        Ok(open)
    });
    created.await.map(Json)
}

/// The one node on which services have the volume, or else the one on which it has files.
async fn source(api: &ApiContext, view: &Tables, name: &str) -> Result<NodeId, Error> {
    let mut nodes = {
        let registry = Registry::new(view);
        let named = registry.volumes().by_name(name).filter(|it| it.source == name);
        Vec::from_iter(named.filter(|it| registry.current_claims(it).next().is_some()).map(|it| it.node))
    };
    if nodes.is_empty() {
        let question = Question { prefixes: [name.to_owned()].into(), homes: Vec::new() };
        let found = api.nodes().survey(&api.store()?.view(), &question).await;
        let has_it = found.copies.iter().filter(|(_, all)| all.iter().any(|it| it.name == name && it.has_files));
        nodes.extend(has_it.map(|(node, _)| *node));
    }
    match nodes[..] {
        [node] => Ok(node),
        [] => Err(Error::Refused {
            status: StatusCode::NOT_FOUND,
            message: format!("no node that answers has files in a volume {name}: see `meshctl volume ls`"),
        }),
        _ => {
            let names = Vec::from_iter(nodes.iter().map(|node| node_name(view, *node))).join(", ");
            Err(Error::precondition(format!("volume {name} is on several nodes ({names}): name one with --from")))
        }
    }
}

/// Oldest first.
pub(crate) async fn list(State(api): Api) -> Result<Json<Vec<types::VolumeMove>>, Error> {
    let view = api.view().await?;
    let mut all = Vec::from_iter(view.volume_moves().iter());
    all.sort_by_key(|it| it.meta.version);
    Ok(Json(all.into_iter().map(|it| to_json(&view, it)).collect()))
}

pub(crate) async fn inspect(State(api): Api, Path(id): Path<VolumeMoveId>) -> Result<Json<types::VolumeMove>, Error> {
    let view = api.view().await?;
    match view.volume_moves().get(id) {
        found if stale::is_stale() && found.is_none_or(|it| !it.phase.is_final()) => Err(Error::no_leader()),
        found => found.map(|it| Json(to_json(&view, it))).ok_or_else(|| Error::not_found("move", id.to_string())),
    }
}

pub(crate) async fn cancel(State(api): Api, Path(id): Path<VolumeMoveId>) -> Result<StatusCode, Error> {
    api.update(|tx| Ok(tx.modify::<VolumeMove>(id, |it| it.fail("a user has cancelled it".to_owned()))?)).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Makes what the node `node` has the data of the service's slot `slot`.
pub(crate) async fn choose(
    State(api): Api,
    Path(name): Path<String>,
    params: Params,
) -> Result<Json<types::Updated>, Error> {
    let view = api.view().await?;
    let node = find::<Node>(&view, params.get("node").ok_or_else(|| Error::bad("the parameter node is missing"))?)?;
    let number = params.get("slot").map_or(Ok(1), str::parse).map_err(|_| Error::bad("slot must be a number"))?;
    let slot_in = |view: &Tables| {
        Slot::of_service(&*find::<Service>(view, &name)?, number)
            .ok_or_else(|| Error::precondition(format!("{name}.{number} has no volume that ties it to a node")))
    };
    let slot = slot_in(&view)?;
    let question = Question { prefixes: slot.volumes().cloned().collect(), homes: Vec::new() };
    let found = api.nodes().survey(&api.store()?.view(), &question).await;
    // Nothing is promoted for a choice that would be refused.
    Registry::new(&view).choose_node(&slot, &node, &found).map_err(Error::precondition)?;
    let promotion = Registry::new(&view).promotion(&slot, node.id, &found);
    let promoted = match &promotion {
        Some(promotion) => Some(promote(&api, promotion, &node).await?),
        None => {
            Registry::new(&view).check_passing_over(&slot, &node, &found).map(|()| None).map_err(Error::precondition)?
        }
    };
    api.update(|tx| {
        promotion.iter().try_for_each(|promotion| change_standby(tx, promotion.of, |standby| standby.replace(None)))?;
        let released = Registry::new(tx).released_standby(&slot, node.id);
        released.into_iter().try_for_each(|id| change_standby(tx, id, |standby| standby.is_held = false))?;
        let mut registry = Registry::new(tx);
        let stopped = registry.choose_node(&slot_in(tx)?, &node, &found).map_err(Error::precondition)?;
        Change::apply_all(&registry.take_changes(), tx)?;
        let service = find::<Service>(tx, &name)?;
        if service.imported.as_ref().is_some_and(|it| it.homes.contains_key(&number)) {
            tx.modify::<Service>(service.id, |it| {
                it.imported.iter_mut().for_each(|it| _ = it.homes.insert(number, node.id))
            })?;
        }
        Ok(stopped.iter().try_for_each(|id| tx.modify::<Task>(*id, |task| task.desired_state = TaskState::Shutdown))?)
    })
    .await?;
    let copies = found.copies.get(&node.id);
    let is_promoted = |name: &&String| promoted.as_ref().is_some_and(|copy| copy.volumes.contains(name));
    let had_files = |name: &String| Some(copies?.iter().any(|it| it.name == *name && it.has_files));
    let warnings = slot.volumes().filter_map(|name| match (is_promoted(&name), had_files(name)?) {
        (false, false) => Some(format!("WARNING: node {} has no files in volume {name}", node.name())),
        (true, true) => {
            Some(format!("The files that node {} had in {name} are now a volume {name}.replaced-TIME", node.name()))
        }
        (false, true) | (true, false) => None,
    });
    let origin = promoted.as_ref().map(|copy| {
        let (age, time) = (copy.age(api.node.now()), copy.taken_at);
        format!("{slot} starts from its standby copy of {time:.0}, which is {age:#} old. Later writes stay in the former copy")
    });
    let sharers = promotion.iter().flat_map(|promotion| &promotion.sharers).map(|other| {
        format!("That copy has the volumes of {other} too: run `meshctl volume choose {other} --node {}`", node.name())
    });
    Ok(Json(types::Updated {
        warnings: Some(warnings.chain(origin).chain(sharers).collect()),
        ..types::Updated::default()
    }))
}

/// Returns the copy as its node has it. If that has none, a repetition of the choice takes what the node has.
async fn promote(api: &ApiContext, promotion: &Promotion, node: &Node) -> Result<StandbyCopy, Error> {
    let name = node.name();
    let answer = api.nodes().promote_standby(node.id, promotion.set.clone()).await;
    match answer
        .map_err(|error| Error::unavailable(format!("node {name} cannot promote its standby copy: {}", error.text)))?
    {
        Some(copy) => Ok(copy),
        None => {
            // Whatever is left of it stays on the node.
            api.update(|tx| change_standby(tx, promotion.of, |standby| standby.copy = None)).await?;
            Err(Error::bad(format!(
                "node {name} no longer has the standby copy {}: repeat the command only to start with whatever else it has",
                promotion.set.name
            )))
        }
    }
}

fn change_standby(tx: &mut Tx, volume: VolumeId, change: fn(&mut Standby)) -> Result<(), Error> {
    Ok(tx.modify::<Volume>(volume, |volume| volume.standby.iter_mut().for_each(change))?)
}

fn node_name(view: &Tables, id: NodeId) -> String {
    view.nodes().get(id).map_or_else(|| id.to_string(), |node| node.name_or_id())
}

fn to_json(view: &Tables, it: &VolumeMove) -> types::VolumeMove {
    let state = match it.phase {
        MovePhase::Queued => types::MoveState::Queued,
        MovePhase::Copying => types::MoveState::Copying,
        MovePhase::Copied | MovePhase::Stopping => types::MoveState::Stopping,
        MovePhase::Syncing | MovePhase::Installing | MovePhase::Installed => types::MoveState::Syncing,
        MovePhase::Retiring | MovePhase::Done => types::MoveState::Moved,
        MovePhase::Undoing | MovePhase::Failed => types::MoveState::Failed,
    };
    let registry = Registry::new(view);
    let place =
        VolumeMove { from: it.to.filter(|_| state == types::MoveState::Moved).unwrap_or(it.from), ..it.clone() };
    let mut services = Vec::from_iter(
        registry.slots(&place).iter().filter(|it| !it.is_job()).filter_map(|it| Some(it.key()?.0.to_string())),
    );
    services.sort();
    services.dedup();
    types::VolumeMove {
        id: it.id.to_string(),
        volumes: it.volumes.clone(),
        old_copies: it.volumes.iter().map(|name| VolumeMove::retired_name(it.id, name)).collect(),
        services,
        from: node_name(view, it.from),
        to: it.to.map(|to| node_name(view, to)).unwrap_or_default(),
        state,
        is_tidy: it.phase.is_final(),
        pass: it.progress.pass,
        total_bytes: it.progress.total_bytes,
        done_bytes: it.progress.done_bytes,
        bytes_per_second: it.progress.bytes_per_second,
        error: it.error.clone(),
        ..types::VolumeMove::default()
    }
}
