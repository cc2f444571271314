//! Generated histories of one database, checked against the invariants of docs/design/volumes.md. The simulated disks know which copy
//! has each write.

use proptest::prelude::*;

use super::disks::Container;
use super::volume_steps::Swarm;
use super::*;

/// `DB` is the database's present name, `N` a host, and `LABEL` its policy.
const STEPS: &[&str] = &[
    "rename",
    "DB data LABEL",
    "DB data LABEL =0",
    "DB data LABEL @N",
    "DB data LABEL @N force",
    "force DB",
    "rollback DB",
    "crash DB",
    "choose DB N",
    "move data N",
    "cut N",
    "off N",
    "drain N",
    "up N",
    "up N",
    "rejoin N",
    "look N data",
    "backup",
    "restore",
    "idle",
    "minutes 3",
];

/// Knows what the database's clients have been told.
#[derive(Default)]
struct Clients {
    acknowledged: BTreeSet<u64>,
    /// The task that serves them.
    server: Option<TaskId>,
    /// The hosts that the user has named since the last start.
    chosen: BTreeSet<String>,
    /// The starts that have been checked.
    starts: usize,
}

impl Clients {
    /// Invariants 1 and 2.
    fn check_starts(&mut self, world: &Fixture) -> Result<(), String> {
        for Container { task, host, found, .. } in &world.disks.started[self.starts..] {
            let found = &found["data"];
            // Who chooses a host without files has chosen an empty start.
            let is_empty = |host: &String| {
                world.disks.copies.get(&(host.clone(), "data".to_owned())).is_none_or(|it| it.writes.is_empty())
            };
            let is_chosen = self.chosen.contains(host) || found.is_empty() && self.chosen.iter().any(is_empty);
            let is_excused = is_chosen || !task.keeps_data() && task.notice.is_some();
            if !self.acknowledged.is_subset(found) && !is_excused {
                return Err(format!("{} has started on {host} without some writes", task.service_name));
            }
            (self.acknowledged, self.server) = (found.clone(), Some(task.id));
        }
        self.starts = world.disks.started.len();
        let hosts =
            Vec::from_iter(world.disks.containers.values().filter(|it| it.task.is_exclusive()).map(|it| &it.host));
        if BTreeSet::from_iter(&hosts).len() < hosts.len() { Err("a copy has two writers".to_owned()) } else { Ok(()) }
    }

    /// Every container writes, also one that is cut off. A task that gets clients again after a restore counts as chosen.
    fn write(&mut self, world: &mut Fixture) {
        let view = world.store.view();
        for Container { task, host, .. } in Vec::from_iter(world.disks.containers.values().cloned()) {
            let stored = view.tasks().get(task.id).filter(|it| it.desired_state == TaskState::Running);
            world.disks.write(&host, "data");
            if self.server == Some(task.id) || stored.is_some_and(|it| it.restored_at.is_some() && !it.is_unverified) {
                (self.acknowledged, self.server) = (world.disks.files(&host, "data").writes.clone(), Some(task.id));
            }
        }
    }
}

/// Invariant 4. Constraints that no node meets are not about data.
pub(super) fn check_waits(world: &Fixture) -> Result<(), String> {
    let is_waiting = |it: &Arc<Task>| it.status.state == TaskState::Pending && it.desired_state <= TaskState::Running;
    let mut errors = world.tasks().into_iter().filter(is_waiting).map(|it| it.status.err.clone());
    let is_told =
        |it: &String| ["`meshctl ", "`docker ", "no suitable node"].iter().any(|command| it.contains(command));
    errors.find(|it| !is_told(it)).map_or(Ok(()), |it| Err(format!("a wait names no command: {it:?}")))
}

