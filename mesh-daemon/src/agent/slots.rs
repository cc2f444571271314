//! Keeps a task from starting while an earlier task of its slot has processes on this node.
//!
//! The managers cannot know that: they may have given the node up, or have forgotten the task. A slot is known by its
//! name, such as `db.1`, so the rule also holds between a removed service and a new one with its name. A stopping task
//! also holds up all that write to its [`Places`], unless its own service goes on using them here: then they are shared
//! on purpose. So does a running task whose service has left a place, where the managers cannot see that it is the same.
//! Exclusive services share no place at all.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::PathBuf;
use std::time::Duration;

use tokio::sync::watch;

use crate::model::assignment::AssignedTask;
use crate::model::container::ContainerSpec;
use crate::model::id::{ServiceId, TaskId};
use crate::model::places::Places;
use crate::model::state::TaskState;
use crate::model::task::Task;
use crate::runtime::{ContainerId, Runtime};

/// Maximum wait for the links in a path to be followed, which hangs while a share's server is away.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a task goes on waiting after its rival has gone: the managers stop a task before they assign its successor.
const RIVAL_TIMEOUT: Duration = Duration::from_secs(5);

/// The occupied slots of this node.
#[derive(Default)]
pub(super) struct Slots(watch::Sender<Occupants>);

#[derive(Default)]
struct Occupants {
    /// The slot and the places of each task that may have processes.
    slots: BTreeMap<TaskId, (String, Places)>,
    /// The tasks that are to run. These share a slot on purpose, as in a start-first update.
    wanted: BTreeSet<TaskId>,
    /// The tasks with the same service and places as a wanted one.
    carried_on: BTreeSet<TaskId>,
    /// The wanted tasks that are left behind.
    left: BTreeSet<TaskId>,
    /// The service of each wanted task, and its places as the spec spells them. Empty while none is left behind.
    spelt: BTreeMap<TaskId, (Option<ServiceId>, Places)>,
    /// The service of each [exclusive](Task::is_exclusive) task, wanted or not.
    exclusive: BTreeMap<TaskId, Option<ServiceId>>,
    /// The places of the exclusive tasks that wrote there last. They stay their service's while that goes on using them.
    held: BTreeMap<TaskId, Places>,
    /// The tasks that have ended, and whose successors the managers have yet to decide on.
    undecided: BTreeSet<TaskId>,
}

impl Occupants {
    /// A task that keeps this one out of the slot.
    fn in_the_way(&self, task: TaskId, slot: &str, places: &Places) -> Option<TaskId> {
        let mut unwanted = self.slots.iter().filter(|(other, _)| **other != task && !self.wanted.contains(other));
        let found = unwanted.find(|(other, (its_slot, its_places))| {
            its_slot == slot || (!self.carried_on.contains(other) && its_places.overlap(places))
        });
        let is_hidden = |other: &TaskId| match (self.spelt.get(&task), self.spelt.get(other)) {
            (Some((service, own)), Some((its_service, its))) => service != its_service && !own.overlap(its),
            _ => false,
        };
        let is_there =
            |other: &&TaskId| is_hidden(other) && self.slots.get(other).is_some_and(|(_, its)| its.overlap(places));
        found
            .map(|(other, _)| other)
            .or_else(|| self.left.iter().find(is_there))
            .copied()
            .or_else(|| self.rivals(task, places).next())
    }

    /// The tasks of other exclusive services that write to a place of this exclusive task.
    fn rivals(&self, task: TaskId, places: &Places) -> impl Iterator<Item = TaskId> {
        let own = self.exclusive.get(&task);
        let others = self.exclusive.iter().filter(move |(_, service)| own.is_some_and(|own| own != *service));
        others.map(|(other, _)| *other).filter(|other| {
            let held =
                self.held.get(other).filter(|_| self.carried_on.contains(other) || self.undecided.contains(other));
            self.slots.get(other).map(|(_, its)| its).or(held).is_some_and(|its| its.overlap(places))
        })
    }
}

/// The places of a container, also behind their links. `spec` stands in if the runtime has not recorded one.
pub(super) async fn places_of(runtime: &dyn Runtime, container: &ContainerId, spec: ContainerSpec) -> Places {
    let assigned = spec.places();
    let spelt = runtime.details(container, spec).await.map_or(assigned, |details| details.places);
    if !spelt.0.iter().any(|place| place.is_absolute()) {
        return spelt;
    }
    let paths = spelt.0.clone();
    let resolved = tokio::task::spawn_blocking(move || Places(paths.into_iter().flat_map(spellings).collect()));
    tokio::time::timeout(RESOLVE_TIMEOUT, resolved).await.ok().and_then(Result::ok).unwrap_or(spelt)
}

/// A place, its real path, and its inode, which a bind mount of the host shares. Nothing for what holds no data: a socket, a
/// character device, or a file of the system such as /etc/localtime.
fn spellings(place: PathBuf) -> Vec<PathBuf> {
    // With a trailing slash only a directory would be found.
    let place: PathBuf = place.components().collect();
    let real = place.is_absolute().then(|| place.canonicalize().ok()).flatten();
    let Some((real, found)) = real.and_then(|real| real.metadata().ok().map(|found| (real, found))) else {
        return vec![place];
    };
    let is_of_system = found.is_file() && (real.starts_with("/etc") || real.starts_with("/usr/share"));
    if is_of_system || found.file_type().is_socket() || found.file_type().is_char_device() {
        return Vec::new();
    }
    // No volume has a space in its name. The host's root does not count.
    let inode = real.parent().map(|_| format!("inode {} {}", found.dev(), found.ino()).into());
    [place, real].into_iter().chain(inode).collect()
}

