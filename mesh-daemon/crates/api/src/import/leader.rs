//! Drives an import while this node leads. All that it knows is in the store, so the next leader goes on from the same phase.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use mesh_control::import::{change, is_paused, of, plan_of, turns};
use mesh_model::id::ImportGroupId;
use mesh_model::import::{Goal, Import, ImportGroup, Phase};
use mesh_model::service::Service;
use mesh_store::{Kind, Store, Tables, WatchEvent};
use tokio::time::sleep;

use super::docker::Docker;
use super::group::{Next, Work};
use crate::http::error::Error;
use crate::{ApiContext, types};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const RETRY_DELAY: Duration = Duration::from_millis(300);

/// Runs until the store closes.
pub(crate) async fn drive_all(api: &ApiContext, store: &Store) {
    let ((_, mut watch), mut running, mut ids) = (store.watch(), FuturesUnordered::new(), BTreeSet::new());
    loop {
        let view = store.view();
        if let Some(import) = driven(api, &view) {
            let all = Vec::from_iter(view.import_groups().iter().cloned());
            let is_due = import.goal == Goal::Finish || turns::next(import.goal, &all).is_some();
            let due = all.iter().filter(|it| it.phase.is_busy()).map(|it| Some(it.id)).chain(is_due.then_some(None));
            running.extend(due.filter(|id| ids.insert(*id)).map(|id| drive(api, store, id)));
        }
        drop(view);
        loop {
            tokio::select! {
                Some(id) = running.next() => {
                    ids.remove(&id);
                    break;
                }
                event = watch.next() => match event {
                    None => return,
                    Some(WatchEvent::Resync) => break (_, watch) = store.watch(),
                    Some(WatchEvent::Transaction(it)) => {
                        if it.events.iter().any(|it| matches!(it.object().kind(), Kind::ImportGroup | Kind::Cluster | Kind::Node)) {
                            break;
                        }
                    }
                },
            }
        }
    }
}

fn driven<'a>(api: &ApiContext, view: &'a Tables) -> Option<&'a Import> {
    of(view).filter(|it| !is_paused(view, it) && api.leads(view))
}

/// Takes a group through its present phase or, without one, the whole import through its next step.
async fn drive(api: &ApiContext, store: &Store, id: Option<ImportGroupId>) -> Option<ImportGroupId> {
    let driven = match id {
        Some(id) => drive_group(api, store, id).await,
        None => advance(api, store).await,
    };
    if let Err(error) = driven {
        tracing::info!(%error, "failed to advance the import; retrying");
        sleep(RETRY_DELAY).await;
    }
    id
}

async fn drive_group(api: &ApiContext, store: &Store, id: ImportGroupId) -> Result<(), Error> {
    let Some(group) = store.view().import_groups().get(id).cloned() else { return Ok(()) };
    let mut work = Work::new(api, plan_of(&group)?);
    loop {
        // A leader that has been deposed must not act on what it remembers.
        let view = store.fresh_view().await?;
        let now = view.import_groups().get(id).filter(|it| it.phase == group.phase);
        let Some((import, now)) = driven(api, &view).zip(now) else { return Ok(()) };
        let (phase, failure, waits) = match work.advance(&Docker::new(api, &view, import), &view, group.phase).await {
            Ok(Next::Stay) => (group.phase, None, String::new()),
            Ok(Next::Enter(phase)) => (phase, None, String::new()),
            Ok(Next::Fail(phase, why)) => (phase, Some(why), String::new()),
            Err(error) => (group.phase, None, error.to_string()),
        };
        if (phase, &waits) != (now.phase, &now.waits) {
            let write = api.update(|tx| {
                let mut it = ImportGroup::clone(&*tx.find::<ImportGroup>(id)?);
                if it.phase != group.phase {
                    return Ok(());
                }
                if phase == Phase::Moved {
                    work.conclude(tx)?;
                }
                let failures =
                    [Some(it.failure.clone()), failure.clone()].into_iter().flatten().filter(|it| !it.is_empty());
                (it.phase, it.failure, it.waits) = (phase, Vec::from_iter(failures).join("; "), waits.clone());
                Ok(tx.update(it)?)
            });
            write.await?;
        }
        if phase != group.phase {
            return Ok(());
        }
        sleep(if waits.is_empty() { POLL_INTERVAL } else { RETRY_DELAY }).await;
    }
}

async fn advance(api: &ApiContext, store: &Store) -> Result<(), Error> {
    let view = store.fresh_view().await?;
    let Some(import) = driven(api, &view) else { return Ok(()) };
    if import.goal != Goal::Finish {
        let turn = api.update(|tx| {
            let all = Vec::from_iter(tx.import_groups().iter().cloned());
            let Some((group, phase)) = of(tx).and_then(|it| turns::next(it.goal, &all)) else { return Ok(()) };
            Ok(tx.modify::<ImportGroup>(group.id, |it| (it.phase, it.waits) = (phase, String::new()))?)
        });
        return turn.await;
    }
    let finished = finish(api, &view, import).await;
    if let Some(waits) = finished.as_ref().err().map(ToString::to_string).filter(|it| *it != import.waits) {
        api.apply(|tx| change(tx, |it| it.iter_mut().for_each(|it| it.waits.clone_from(&waits)))).await?;
    }
    finished
}

/// Docker's markers go only after its swarm, which could start on the empty volumes.
async fn finish(api: &ApiContext, view: &Tables, import: &Import) -> Result<(), Error> {
    let (docker, mut volumes) = (Docker::new(api, view, import), BTreeSet::new());
    for group in view.import_groups().iter() {
        volumes.extend(plan_of(group)?.volumes);
    }
    docker.dissolve().await?;
    docker.on_all(&types::HostStep::Release(volumes)).await?;
    for service in view.services().iter().filter(|it| it.imported.is_some()) {
        api.update(|tx| Ok(tx.modify::<Service>(service.id, |it| it.imported = None)?)).await?;
    }
    for group in view.import_groups().iter() {
        api.update(|tx| Ok(tx.remove::<ImportGroup>(group.id)?)).await?;
    }
    api.apply(|tx| change(tx, |it| *it = None)).await
}
