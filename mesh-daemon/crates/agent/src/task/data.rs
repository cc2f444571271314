//! Keeps a task from starting without its slot's data, and tells the managers which of its mounts hold files.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use mesh_base::report::chain;
use mesh_model::container::ContainerSpec;
use mesh_model::expansion::expand_spec;
use mesh_model::home::{DATA_LABELS, VOLUMES_LABEL};
use mesh_model::reason::{Advice, Reason};
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_model::template::TemplateContext;
use mesh_model::volume::{Contents, Rank, Use};
use mesh_runtime::{Exit, volume_marks};
use tokio::sync::watch;

use super::{TaskCommand, TaskContext, TaskOutcome, TaskRunner};
use crate::ledger::{DataMounts, Ending, Lack, Loss, Run, Watch};

/// The pause between two looks for missing data.
const DATA_INTERVAL: Duration = Duration::from_secs(2);

impl TaskRunner {
    /// Waits while the task's volumes lack data that its service had, and says so in this state. A failure would use up restart
    /// attempts. Called before the runtime creates and fills the volumes, and again before the start.
    pub(super) async fn until_data(&mut self, state: TaskState) -> Result<(), TaskOutcome> {
        let mut told = None;
        loop {
            let task = &self.assigned()?.task;
            if task.restored_at.is_some() {
                // It may have ended long ago, and its data have moved: only the managers may place a successor.
                return Err(TaskOutcome::error(TaskState::Failed, "was not running after a restore".to_owned()));
            }
            let force = format!("run `docker service update --force {}`", task.service_name);
            let Some(loss) = self.check_data(task).await else { return self.check_shares(task) };
            let give_up = if task.slot == 0 {
                format!("or set the label {VOLUMES_LABEL}=move to start without it")
            } else {
                let node = self.shared.announcement.borrow().description.hostname.clone();
                format!(
                    "or start without it by `meshctl volume choose {}.{} --node {node}`",
                    task.service_name, task.slot
                )
            };
            let fix = match loss.how {
                Lack::Disk(_) => format!("mount that, {give_up}"),
                Lack::Access(_) => format!("repair that, {give_up}"),
                Lack::Directory | Lack::Files => format!("restore the data and {force}, {give_up}"),
                Lack::Confirmation => format!("once all are, {force}"),
            };
            let why = Advice { found: loss.to_string(), fix };
            if told.as_ref() != Some(&why) {
                self.put(state.max(task.status.state), "preparing", Some(Reason::WaitsForData(why.clone())), 0);
                told = Some(why);
            }
            if let Ok(end) = tokio::time::timeout(DATA_INTERVAL, self.until_shutdown_desired()).await {
                return Err(end);
            }
        }
    }

    /// The loss that the task must wait for. One that it [does not wait for](waits_for_loss) gives a notice. So does one since a removal of
    /// the service, which is how users start afresh, unless a disk is missing or cannot be read.
    pub(super) async fn check_data(&mut self, task: &Task) -> Option<Loss> {
        let mounts = data_mounts(&self.shared, task)?;
        let mut losses = self.shared.ledger.losses(&mounts).await;
        let is_own = |loss: &Loss| loss.service == mounts.service;
        let must_wait = |loss: &Loss| is_own(loss) || matches!(loss.how, Lack::Disk(_) | Lack::Access(_));
        if let Some(at) = losses.iter().position(|loss| waits_for_loss(task) && must_wait(loss)) {
            return Some(losses.swap_remove(at));
        }
        losses.retain(|loss| !matches!(loss.how, Lack::Access(_) | Lack::Confirmation));
        if let Some(loss) = losses.iter().find(|loss| task.is_exclusive() || is_own(loss)) {
            self.notice.get_or_insert(format!("started without its data: {loss}"));
        }
        self.contents.send_replace(self.shared.ledger.contents(&mounts).await);
        None
    }

    /// Rejects a task whose slot has its data on a network file system that this node lacks. Another node may have it.
    fn check_shares(&self, task: &Task) -> Result<(), TaskOutcome> {
        let contents = self.contents.borrow();
        let is_local =
            |target: &String| task.clearance.shares.contains(target) && contents.get(target) != Some(&Contents::Shared);
        let Some(mount) = task.data_mounts().find(|mount| is_local(&mount.target)) else { return Ok(()) };
        let choice = format!("meshctl volume choose {}.{} --node NODE", task.service_name, task.slot);
        let why = format!(
            "its data is on a network file system, and {} is not on this node: mount that here, or start without it by `{choice}`",
            mount.source
        );
        Err(TaskOutcome::error(TaskState::Rejected, why))
    }

    /// Records what a container has left that ended while no daemon watched it. After a power cut the time of its end is unknown.
    pub(super) async fn record_unwatched(&self, task: &Task, exit: &Exit) {
        let Some(mounts) = data_mounts(&self.shared, task).filter(|mounts| !mounts.mounts.is_empty()) else { return };
        let created = self.created_at().await;
        let run = Run { created, ended: Some(if exit.error.is_some() { created } else { exit.at }) };
        let watch = Watch::new(&self.shared.ledger, &mounts, run).await;
        self.contents.send_replace(watch.finish(Ending::Sudden).await);
    }

