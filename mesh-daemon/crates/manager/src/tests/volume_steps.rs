//! What can happen to a swarm with volumes, as steps in words. The tables and the generated histories play them.
//!
//! | Step | Meaning |
//! |---|---|
//! | a [description](described), `-db` | creates or updates a service, removes it |
//! | `force db`, `rollback db`, `crash db` | a forced update, a rollback, the end of its tasks |
//! | `write db` | its tasks write to their mounts |
//! | `choose db 2`, `move data 2` | the commands of `meshctl volume`; a move advances by one phase in each step |
//! | `cut 2`, `off 2`, `mute 2`, `drain 2` | a partition, a power cut, a node that answers no question, a drain |
//! | `up 2`, `lose 2`, `rejoin 2` | ends those; removes the host's node; does so, and lets it join again |
//! | `fill 2 data`, `look 2 data` | a standalone container copies files into a volume, or only opens it |
//! | `create 2 data`, `wipe 2 data` | `docker volume create` and `rm` |
//! | `rm 2 data` | says whether the node must keep the volume, as a refusal |
//! | `backup`, `restore` | of the managers' state |
//! | `idle`, `minutes 3` | time passes |

use mesh_model::cluster::Recovery;
use mesh_model::container::{MountKind, VolumeOptions};
use mesh_model::home::POLICIES;
use mesh_model::id::VolumeMoveId;
use mesh_model::node::Availability;
use mesh_model::volume::Use;
use mesh_model::volume_move::{MovePhase, VolumeMove};
use mesh_volume::{Change, Registry, Slot};

use super::disks::{LAZY, SAVES, host};
use super::homes::{policy, set};
use super::*;

/// Three hosts.
pub(super) struct Swarm {
    pub(super) world: Fixture,
    /// The node that each host believes to be, and whether it reaches the managers.
    hosts: BTreeMap<u128, (NodeId, bool)>,
    backup: Vec<u8>,
    steps: u128,
    /// By how many milliseconds the clock of a restored manager is behind.
    pub(super) skew: i64,
    /// The service that was named last.
    name: String,
}

impl Swarm {
    pub(super) fn new() -> Self {
        let hosts = (1..=3).map(|number| (number, (NodeId::from_u128(number), true))).collect();
        let mut swarm =
            Self { world: Fixture::new(3), hosts, backup: Vec::new(), steps: 10, skew: 0, name: String::new() };
        swarm.world.disks.has_reports = true;
        Replica::save(&swarm.world.store.view(), &mut swarm.backup).unwrap();
        swarm
    }

    /// Plays a step, and lets the controllers come to rest. Returns the refusal of a command.
    pub(super) fn play(&mut self, step: &str) -> Result<(), String> {
        self.steps += 1;
        self.drive_moves();
        let result = self.act(step);
        for _ in 0..4 {
            self.world.settle();
            self.world.clock.fetch_add(3000, Ordering::Relaxed);
        }
        self.world.settle();
        result
    }

    /// As [`Self::play`], but a new service goes to node 3, which the scheduler would not choose again.
    pub(super) fn begin(&mut self, step: &str) {
        [1, 2].into_iter().for_each(|node| set(&mut self.world, node, Availability::Pause));
        self.play(step).unwrap();
        [1, 2].into_iter().for_each(|node| set(&mut self.world, node, Availability::Active));
    }

    /// The slots of the service that was named last: the number of each one's host and its notice, or why it waits.
    pub(super) fn outcome(&self) -> String {
        let replicas = self.world.store.view().services().named(&self.name).and_then(|service| service.replicas());
        Vec::from_iter((1..=replicas.unwrap_or(1).max(1)).map(|slot| self.outcome_of(slot))).join(" | ")
    }

    fn outcome_of(&self, slot: u64) -> String {
        let is_own = |task: &Arc<Task>| task.service_name == self.name && task.slot == slot;
        let mut started = self.world.disks.started.iter().rev().filter(|it| is_own(&it.task));
        let live = self.world.tasks().into_iter().filter(is_own).find(|it| it.desired_state <= TaskState::Complete);
        let last = self.world.tasks().into_iter().rfind(is_own).filter(|task| task.status.state == TaskState::Rejected);
        if let Some(rejected) = last.filter(|_| live.as_ref().is_none_or(|task| task.node_id.is_none())) {
            return format!("rejected: {}", rejected.status.err);
        }
        match live.map(|task| (started.find(|it| it.task.id == task.id), task)) {
            Some((Some(it), task)) => format!("{} {}", &it.host[4..], task.notice.as_deref().unwrap_or("ok")),
            Some((None, task)) => task.status.err.clone(),
            None => "no task".to_owned(),
        }
    }

