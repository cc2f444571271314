//! Cuts every change of membership after every step, and again during the recovery. The files are real. Each holds the generation
//! that wrote it, and [`World`] stands in for the components, the leader and an operator who unlocks.

use std::fs;
use std::path::PathBuf;

use super::files::SwarmFiles;
use super::intent::Intent;
use super::plan::{Autolock, Daemon, File, ManagerState, MemberFacts, NodeStep, Resignation, RoleStep, Session, Step};
use super::{Owner, reconcile};
use crate::model::node::Role;
use crate::node::error::NodeError;

/// What survives a crash, besides the files.
#[derive(Clone, Debug, Default, PartialEq)]
struct Durable {
    has_tasks: bool,
    /// The unlock key of each backup; 0 for none.
    backups: Vec<u8>,
    seal: u8,
    data_keys: u8,
    /// The data key of the log, counted from the oldest.
    log_key: u8,
    /// The swarm's side.
    unlock_key: u8,
    vote: Option<u64>,
    is_removed: bool,
}

struct World {
    folder: tempfile::TempDir,
    files: SwarmFiles,
    durable: Durable,
    member: Option<MemberFacts>,
    /// The daemon crashes after this many more steps.
    steps_left: usize,
}

impl World {
    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn read(&self, name: &str) -> Option<String> {
        fs::read_to_string(self.path(name)).ok()
    }

    fn write(&self, name: &str, text: &str) {
        fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
        fs::write(self.path(name), text).unwrap();
    }

    /// All names with their content.
    fn listing(&self) -> String {
        let names = fs::read_dir(self.folder.path()).unwrap().map(|entry| entry.unwrap().file_name());
        let mut names: Vec<_> = names.map(|name| name.into_string().unwrap()).collect();
        names.sort();
        let shown = |name: &String| format!("{name} {}", self.read(name).unwrap_or_default()).trim().to_owned();
        names.iter().map(shown).collect::<Vec<_>>().join(", ")
    }

    fn stage(&self, files: &[(File, &str)]) {
        let staging = self.files.stage().unwrap();
        files.iter().for_each(|(file, text)| fs::write(staging.path(*file), text).unwrap());
        staging.commit().unwrap();
    }

    fn resume(&mut self) {
        let [keys, roots, settings] = ["node.pem", "roots.pem", "node.json"].map(|name| self.read(name).expect(name));
        assert!(roots == keys && settings.starts_with(&keys), "files of two memberships: {}", self.listing());
        self.member = Some(MemberFacts {
            certificate: Role::Manager,
            record: None,
            session: Session::None,
            is_dismissed: false,
            raft_id: settings.split_once(' ').and_then(|(_, raft_id)| raft_id.split(' ').next()?.parse().ok()),
            manager: ManagerState::Stopped,
            resignation: Resignation::Due,
            has_backups: false,
            is_sealed: false,
            has_old_keys: false,
            autolock: None,
        });
    }

    /// What the leader and the running manager tell the member.
    fn inform(&mut self) {
        let (Some(member), Durable { vote, is_removed, .. }) = (&mut self.member, &mut self.durable) else { return };
        if member.resignation == Resignation::Running {
            member.resignation = Resignation::Done;
        }
        member.autolock = (member.manager == ManagerState::Running).then_some(Autolock::Applied);
        if *is_removed {
            member.session = Session::RemovedByUser;
            return;
        }
        member.certificate = if vote.is_some() { Role::Manager } else { Role::Worker };
        (member.session, member.record) = (Session::Open, Some((member.certificate, *vote)));
    }

    fn apply_to_role(&mut self, step: RoleStep) {
        let (generation, log) = (self.read("node.pem").unwrap(), self.read("raft.redb"));
        let (path, settings) = (self.path("raft.redb"), self.read("node.json").unwrap());
        let (member, durable) = (self.member.as_mut().unwrap(), &mut self.durable);
        match step {
            RoleStep::StartManager(raft_id) => {
                let own = if member.raft_id == Some(raft_id) { settings } else { format!("{generation} {raft_id}") };
                assert!(log.is_some() || member.raft_id.is_none(), "the log is missing");
                assert!(log.is_none_or(|log| log == own), "the log is not that of the settings");
                fs::write(path, own).unwrap();
                member.manager = ManagerState::Running;
            }
            RoleStep::StopManager => (member.manager, member.autolock) = (ManagerState::Stopped, None),
            RoleStep::SaveRaftId(raft_id) => {
                member.raft_id = raft_id;
                self.write("node.json", &raft_id.map_or(generation.clone(), |id| format!("{generation} {id}")));
            }
            RoleStep::Resign => (member.resignation, durable.vote) = (Resignation::Running, None),
            RoleStep::BackUp => {
                assert_eq!(durable.seal, durable.unlock_key, "a backup before the seal");
                durable.backups.retain(|key| *key != durable.unlock_key);
                durable.backups.push(durable.unlock_key);
                member.autolock = None;
            }
            RoleStep::RemoveBackups => durable.backups.clear(),
            RoleStep::RemoveUnencryptedBackups => durable.backups.retain(|key| *key != 0),
            RoleStep::Seal => {
                assert!(!durable.backups.contains(&0), "sealed beside an unencrypted backup");
                (durable.seal, durable.data_keys) = (durable.unlock_key, durable.data_keys + 1);
            }
            RoleStep::Unseal => {
                assert!(log.is_none() || durable.unlock_key == 0, "open keys beside the log of a locked swarm");
                durable.seal = 0;
            }
            RoleStep::Reencrypt => durable.log_key = durable.data_keys,
            RoleStep::DropOldKeys => {
                assert_eq!(durable.log_key, durable.data_keys, "the key of the log is dropped");
                (durable.log_key, durable.data_keys) = (0, 0);
            }
        }
    }

