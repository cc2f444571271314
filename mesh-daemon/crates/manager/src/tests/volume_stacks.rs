//! Generated histories of a stack without any label, whose services and jobs have several volumes and share some.

use mesh_model::volume::Protection;
use mesh_volume::Registry;
use proptest::prelude::*;

use super::disks::{Container, SAVES, host};
use super::volume_histories::{check_waits, config};
use super::volume_steps::Swarm;
use super::*;

const STACK: &[&str] = &[
    "db rows wal",
    "web uploads lazy",
    "worker uploads lazy",
    "proxy uploads:ro static:ro =2",
    "collect static job",
    "dump rows:ro uploads:ro dumps job",
    "redis keys saves",
    "files /srv lazy",
    "member part-{{.Task.Slot}} =2",
];

/// `S` is a service of the stack, `SPEC` its description, `V` its first source, and `N` a host.
const STEPS: &[&str] = &[
    "SPEC",
    "SPEC",
    "-S",
    "force S",
    "force S",
    "crash S",
    "write S",
    "write S",
    "choose S N",
    "move V N",
    "cut N",
    "off N",
    "drain N",
    "drain N",
    "up N",
    "up N",
    "rejoin N",
    "backup",
    "restore",
    "idle",
    "minutes 3",
];

/// Knows what the clients of each slot have been told.
#[derive(Default)]
struct Clients {
    /// By the name of a source, and then by the slot that has written.
    acknowledged: BTreeMap<String, BTreeMap<(String, u64), BTreeSet<u64>>>,
    /// The services whose node the user has named. Whatever they find there is right.
    chosen: BTreeSet<(String, String)>,
    /// Whether the managers may have forgotten a writer, or the user has placed one of the readers alone.
    are_readers_unled: bool,
    /// The starts that have been checked.
    starts: usize,
}

impl Clients {
    /// A writer finds all that it has written. Any other task finds all that one of the volume's writers has.
    fn check_starts(&mut self, swarm: &Swarm) -> Result<(), String> {
        for container @ Container { task, host, found } in &swarm.world.disks.started[self.starts..] {
            let slot = (task.service_name.clone(), task.slot);
            for (name, found) in found {
                let writers = self.acknowledged.entry(name.clone()).or_default();
                let is_whole = match writers.get(&slot).filter(|_| task.job_iteration.is_none()) {
                    Some(own) => own.is_subset(found),
                    None => writers.is_empty() || writers.values().any(|writes| writes.is_subset(found)),
                };
                // A replica that only reads has no data of its own. It follows the writers that the managers know.
                let is_unled = self.are_readers_unled && !container.writable().any(|own| own == *name);
                let is_chosen = |service: &String| self.chosen.contains(&(service.clone(), host.clone()));
                let is_chosen = is_chosen(&slot.0) || writers.keys().any(|(service, _)| is_chosen(service));
                if !is_whole && !is_unled && !is_chosen {
                    return Err(format!("{}.{} has started on {host} without some writes to {name}", slot.0, slot.1));
                }
                if container.writable().any(|own| own == *name) {
                    writers.remove(&slot);
                    writers.extend((!found.is_empty()).then(|| (slot.clone(), found.clone())));
                }
            }
        }
        self.starts = swarm.world.disks.started.len();
        Ok(())
    }

    /// What a task has written counts while the managers send it clients.
    fn acknowledge(&mut self, swarm: &Swarm) {
        let (view, disks) = (swarm.world.store.view(), &swarm.world.disks);
        let mut last = BTreeMap::new();
        last.extend(disks.started.iter().map(|it| ((it.task.service_name.clone(), it.task.slot), it)));
        for (slot, container) in last {
            let stored = view.tasks().get(container.task.id).filter(|task| !task.is_unverified);
            let has_saved =
                |task: &Task| task.spec.container.image == SAVES && task.status.state == TaskState::Shutdown;
            let counts = stored.is_some_and(|task| task.desired_state <= TaskState::Complete || has_saved(task));
            for name in container.writable().filter(|_| counts && swarm.is_reached(&container.host)) {
                let files = disks.copies.get(&(container.host.clone(), name.clone()));
                if let Some(files) = files.filter(|files| !files.writes.is_empty()) {
                    self.acknowledged.entry(name).or_default().insert(slot.clone(), files.writes.clone());
                }
            }
        }
    }