    /// Whether a host reaches the managers.
    pub(super) fn is_reached(&self, host: &str) -> bool {
        let (id, is_reached) = self.hosts[&host[4..].parse().unwrap()];
        is_reached && self.world.store.view().nodes().get(id).is_some()
    }

    fn act(&mut self, step: &str) -> Result<(), String> {
        let number = |word: &str| word.parse::<u128>().unwrap();
        match Vec::from_iter(step.split(' '))[..] {
            ["idle"] => {}
            ["minutes", count] => drop(self.world.clock.fetch_add(number(count) as i64 * 60_000, Ordering::Relaxed)),
            ["backup"] => {
                self.backup.clear();
                Replica::save(&self.world.store.view(), &mut self.backup).unwrap();
            }
            ["restore"] => self.restore(),
            [verb @ ("cut" | "off" | "mute" | "drain" | "up" | "lose" | "rejoin"), host] => {
                self.on_host(verb, number(host))
            }
            [verb @ ("fill" | "look" | "create" | "wipe"), host, volume] => {
                self.on_volume(verb, &format!("node{host}"), volume)
            }
            ["move", volume, to] => return self.begin_move(volume, self.hosts[&number(to)].0),
            ["choose", name, node] => return self.choose(name, self.hosts[&number(node)].0),
            ["rm", host, volume] => {
                let registry = Registry::new(&self.world.store.view());
                let all = registry.protections(self.hosts[&number(host)].0, &[volume.to_owned()]);
                return Err(all.get(volume).map_or_else(|| "free".to_owned(), |protection| format!("{protection:?}")));
            }
            ["force", name] => {
                let service = self.service(name)?;
                return self.world.admit(service.id, |spec| spec.task.force_update += 1);
            }
            ["rollback", name] => return self.service(name).and_then(|service| self.world.roll_back(&service)),
            ["write", name] => {
                let own = self.world.disks.containers.values().filter(|container| container.task.service_name == name);
                Vec::from_iter(own.cloned()).iter().for_each(|container| self.world.disks.write_all(container));
            }
            ["crash", name] => {
                name.clone_into(&mut self.name);
                let is_seen =
                    |id: &TaskId| self.world.running().iter().any(|it| it.id == *id && it.service_name == name);
                let reached = self.world.disks.containers.values().filter(|it| self.hosts[&number(&it.host[4..])].1);
                Vec::from_iter(reached.map(|it| it.task.id).filter(is_seen))
                    .into_iter()
                    .for_each(|id| self.world.end(id, TaskState::Failed));
            }
            _ if step.starts_with('-') => {
                let service = self.service(&step[1..])?;
                self.world.write(|tx| tx.remove::<Service>(service.id));
            }
            _ => {
                let new = described(step);
                let id = self.service(&new.annotations.name).map_or(ServiceId::from_u128(self.steps), |it| it.id);
                return self.world.admit(id, |spec| {
                    let force_update = spec.task.force_update + u64::from(step.ends_with(" force"));
                    spec.clone_from(&new);
                    spec.task.force_update = force_update;
                });
            }
        }
        Ok(())
    }

    fn service(&mut self, name: &str) -> Result<Arc<Service>, String> {
        name.clone_into(&mut self.name);
        self.world.store.view().services().named(name).cloned().ok_or_else(|| "no such service".to_owned())
    }

    fn choose(&mut self, name: &str, node: NodeId) -> Result<(), String> {
        let (service, view) = (self.service(name)?, self.world.store.view());
        let (mut registry, slot) = (Registry::new(&view), Slot::of_service(&service, 1).ok_or("no slot")?);
        let stopped = registry.choose_node(
            &slot,
            view.nodes().get(node).ok_or("no such node")?,
            &self.world.disks.survey(&view),
        )?;
        let changes = registry.take_changes();
        self.world.write(|tx| {
            Change::apply_all(&changes, tx)?;
            stopped.iter().try_for_each(|id| tx.modify::<Task>(*id, |task| task.desired_state = TaskState::Shutdown))
        });
        Ok(())
    }