    /// Starts the daemon, and runs it until all is done or `steps` are applied. Returns whether it has crashed.
    async fn run(&mut self, steps: usize) -> bool {
        (self.member, self.steps_left) = (None, steps);
        for _ in 0..4 {
            if reconcile(self).await.is_err() {
                return true;
            }
            self.inform();
        }
        reconcile(self).await.is_err()
    }
}

impl Owner for World {
    fn files(&self) -> &SwarmFiles {
        &self.files
    }

    fn daemon(&self) -> Daemon {
        let (Some(member), durable) = (self.member.clone(), &self.durable) else { return Daemon::Stopped };
        let autolock = member.autolock.map(|applied| match durable.unlock_key {
            key if key == durable.seal => applied,
            0 => Autolock::Disabled,
            _ => Autolock::NewKey,
        });
        let (has_backups, is_sealed) = (!durable.backups.is_empty(), durable.seal != 0);
        Daemon::Member(MemberFacts { has_backups, is_sealed, has_old_keys: durable.data_keys > 0, autolock, ..member })
    }

    async fn apply(&mut self, step: Step) -> Result<(), NodeError> {
        self.steps_left = self.steps_left.checked_sub(1).ok_or(NodeError::Stopping)?;
        match step {
            Step::File(step) => self.files.apply(step).unwrap(),
            Step::Role(step) => self.apply_to_role(step),
            Step::Node(NodeStep::Resume) => self.resume(),
            Step::Node(NodeStep::Stop | NodeStep::Depart) => self.member = None,
            Step::Node(NodeStep::RemoveWorkloads) => self.durable.has_tasks = false,
            Step::Node(NodeStep::Dismiss) => {
                (self.member.as_mut().unwrap().is_dismissed, self.durable.has_tasks) = (true, false);
            }
        }
        Ok(())
    }
}

/// A node with tasks, whose files are these.
fn world(files: &str, durable: Durable) -> World {
    // In memory, because thousands of runs each sync their files.
    let folder = tempfile::tempdir_in("/dev/shm").unwrap();
    let (swarm_files, durable) = (SwarmFiles::new(folder.path().to_owned()), Durable { has_tasks: true, ..durable });
    let world = World { folder, files: swarm_files, durable, member: None, steps_left: 0 };
    for file in files.split_terminator(", ") {
        let (name, text) = file.split_once(' ').unwrap_or((file, ""));
        world.write(name, text);
    }
    world
}

const OUTSIDE: &str = "intent.settled";
const WORKER: &str = "intent.settled, node.json old, node.pem old, roots.pem old";
const MANAGER: &str = "intent.settled, node.json old 5, node.pem old, raft.redb old 5, roots.pem old";
const NEW_MANAGER: &str = "intent.settled, node.json new 6, node.pem new, raft.redb new 6, roots.pem new";
const NEW_FILES: [(File, &str); 4] =
    [(File::Keys, "new"), (File::Roots, "new"), (File::Settings, "new 6"), (File::Log, "new 6")];

/// Requires that `files` and `durable` are the outcome, wherever the daemon crashes, and wherever it crashes again.
async fn check(begin: impl Fn() -> World, files: &str, durable: Durable) {
    for first in 0.. {
        for second in 0.. {
            let mut world = begin();
            let (is_cut, is_cut_again) = (world.run(first).await, world.run(second).await);
            assert!(!world.run(100).await, "cut after {first} and {second} steps, it does not converge");
            assert_eq!((&*world.listing(), &world.durable), (files, &durable), "cut after {first} and {second} steps");
            match (is_cut, is_cut_again) {
                (false, _) => return assert!(first > 1, "nothing was cut"),
                (true, false) => break,
                (true, true) => {}
            }
        }
    }
}