    /// If the runtime does not say, all files count as the container's.
    async fn created_at(&self) -> Timestamp {
        let Some(container) = &self.container else { return Timestamp::MIN };
        self.shared.runtime.inspect(container).await.map_or(Timestamp::MIN, |status| status.created)
    }

    /// Writes the task's stamp beside each volume that it can write to. A failure leaves the copy unmarked, which is safe.
    pub(super) async fn mark_volumes(&self, task: &Task) {
        let of_container = || task.spec.container.shared_writable_mounts().cloned().collect();
        let mounts = task
            .service_id
            .map_or_else(of_container, |_| data_mounts(&self.shared, task).map(|it| it.mounts).unwrap_or_default());
        let rank = Rank::of(task.is_exclusive(), task.job_iteration.is_some());
        let user = Use { service: task.service_name.clone(), slot: task.slot, rank, stamp: task.stamp.clone() };
        for mount in mounts.iter().filter(|mount| mount.is_passed_on() && mount.location()[1].is_empty()) {
            if let Err(error) = volume_marks::add_use(&self.shared.runtime, &mount.source, user.clone()).await {
                tracing::warn!(volume = mount.source, error = chain(&error), "failed to record who uses a volume");
            }
        }
    }

    /// Runs `life`, the rest of a started task's life, and records meanwhile which of its mounts have files.
    pub(super) async fn with_ledger(
        &mut self,
        task: &Task,
        life: impl AsyncFnOnce(&mut Self) -> Result<TaskOutcome, TaskOutcome>,
    ) -> Result<TaskOutcome, TaskOutcome> {
        if !task.spec.container.writes_shared_files() {
            return life(self).await;
        }
        let (shared, mut commands, mut task) = (Arc::clone(&self.shared), self.commands.clone(), task.clone());
        if let Some(mounts) = data_mounts(&shared, &task).filter(|_| self.notice.is_some()) {
            shared.ledger.accept(&mounts).await;
        }
        let (run, contents) = (Run { created: self.created_at().await, ended: None }, self.contents.clone());
        let tell = |now: BTreeMap<String, Contents>| {
            contents.send_if_modified(|told| std::mem::replace(told, now) != *told);
        };
        let mut life = pin!(life(self));
        loop {
            let Some(mounts) = data_mounts(&shared, &task) else { return life.await };
            let mut watch = Watch::new(&shared.ledger, &mounts, run).await;
            tell(watch.contents());
            let outcome = tokio::select! {
                outcome = &mut life => outcome,
                never = watch.follow(tell) => match never {},
                Some(relabelled) = until_relabelled(&mut commands, &task) => {
                    task = relabelled;
                    // Entries from an earlier time with the label say nothing of what it runs with.
                    if let Some(mounts) = data_mounts(&shared, &task).filter(|it| it.is_exclusive) {
                        shared.ledger.accept(&mounts).await;
                    }
                    continue;
                }
            };
            let ending = ending(&commands.borrow(), &task, &outcome);
            tell(watch.finish(ending).await);
            return outcome;
        }
    }
}

/// A task's [data mounts](Task::data_mounts), with their templates expanded. None if it is of no service, or its templates fail.
pub(super) fn data_mounts(shared: &TaskContext, task: &Task) -> Option<DataMounts> {
    let service = task.service_id?;
    let mut spec = ContainerSpec { mounts: task.data_mounts().cloned().collect(), ..ContainerSpec::default() };
    if !spec.mounts.is_empty() {
        let node = shared.announcement.borrow().description.clone();
        shared.source_hostnames.keep(&mut spec.mounts, task, &node);
        expand_spec(&mut spec, &TemplateContext::new(task, &node)).ok()?;
    }
    let (service_name, confirmed) = (task.service_name.clone(), task.clearance.confirmed);
    Some(DataMounts {
        service,
        service_name,
        mounts: spec.mounts,
        confirmed,
        is_exclusive: task.is_exclusive(),
        guards_files: task.guards_files(),
    })
}

/// Whether a task waits for files that its node has lost. Others often take away what a job has written, so one waits only by its label.
fn waits_for_loss(task: &Task) -> bool {
    let keeps_data = task.is_exclusive() || task.keeps_data() && task.job_iteration.is_none();
    keeps_data && !task.clearance.may_start_empty
}

/// The task once it has other [`DATA_LABELS`], which decide on its data mounts.
async fn until_relabelled(commands: &mut watch::Receiver<TaskCommand>, task: &Task) -> Option<Task> {
    loop {
        if let TaskCommand::SetDesired(now) = &*commands.borrow_and_update()
            && DATA_LABELS.iter().any(|name| now.task.service_labels.get(*name) != task.service_labels.get(*name))
        {
            return Some(Task::clone(&now.task));
        }
        commands.changed().await.ok()?;
    }
}

fn ending(command: &TaskCommand, task: &Task, outcome: &Result<TaskOutcome, TaskOutcome>) -> Ending {
    let is_stopped = match command {
        TaskCommand::SetDesired(now) => now.task.desired_state > TaskState::Complete,
        TaskCommand::Gone => true,
    };
    // Above 128 is a signal: many programs do not handle SIGTERM.
    let has_failed = matches!(outcome, Ok(_) | Err(TaskOutcome::State(_, _, 1..=128)));
    if task.job_iteration.is_some() {
        Ending::CleansUp
    } else if is_stopped && !has_failed {
        Ending::Orderly
    } else {
        Ending::Sudden
    }
}
