//! Checks that services use the data that the nodes have.

use std::sync::Arc;

use mesh_base::finding::Finding;
use mesh_model::service::Service;
use mesh_store::Tables;
use mesh_volume::{Question, Registry, Survey, absent_hosts};

/// The volumes whose copies the nodes are to list.
pub fn question(view: &Tables) -> Question {
    let sources = keeping_data(view).flat_map(|service| service.spec.data_sources());
    Question {
        prefixes: sources.filter(|source| !source.starts_with('/')).map(str::to_owned).collect(),
        homes: Vec::new(),
    }
}

/// Warns of copies that services do not use, of services that are split, and of moves that cannot tidy up.
pub fn findings(view: &Tables, found: &Survey) -> Vec<Finding> {
    let waiting = || keeping_data(view);
    let registry = Registry::new(view);
    let strays = waiting().flat_map(|service| strays(&registry, service, found));
    let splits = view.services().iter().filter_map(|service| {
        let (volume, other, node) = registry.split(service)?;
        let name = &service.spec.annotations.name;
        let fix = "give each a volume of its own; or, to share one, compare them in `meshctl volume ls`, scale the service with the \
                   wrong copy to 0, and give it the other with `meshctl volume choose`";
        Some(Finding::warning("volumes", format!("{name} has another volume {volume} than {other} on node {node}"), fix))
    });
    let stuck = registry.open_moves().filter(|open| !open.phase.is_undecided() && !open.error.is_empty()).map(|open| {
        let found = format!("the move of volume {} has yet to tidy up: {}", open.volumes.join(", "), open.error);
        Finding::warning("volumes", found, "bring its nodes back, or remove one that is lost with `docker node rm`")
    });
    let is_in_doubt = waiting().any(|service| registry.is_held(service))
        || view.tasks().iter().any(|task| task.restored_at.is_some() && task.keeps_data());
    let absence = absent_hosts(view).filter(|_| is_in_doubt).map(|hosts| {
        let found = format!("{hosts} did not join after the recovery, and may have later data");
        Finding::warning("volumes", found, "let each host that still exists leave and join")
    });
    let late = registry.late_files().map(|(volume, claim)| {
        let name = &claim.user.service;
        let number = claim.user.slot;
        let node = registry.hostname(volume);
        let found = format!("{name}.{number} has left {} on node {node}: {}", volume.source, claim.notice.as_deref().unwrap_or_default());
        let fix = format!(
            "keep the present copy with `meshctl service update --force {name}`, or scale to 0 and return with `meshctl volume choose \
             {name}.{number} --node {node}`"
        );
        Finding::warning("volumes", found, fix)
    });
    strays.chain(late).chain(splits).chain(stuck).chain(absence).collect()
}

fn strays(registry: &Registry, service: &Service, found: &Survey) -> Vec<Finding> {
    let name = &service.spec.annotations.name;
    let finding = |(node, volume)| {
        // Only a backup says that its own copy is the later one.
        let fix = if registry.is_held(service) {
            format!(
                "keep that copy, which may be later than the backup: `docker service update --force {name}` finds the last one used"
            )
        } else {
            format!(
                "see `meshctl volume ls`: remove that copy if it is outdated, or else take it with `meshctl volume choose {name} --node {node}`"
            )
        };
        Finding::warning(
            "volumes",
            format!("{name} does not use the data that volume {volume} has on node {node}"),
            fix,
        )
    };
    registry.strays(service, found).into_iter().map(finding).collect()
}

fn keeping_data(view: &Tables) -> impl Iterator<Item = &Arc<Service>> {
    view.services().iter().filter(|service| service.spec.keeps_data())
}