fn worker() -> Durable {
    Durable { has_tasks: true, ..Durable::default() }
}

fn manager(raft_id: u64, unlock_key: u8) -> Durable {
    Durable { vote: Some(raft_id), backups: vec![unlock_key], seal: unlock_key, unlock_key, ..worker() }
}

fn after(files: &'static str, durable: Durable, command: impl Fn(&World)) -> impl Fn() -> World {
    move || {
        let world = world(files, durable.clone());
        command(&world);
        world
    }
}

#[tokio::test]
async fn a_join_converges_and_drops_what_an_earlier_membership_has_left() {
    let join = |world: &World| world.stage(&[(File::Keys, "new"), (File::Roots, "new"), (File::Settings, "new")]);
    let left = "assignments.json old, raft.redb old 5";
    let joined = WORKER.replace("old", "new");
    check(after(left, Durable { backups: vec![0], ..worker() }, join), &joined, worker()).await;
}

#[tokio::test]
async fn init_and_both_recoveries_converge_and_stop_nothing() {
    for files in [OUTSIDE, MANAGER, "node.pem damaged, broken/node.pem older"] {
        check(after(files, manager(6, 0), |world| world.stage(&NEW_FILES)), NEW_MANAGER, manager(6, 0)).await;
    }
    let force = |world: &World| world.stage(&[(File::Settings, "old 5 moved"), (File::Log, "old 5 moved")]);
    check(after(MANAGER, manager(5, 1), force), &MANAGER.replace('5', "5 moved"), manager(5, 1)).await;
}

#[tokio::test]
async fn a_command_that_has_not_stored_its_intent_changes_nothing() {
    let begin = |world: &World| world.write("staged/node.pem", "new");
    check(after(MANAGER, manager(5, 0), begin), MANAGER, manager(5, 0)).await;
}

#[tokio::test]
async fn promotion_and_demotion_converge() {
    let promoted = Durable { backups: Vec::new(), seal: 0, ..manager(5, 1) };
    check(|| world(WORKER, promoted.clone()), MANAGER, manager(5, 1)).await;
    let demoted = Durable { vote: None, ..manager(5, 1) };
    check(|| world(MANAGER, demoted.clone()), WORKER, Durable { unlock_key: 1, ..worker() }).await;
    // Both, while the node was down.
    check(|| world(MANAGER, manager(7, 1)), &MANAGER.replace('5', "7"), manager(7, 1)).await;
}

#[tokio::test]
async fn a_leave_converges_without_the_vote_and_with_the_backups() {
    let left = Durable { has_tasks: false, vote: None, ..manager(5, 0) };
    check(after(MANAGER, manager(5, 0), |world| world.files.store(Intent::Resigning).unwrap()), OUTSIDE, left).await;
    let leave = |world: &World| world.files.store(Intent::Leaving).unwrap();
    check(after(WORKER, worker(), leave), OUTSIDE, Durable::default()).await;
}

#[tokio::test]
async fn a_removed_node_converges_without_tasks_and_secrets_and_may_be_taken_back() {
    let removed = Durable { is_removed: true, vote: None, ..manager(5, 1) };
    let gone = Durable { is_removed: true, unlock_key: 1, ..Durable::default() };
    check(|| world(MANAGER, removed.clone()), &WORKER.replace("settled", "removed"), gone).await;
    let mut restored = world(&WORKER.replace("settled", "removed"), worker());
    restored.run(100).await;
    assert_eq!(restored.listing(), WORKER);
}

#[tokio::test]
async fn every_change_of_the_unlock_key_converges() {
    for (before, now, backups) in [(0, 1, vec![1]), (1, 2, vec![1, 2]), (1, 0, vec![1, 0])] {
        let changed = Durable { unlock_key: now, ..manager(5, before) };
        check(|| world(MANAGER, changed.clone()), MANAGER, Durable { backups, ..manager(5, now) }).await;
    }
}

#[tokio::test]
async fn an_interrupted_restore_of_an_earlier_version_leaves_the_old_files_or_the_whole_backup() {
    let without_intent = |files: &str| files.replace("intent.settled, ", "");
    let old = without_intent(MANAGER);
    for (files, raft_id, expected) in [
        (old.replace("node.", "moving/node."), 5, &old),
        (format!("node.json new 6, broken/{}", old.replace(", ", ", broken/")), 5, &old),
        (without_intent(NEW_MANAGER) + ", replaced/node.pem old", 6, &without_intent(NEW_MANAGER)),
    ] {
        check(|| world(&files, manager(raft_id, 0)), expected, manager(raft_id, 0)).await;
    }
}