    fn on_host(&mut self, verb: &str, number: u128) {
        let (name, (id, is_reached)) = (format!("node{number}"), self.hosts[&number]);
        let view = self.world.store.view();
        if matches!(verb, "off" | "lose" | "rejoin") {
            self.world.disks.containers.retain(|_, it| it.host != name);
        }
        match verb {
            "mute" => drop(self.world.disks.mute.insert(name)),
            "lose" | "rejoin" => {
                let new = Node { id: NodeId::from_u128(self.steps), ..node(number) };
                let old = view.nodes().iter().find(|it| host(it) == name).map(|node| node.id);
                self.world.write(|tx| {
                    old.into_iter().try_for_each(|old| tx.remove::<Node>(old))?;
                    if verb == "rejoin" { tx.create(new.clone()) } else { Ok(()) }
                });
                self.hosts.insert(number, (new.id, true));
            }
            _ => {
                self.hosts.insert(number, (id, verb == "up" || verb == "drain" && is_reached));
                self.world.disks.mute.remove(&name);
                let availability = if verb == "drain" { Availability::Drain } else { Availability::Active };
                if view.nodes().get(id).is_some() && matches!(verb, "up" | "drain") {
                    self.world.write(|tx| tx.modify::<Node>(id, |it| it.spec.availability = availability));
                }
            }
        }
        self.connect();
    }

    /// Gives the nodes the states of their hosts. Those that are ready report the containers that they have lost.
    fn connect(&mut self) {
        let (view, now) = (self.world.store.view(), self.world.now());
        let is_ready = |id: NodeId| self.hosts.values().any(|it| *it == (id, true));
        let (disks, mut lost) = (&self.world.disks, Vec::new());
        for task in view.tasks().iter().filter(|it| it.status.state.is_on_node() && it.node_id.is_some_and(is_ready)) {
            lost.extend((disks.has_started(task) && !disks.containers.contains_key(&task.id)).then_some(task.id));
        }
        self.world.write(|tx| {
            for node in view.nodes().iter().filter(|it| is_ready(it.id) != (it.status.state == NodeState::Ready)) {
                let state = if is_ready(node.id) { NodeState::Ready } else { NodeState::Down };
                tx.modify::<Node>(node.id, |it| it.status.state = state)?;
            }
            lost.iter().try_for_each(|id| {
                tx.modify::<Task>(*id, |it| (it.status.state, it.status.timestamp) = (TaskState::Failed, now))
            })
        });
        self.world.disks.follow(&self.world.store.view());
    }

    fn on_volume(&mut self, verb: &str, host: &str, volume: &str) {
        let (stamp, disks) = (Registry::new(&self.world.store.view()).stamp(None), &mut self.world.disks);
        let files = disks.files(host, volume);
        if matches!(verb, "fill" | "look") {
            files.mark.add(Use { stamp, ..Use::default() });
        }
        match verb {
            "create" => files.mark.is_created = files.writes.is_empty(),
            "fill" => disks.write(host, volume),
            "wipe" => drop(disks.copies.remove(&(host.to_owned(), volume.to_owned()))),
            _ => {}
        }
        // The container is a write to the store.
        let steps = self.steps.to_string();
        self.world.write(|tx| {
            tx.modify::<Cluster>(ClusterId::from_u128(1), |it| it.spec.annotations.name.clone_from(&steps))
        });
    }

    fn restore(&mut self) {
        self.world.replica.restore(&self.backup[..]).unwrap();
        self.world.clock.fetch_sub(self.skew, Ordering::Relaxed);
        let at = self.world.now() + Duration::from_nanos(self.steps as u64);
        let recovery = Recovery { at, former_managers: Vec::new(), newer_nodes: Vec::new() };
        self.world.write(|tx| tx.modify::<Cluster>(ClusterId::from_u128(1), |it| it.recovery = Some(recovery.clone())));
        super::homes::restore(&mut self.world);
        self.connect();
        self.world.new_leader();
    }