/// The slot in the name of a task: `db.1` of `db.1.<id>`.
fn slot_of(task_name: &str) -> &str {
    task_name.rsplit_once('.').map_or(task_name, |(slot, _)| slot)
}

impl Slots {
    /// Records a task regardless of others: one that an earlier daemon has started, or that starts first.
    pub(super) fn occupy(&self, task: TaskId, name: &str, places: Places) {
        self.0.send_modify(|all| drop(all.slots.insert(task, (slot_of(name).to_owned(), places))));
    }

    /// Notes which tasks are wanted. Call it before their runners learn of the same assignments.
    pub(super) fn follow(&self, tasks: &BTreeMap<TaskId, AssignedTask>) {
        let all = || tasks.values().map(|assigned| &assigned.task);
        let wanted =
            || all().filter(|task| task.desired_state <= TaskState::Complete && !task.status.state.is_terminal());
        let use_of = |task: &Task| {
            let places = task.spec.container.places();
            (task.service_id, places.has_template().then_some(task.slot), places)
        };
        let uses: BTreeSet<_> = wanted().map(use_of).collect();
        self.0.send_modify(|occupants| {
            occupants.wanted = wanted().map(|task| task.id).collect();
            occupants.left = wanted().filter(|task| task.is_left_behind).map(|task| task.id).collect();
            let spelt = wanted().map(|task| (task.id, (task.service_id, task.spec.container.places())));
            occupants.spelt = if occupants.left.is_empty() { BTreeMap::new() } else { spelt.collect() };
            occupants.exclusive =
                all().filter(|task| task.is_exclusive()).map(|task| (task.id, task.service_id)).collect();
            occupants.held.retain(|task, _| occupants.exclusive.contains_key(task));
            let undecided =
                all().filter(|task| task.desired_state == TaskState::Running && task.status.state.is_terminal());
            occupants.undecided = undecided.map(|task| task.id).collect();
            occupants.carried_on = all().filter(|task| uses.contains(&use_of(task))).map(|task| task.id).collect();
        });
    }

    /// Occupies a slot once no unwanted task is in it. `waits` is told of each task that is in the way. A task that is
    /// not wanted itself never enters, because its successor may be there already.
    pub(super) async fn enter(&self, task: TaskId, name: &str, places: &Places, waits: impl Fn(TaskId)) {
        let (mut changes, mut told, slot) = (self.0.subscribe(), None, slot_of(name));
        let mut had_rival = false;
        loop {
            if had_rival && self.0.borrow().in_the_way(task, slot, places).is_none() {
                tokio::time::sleep(RIVAL_TIMEOUT).await;
            }
            let mut before = None;
            let has_entered = self.0.send_if_modified(|all| {
                before = all.in_the_way(task, slot, places);
                had_rival = all.rivals(task, places).next().is_some();
                let enters = before.is_none() && all.wanted.contains(&task);
                if enters {
                    all.slots.insert(task, (slot.to_owned(), places.clone()));
                    all.held.retain(|_, its| !(all.exclusive.contains_key(&task) && its.overlap(places)));
                }
                enters
            });
            if has_entered {
                return;
            }
            if let Some(before) = before.filter(|before| told.replace(*before) != Some(*before)) {
                waits(before);
            }
            // Cannot fail: `self` owns the sender.
            let _changed = changes.changed().await;
        }
    }

    /// The slot of a task that keeps this one out, and that nothing is about to stop.
    pub(super) fn lasting_rival(&self, task: TaskId, places: &Places) -> Option<String> {
        let all = self.0.borrow();
        let rival = all.rivals(task, places).find(|other| all.wanted.contains(other) && !all.left.contains(other))?;
        all.slots.get(&rival).map(|(slot, _)| slot.clone())
    }

    /// Records that a task has no processes.
    pub(super) fn release(&self, task: TaskId) {
        self.0.send_if_modified(|all| {
            let Some((_, places)) = all.slots.remove(&task) else { return false };
            all.held.extend(all.exclusive.contains_key(&task).then_some((task, places)));
            true
        });
    }
}

#[test]
fn a_place_is_known_by_its_inode_and_a_socket_is_none() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name);
    let of = |name: &str| Places(spellings(path(name).join("")));
    std::fs::write(path("disk"), "").unwrap();
    std::os::unix::fs::symlink("disk", path("link")).unwrap();
    let (disk, link) = (of("disk"), of("link"));
    std::fs::rename(path("disk"), path("moved")).unwrap();
    assert!(disk.overlap(&link) && disk.overlap(&of("moved")) && !disk.overlap(&of("other")));
    let _socket = std::os::unix::net::UnixListener::bind(path("socket")).unwrap();
    assert_eq!([of("socket").0, spellings("/etc/passwd/".into())], [[] as [PathBuf; 0], []]);
}
