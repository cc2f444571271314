//! An import in the store: its goal, its groups, and the refusals that come before anything is stopped.
//! docs/design/import.md has the phases and invariants.

pub mod turns;
pub mod undo;

use mesh_deployment::condition;
use mesh_model::cluster::Cluster;
use mesh_model::id::ImportGroupId;
use mesh_model::import::{Goal, Host, Import, ImportGroup, Phase};
use mesh_model::meta::Meta;
use mesh_model::payload::Payload;
use mesh_store::{Tables, Tx};

use crate::deployments::recovered_at;
use crate::{Error, pushed_images, types};

/// A group is rewritten in one transaction, in base64. This is enough for about 300 services.
const MAX_GROUP_BYTES: usize = 900 << 10;

/// The import that is neither finished nor forgotten.
pub fn of(view: &Tables) -> Option<&Import> {
    view.cluster()?.import.as_ref()
}

/// Whether the swarm was restored since the goal was set. The store may then lack steps that were taken.
pub fn is_paused(view: &Tables, import: &Import) -> bool {
    import.recovered_at != recovered_at(view)
}

/// Decodes the plan of a group.
pub fn plan_of(group: &ImportGroup) -> Result<types::ImportGroup, Error> {
    Ok(serde_json::from_slice(&group.plan.0)?)
}

/// Changes or ends the import.
pub fn change(tx: &mut Tx, change: impl FnOnce(&mut Option<Import>)) -> Result<(), Error> {
    let id = tx.cluster().ok_or(Error::not_found("cluster", "of this swarm"))?.id;
    Ok(tx.modify::<Cluster>(id, |cluster| change(&mut cluster.import))?)
}

/// Whether all groups run on mesh.
pub fn has_moved(view: &Tables) -> bool {
    let groups = view.import_groups();
    groups.iter().any(|group| group.is_last) && groups.iter().all(|group| group.phase == Phase::Moved)
}

fn check_finish(view: &Tables, goal: Goal, now: jiff::Timestamp) -> Result<(), Error> {
    if goal == Goal::Undo || !has_moved(view) {
        return Err(Error::precondition("not all services have moved to mesh: run `meshctl import swarm` first"));
    }
    let imported = view.services().iter().filter(|service| service.imported.is_some());
    let mut unwell = imported.filter(|service| !condition::of(view, service, now).state.has_converged());
    unwell.next().map_or(Ok(()), |service| {
        let name = &service.spec.annotations.name;
        Err(Error::precondition(format!("service {name} has not converged: see `meshctl service ps {name}`")))
    })
}

/// Sets the goal, which also ends a pause.
pub fn set_goal(tx: &mut Tx, goal: Goal, now: jiff::Timestamp) -> Result<(), Error> {
    let import = of(tx).ok_or_else(|| Error::not_found("import", "of a swarm"))?.clone();
    match (import.goal, goal) {
        (before, goal) if before == goal => {}
        (Goal::Finish, _) => return Err(Error::precondition("the import is being finished: there is no way back")),
        (_, Goal::Import) => return Err(Error::precondition("the import is being undone")),
        (_, Goal::Undo) => undo::check(tx, &import)?,
        (before, Goal::Finish) => check_finish(tx, before, now)?,
    }
    let recovered_at = recovered_at(tx);
    change(tx, |stored| *stored = Some(Import { goal, recovered_at, ..import }))
}

/// Checks the plans of the groups, and returns the groups in the order in which they are stored.
pub fn new_groups(
    view: &Tables,
    goal: Goal,
    mut plans: Vec<types::ImportGroup>,
    random: impl Fn() -> u128,
) -> Result<Vec<ImportGroup>, Error> {
    plans.sort_by_key(|plan| plan.is_last);
    if goal != Goal::Import || plans.iter().filter(|plan| plan.is_last).count() != 1 {
        return Err(Error::bad("groups need the goal import, and exactly one of them must be the last"));
    }
    let mut groups = Vec::new();
    for plan in plans {
        for service in &plan.services {
            let mut pinned = service.spec.clone();
            pushed_images::pin(view, &mut pinned);
            if let Some(container) =
                service.spec.task_template.container_spec.as_ref().filter(|_| pinned != service.spec)
            {
                return Err(Error::precondition(format!(
                    "an image {0} was pushed to mesh, and would replace Docker's: run `meshctl image rm --pushed {0}`",
                    container.image
                )));
            }
        }
        if let Some(taken) = plan.services.iter().find(|planned| view.services().named(&planned.spec.name).is_some()) {
            return Err(Error::precondition(format!("mesh has a service {} already: remove it", taken.spec.name)));
        }
        let bytes = serde_json::to_vec(&plan)?;
        if bytes.len() > MAX_GROUP_BYTES {
            return Err(Error::bad(format!("the specs of {} have more than {MAX_GROUP_BYTES} bytes", plan.name)));
        }
        let id = ImportGroupId::from_u128(random());
        let meta = Meta::default();
        let phase = Phase::Waiting;
        let types::ImportGroup { name, is_last, .. } = plan;
        let none = String::new();
        groups.push(ImportGroup {
            id,
            meta,
            name,
            is_last,
            phase,
            failure: none.clone(),
            waits: none,
            plan: Payload(bytes),
        });
    }
    Ok(groups)
}

/// Begins an import of these hosts, in place of one in which nothing moves.
pub fn open(tx: &mut Tx, hosts: &[Host]) -> Result<(), Error> {
    let all = Vec::from_iter(tx.import_groups().iter().cloned());
    if of(tx).is_some_and(|import| !turns::is_replaceable(import.goal, &all)) {
        return Err(Error::precondition("another import is under way: repeat the command to watch it"));
    }
    // Without a last group, none of the others begins.
    all.iter().filter(|group| group.is_last).try_for_each(|group| tx.remove::<ImportGroup>(group.id))?;
    let hosts = hosts.to_vec();
    let recovered_at = recovered_at(tx);
    change(tx, |stored| *stored = Some(Import { goal: Goal::Import, hosts, recovered_at, waits: String::new() }))
}