/// Returns the hosts on which the database has started. With `is_shaken`, each step has another leader, and all clocks are wrong.
fn play(history: &[(&str, u8)], label: &str, is_shaken: bool) -> Result<Vec<String>, String> {
    let (mut swarm, mut clients, mut played) = (Swarm::new(), Clients::default(), Vec::new());
    if is_shaken {
        (swarm.skew, swarm.world.behind) = (-3_600_000, Duration::from_hours(24));
    }
    let repairs = [1, 2, 3].into_iter().flat_map(|host| [("up N", host), ("idle", 0), ("idle", 0)]);
    for (step, host) in [("DB data LABEL", 0)].into_iter().chain(history.iter().copied()).chain(repairs) {
        let view = swarm.world.store.view();
        let name = view.services().iter().next().map_or("db", |it| &it.spec.annotations.name);
        let heir = format!("{} data LABEL", if name == "db" { "pg" } else { "db" });
        for step in if step == "rename" { vec!["-DB", &heir] } else { vec![step] } {
            let step = step.replace("DB", name).replace(" LABEL", label).replace('N', &host.to_string());
            let host = format!("node{host}");
            let has_files = swarm
                .world
                .disks
                .copies
                .get(&(host.clone(), "data".to_owned()))
                .is_some_and(|it| !it.writes.is_empty());
            // A constraint can choose a copy. It chooses an empty start only over the hosts that a restored swarm does not hear.
            let is_deaf = view.cluster().unwrap().recovery.is_some()
                && view.nodes().iter().any(|it| it.status.state != NodeState::Ready);
            if swarm.play(&step).is_ok() && (step.starts_with("choose") || step.contains('@') && (has_files || is_deaf))
            {
                clients.chosen.insert(host);
            }
            played.push(step);
            let before = clients.starts;
            let checked = clients.check_starts(&swarm.world).and_then(|()| check_waits(&swarm.world));
            checked.map_err(|why| format!("{why} after: {}", played.join(", ")))?;
            clients.chosen.retain(|host| swarm.world.disks.started[before..].iter().all(|it| it.host != *host));
            clients.write(&mut swarm.world);
            if is_shaken {
                swarm.world.new_leader();
            }
        }
    }
    let hosts = swarm.world.disks.started.iter().map(|it| it.host.clone()).collect();
    check_way_out(&mut swarm).map_err(|why| format!("{why} after: {}", played.join(", "))).map(|()| hosts)
}

/// The command that every wait names does end it.
fn check_way_out(swarm: &mut Swarm) -> Result<(), String> {
    let view = swarm.world.store.view();
    let Some(service) = view.services().iter().find(|it| it.replicas() == Some(1)) else { return Ok(()) };
    for host in 1..=3 {
        if swarm.world.running().is_empty()
            && swarm.play(&format!("choose {} {host}", service.spec.annotations.name)).is_err()
        {
            let _ = swarm.play(&format!("rejoin {host}"));
            let _ = swarm.play(&format!("choose {} {host}", service.spec.annotations.name));
        }
    }
    if swarm.world.running().is_empty() { Err(format!("no choice ends {:?}", swarm.world.states())) } else { Ok(()) }
}

/// `PROPTEST_RNG_SEED` and `PROPTEST_CASES` choose other histories.
pub(super) fn config() -> ProptestConfig {
    use proptest::test_runner::RngSeed;
    let default = ProptestConfig::default();
    let rng_seed = if default.rng_seed == RngSeed::Random { RngSeed::Fixed(1) } else { default.rng_seed };
    ProptestConfig { failure_persistence: None, rng_seed, ..default }
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn no_history_loses_a_write_unless_the_user_has_chosen_that(
        history in proptest::collection::vec((proptest::sample::select(STEPS), 1_u8..4), 1..16),
        label in proptest::sample::select(&["", " wait"][..]),
    ) {
        let hosts = play(&history, label, false).map_err(TestCaseError::fail)?;
        prop_assert_eq!(hosts, play(&history, label, true).map_err(TestCaseError::fail)?, "invariant 3: {:?}", history);
    }

    #[test]
    fn with_move_no_history_loses_a_write_without_a_notice(
        history in proptest::collection::vec((proptest::sample::select(STEPS), 1_u8..4), 1..16),
    ) {
        play(&history, " move", false).map_err(TestCaseError::fail)?;
    }
}
