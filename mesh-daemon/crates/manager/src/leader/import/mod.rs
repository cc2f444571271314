//! Drives the import of a Docker swarm. All that it knows is in the store, so the next leader goes on from the same phase.
//! docs/design/import.md has the phases and invariants.

mod docker;
mod group;
mod parking;

use std::collections::BTreeSet;
use std::time::Duration;

use mesh_api_types as types;
use mesh_control::Error;
use mesh_control::import::{change, is_paused, of, plan_of, turns};
use mesh_model::id::ImportGroupId;
use mesh_model::import::{Goal, Import, ImportGroup, Phase};
use mesh_model::service::Service;
use mesh_store::{Kind, Tables, Tx};
use tokio::time::sleep;

use self::docker::Docker;
use self::group::{Outcome, Work};
use super::term::{Duty, Next, Term, Wake};

/// The interval at which a group looks at Docker's tasks. Its services are down meanwhile.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The delay after a host has refused a step, or has not answered.
const RETRY_DELAY: Duration = Duration::from_millis(300);

/// Runs until the term ends.
pub(super) async fn lead(term: &Term) -> Result<(), Error> {
    let busy = |view: &Tables| {
        let groups = view.import_groups().iter().filter(|group| group.phase.is_busy() && driven(view).is_some());
        groups.map(|group| group.id).collect()
    };
    let groups = term.run_each(&[Kind::ImportGroup, Kind::Cluster], busy, |id| MovingGroup { id, work: None });
    tokio::try_join!(term.run(Turns), groups).map(drop)
}

fn driven(view: &Tables) -> Option<&Import> {
    of(view).filter(|import| !is_paused(view, import))
}

/// The duty to take one group through its phases.
struct MovingGroup {
    id: ImportGroupId,
    work: Option<Work>,
}

impl Duty for MovingGroup {
    const NAME: &str = "advance a group of the import";
    const WAKE: Wake = Wake { at_change: |_| false, after: POLL_INTERVAL };

    async fn pass(&mut self, term: &Term) -> Result<Next, Error> {
        let view = term.confirmed_view().await?;
        let group = view.import_groups().get(self.id).filter(|group| group.phase.is_busy());
        let Some((import, group)) = driven(&view).zip(group) else { return Ok(Next::Done) };
        let work = match self.work.take().filter(|work| work.phase == group.phase) {
            Some(work) => work,
            None => Work::new(group.phase, plan_of(group)?),
        };
        let work = self.work.insert(work);
        let outcome = work.advance(&Docker::new(term, &view, import), &view).await;
        let waits = outcome.as_ref().err().map(ToString::to_string).unwrap_or_default();
        let (phase, failure) = match outcome {
            Ok(Outcome::Stay) | Err(_) => (group.phase, String::new()),
            Ok(Outcome::Enter(phase)) => (phase, String::new()),
            Ok(Outcome::Fail(phase, why)) => (phase, why),
        };
        if (phase, &waits) != (group.phase, &group.waits) {
            let record = term.write(|tx| {
                let mut stored = ImportGroup::clone(&*tx.find::<ImportGroup>(group.id)?);
                if stored.phase != group.phase {
                    return Ok(());
                }
                if phase == Phase::Moved {
                    work.conclude(tx)?;
                }
                let failures = [stored.failure.as_str(), &failure].into_iter().filter(|text| !text.is_empty());
                (stored.phase, stored.failure, stored.waits) =
                    (phase, Vec::from_iter(failures).join("; "), waits.clone());
                Ok(tx.update(stored)?)
            });
            record.await?;
        }
        if phase != group.phase {
            return Ok(Next::Again);
        }
        if !waits.is_empty() {
            sleep(RETRY_DELAY).await;
        }
        Ok(Next::Wait)
    }
}

/// The duty to let groups begin and turn back, and to finish the import.
struct Turns;

impl Duty for Turns {
    const NAME: &str = "advance the import";
    const WAKE: Wake =
        Wake { at_change: |kind| matches!(kind, Kind::ImportGroup | Kind::Cluster), ..Wake::EACH_MINUTE };

    async fn pass(&mut self, term: &Term) -> Result<Next, Error> {
        match driven(&term.store.view()).map(|import| import.goal) {
            Some(Goal::Finish) => finish(term).await.map(|()| Next::Again),
            Some(Goal::Import | Goal::Undo) => term.write(take_turn).await,
            None => Ok(Next::Wait),
        }
    }
}

fn take_turn(tx: &mut Tx) -> Result<Next, Error> {
    let all = Vec::from_iter(tx.import_groups().iter().cloned());
    let Some((group, phase)) = driven(tx).and_then(|import| turns::next(import.goal, &all)) else {
        return Ok(Next::Wait);
    };
    tx.modify::<ImportGroup>(group.id, |group| (group.phase, group.waits) = (phase, String::new()))?;
    Ok(Next::Again)
}

/// Docker's markers go only after its swarm, which could start on the empty volumes.
async fn finish(term: &Term) -> Result<(), Error> {
    let view = term.confirmed_view().await?;
    let Some(import) = driven(&view).filter(|import| import.goal == Goal::Finish) else { return Ok(()) };
    let docker = Docker::new(term, &view, import);
    let mut volumes = BTreeSet::new();
    for group in view.import_groups().iter() {
        volumes.extend(plan_of(group)?.volumes);
    }
    let released = async {
        docker.dissolve().await?;
        docker.on_all(&types::HostStep::Release(volumes)).await
    };
    if let Err(refusal) = released.await {
        if refusal.message != import.waits {
            let tell = |stored: &mut Option<Import>| {
                stored.iter_mut().for_each(|stored| stored.waits.clone_from(&refusal.message))
            };
            term.write(|tx| change(tx, tell)).await?;
        }
        return Err(Error::precondition(refusal.message));
    }
    for service in view.services().iter().filter(|service| service.imported.is_some()) {
        term.write(|tx| Ok(tx.modify::<Service>(service.id, |service| service.imported = None)?)).await?;
    }
    for group in view.import_groups().iter() {
        term.write(|tx| Ok(tx.remove::<ImportGroup>(group.id)?)).await?;
    }
    term.write(|tx| change(tx, |import| *import = None)).await
}