    fn begin_move(&mut self, volume: &str, to: NodeId) -> Result<(), String> {
        let view = self.world.store.view();
        let registry = Registry::new(&view);
        let is_own = |it: &&Arc<mesh_model::volume::Volume>| registry.current_claims(it).any(|it| it.state.is_held());
        let from = view.volumes().by_name(volume).find(is_own).ok_or("no such volume")?.node;
        let new = registry.new_move(VolumeMoveId::from_u128(self.steps), volume, from, Some(to))?;
        self.world.write(|tx| tx.create(new.clone()));
        Ok(())
    }

    /// What the leader's driver and the two nodes do.
    fn drive_moves(&mut self) {
        let view = self.world.store.view();
        let reached =
            |id: NodeId| view.nodes().get(id).filter(|it| it.status.state == NodeState::Ready).map(|it| host(it));
        for before in view.volume_moves().iter().filter(|it| !it.phase.is_final()) {
            let (mut after, copies) = (VolumeMove::clone(before), &mut self.world.disks.copies);
            let keys = |host: &String| Vec::from_iter(before.volumes.iter().map(|name| (host.clone(), name.clone())));
            let is_taken = |host| keys(host).iter().any(|key| copies.get(key).is_some_and(|it| !it.writes.is_empty()));
            match (before.phase, &reached(before.from), &before.to.and_then(reached)) {
                (MovePhase::Copying | MovePhase::Syncing, _, Some(to)) if is_taken(to) => {
                    after.fail("clash".to_owned())
                }
                (MovePhase::Copying, Some(_), Some(_)) => (after.phase, after.attempt) = (MovePhase::Copied, 1),
                (MovePhase::Syncing, Some(from), Some(to)) => {
                    for (from, to) in keys(from).iter().zip(keys(to)) {
                        copies.insert(to, copies.get(from).cloned().unwrap_or_default());
                    }
                    (after.phase, after.inodes) = (MovePhase::Installed, vec![1]);
                }
                (MovePhase::Retiring, Some(from), _) => {
                    copies.retain(|key, _| !keys(from).contains(key));
                    after.phase = MovePhase::Done;
                }
                (MovePhase::Undoing, _, Some(to)) => {
                    copies.retain(|key, _| !keys(to).contains(key) || before.inodes.is_empty());
                    after.phase = MovePhase::Failed;
                }
                _ => continue,
            }
            self.world.write(|tx| tx.update(after.clone()));
        }
    }
}

/// A service from a line: its name, its volumes and directories (`NAME:ro` is read-only, `NAME=PATH` has a directory or disk), its
/// [image](super::disks::LAZY), and `wait`, `move`, `ignore`, `job`, `global`, `force`, `=N` for the replicas, `@N` for a constraint.
fn described(line: &str) -> ServiceSpec {
    let mut words = line.split(' ');
    let mut spec = ServiceSpec { annotations: Annotations::named(words.next().unwrap()), ..ServiceSpec::default() };
    for word in words {
        match word.split_at(1) {
            ("=", number) => replicas(number.parse().unwrap())(&mut spec),
            ("@", number) => spec.task.placement.constraints = vec![format!("node.hostname==node{number}")],
            _ if word == "job" => spec.mode = ServiceMode::ReplicatedJob { max_concurrent: 1, total_completions: 1 },
            _ if word == "global" => spec.mode = ServiceMode::Global,
            _ if POLICIES.contains(&word) => policy(word)(&mut spec),
            _ if [LAZY, SAVES].contains(&word) => image(word)(&mut spec),
            _ if word == "force" => {}
            _ => {
                let kind = if word.starts_with('/') { MountKind::Bind } else { MountKind::Volume };
                let name = word.strip_suffix(":ro").unwrap_or(word);
                let (source, device) = name.split_once('=').map_or((name, None), |(name, it)| (name, Some(it)));
                let volume = device.map(|device| {
                    let options = [("o", if device.starts_with("/dev/") { "rw" } else { "bind" }), ("device", device)]
                        .map(|(key, value)| (key.to_owned(), value.to_owned()));
                    VolumeOptions { driver_options: options.into_iter().collect(), ..VolumeOptions::default() }
                });
                let mount = Mount {
                    kind,
                    source: source.to_owned(),
                    volume,
                    read_only: word.ends_with(":ro"),
                    target: format!("/mnt/{source}"),
                    ..Mount::default()
                };
                spec.task.container.mounts.push(mount);
            }
        }
    }
    spec
}