    /// Of the copies that have all writes of an existing service, the managers keep one from every prune.
    fn check_protections(&self, swarm: &Swarm) -> Result<(), String> {
        let registry = Registry::new(&swarm.world.store.view());
        let is_restored = registry.cluster().is_some_and(|cluster| cluster.recovery.is_some());
        let is_kept = |at: &str, name: &String| {
            let Some(node) = registry.nodes().iter().find(|node| host(node) == at && swarm.is_reached(at)) else {
                return true;
            };
            let protection = registry.protections(node.id, std::slice::from_ref(name)).remove(name);
            // A move spares its files by the mark beside them.
            let is_arriving = registry.open_moves().any(|open| open.to == Some(node.id));
            is_arriving || matches!(protection, Some(Protection::Latest(_))) || protection.is_some() && is_restored
        };
        for (name, writers) in self.acknowledged.iter().filter(|(name, _)| !name.starts_with('/')) {
            // A job's files go with the service that reads them.
            let is_chosen = |service: &String| {
                self.chosen
                    .iter()
                    .any(|(chosen, _)| chosen == service || (&**chosen, &**service) == ("proxy", "collect"))
            };
            let existing = writers.iter().filter(|((service, _), _)| registry.services().named(service).is_some());
            for ((service, _), writes) in existing.filter(|((service, _), _)| !is_chosen(service)) {
                let mut copies = swarm.world.disks.copies.iter().filter(|((_, own), _)| own == name);
                if !copies.any(|((at, _), files)| writes.is_subset(&files.writes) && is_kept(at, name)) {
                    return Err(format!("no copy of {name} with the writes of {service} is protected"));
                }
            }
        }
        Ok(())
    }
}

fn play(first: &[&str], history: &[(&str, &str, u8)]) -> Result<(), String> {
    let (mut swarm, mut clients, mut played) = (Swarm::new(), Clients::default(), Vec::new());
    let mut were_readers_apart = false;
    let repairs = [1, 2, 3].into_iter().flat_map(|host| [("up N", "", host), ("idle", "", 0), ("idle", "", 0)]);
    let first = first.iter().map(|spec| ("SPEC", *spec, 0));
    for (step, spec, host) in first.chain(history.iter().copied()).chain(repairs) {
        let mut words = spec.split([' ', ':']);
        let (service, source) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
        let word = |word| match word {
            "SPEC" => spec.to_owned(),
            "S" => service.to_owned(),
            "-S" => format!("-{service}"),
            "V" => source.replace("{{.Task.Slot}}", "1"),
            "N" => host.to_string(),
            _ => word.to_owned(),
        };
        let step = Vec::from_iter(step.split(' ').map(word)).join(" ");
        if swarm.play(&step).is_ok() && step.starts_with("choose") {
            clients.chosen.insert((service.to_owned(), format!("node{host}")));
        }
        let readers = swarm.world.disks.containers.values().filter(|it| it.task.service_name == "proxy");
        were_readers_apart |= BTreeSet::from_iter(readers.map(|it| &it.host)).len() > 1;
        let moves_one_reader = step.starts_with("move") && were_readers_apart;
        let forgets = ["restore", "rejoin", "-collect"].iter().any(|start| step.starts_with(start));
        clients.are_readers_unled |= forgets || moves_one_reader || step.starts_with("choose proxy");
        played.push(step);
        let checked = clients.check_starts(&swarm).and_then(|()| check_waits(&swarm.world));
        clients.acknowledge(&swarm);
        let checked = checked.and_then(|()| clients.check_protections(&swarm));
        checked.map_err(|why| format!("{why} after: {}", played.join(", ")))?;
    }
    Ok(())
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn no_task_of_a_stack_without_labels_starts_without_its_data(
        first in proptest::sample::subsequence(STACK, 2..STACK.len()).prop_shuffle(),
        history in proptest::collection::vec((proptest::sample::select(STEPS), 0..STACK.len(), 1_u8..4), 1..20),
    ) {
        // Most steps are about a service that exists.
        let spec = |step, at: usize| if step == "SPEC" { STACK[at] } else { first[at % first.len()] };
        let history = Vec::from_iter(history.into_iter().map(|(step, at, host)| (step, spec(step, at), host)));
        play(&first, &history).map_err(TestCaseError::fail)?;
    }
}
