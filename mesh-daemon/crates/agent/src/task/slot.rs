//! A task's entry into its [slot](crate::slots), and its exit.

use std::path::Path;
use std::sync::Arc;

use mesh_base::report::chain;
use mesh_model::assignment::AssignedTask;
use mesh_model::container::ContainerSpec;
use mesh_model::home::VOLUMES_LABEL;
use mesh_model::reason::Reason;
use mesh_model::state::TaskState;
use mesh_runtime::{Container, RuntimeError, State};

use super::data::data_mounts;
use super::{CLEANUP_RETRY_DELAY, TaskOutcome, TaskRunner};
use crate::slots::places_of;

impl TaskRunner {
    /// Finds out where the prepared container can write. Fails if its service keeps data, and a part of that would not last.
    pub(super) async fn find_places(&mut self, assigned: &AssignedTask, container: &Container) -> Result<(), String> {
        let (runtime, spec) = (&self.shared.runtime, &container.spec);
        let Some(id) = &self.container else { return Ok(()) };
        if spec.writes_shared_files() {
            self.places = places_of(runtime, id, spec.clone()).await;
        }
        if !assigned.task.is_exclusive() {
            return Ok(());
        }
        let declared = runtime.details(id, spec.clone()).await.unwrap_or_default().image_volumes;
        if !spec.writes_shared_files() {
            return check_first_targets(spec, &declared);
        }
        let Some(mounts) = data_mounts(&self.shared, &assigned.task) else { return Ok(()) };
        let former = self.shared.ledger.targets(&mounts).await;
        check_image_volumes(spec, &declared, &former)?;
        if former.is_empty() && !mounts.mounts.is_empty() { check_first_targets(spec, &declared) } else { Ok(()) }
    }

    /// Rejects a successor whose start is known to fail, because an update stops a task with data once it is prepared.
    pub(super) async fn check_succession(
        &mut self,
        assigned: &AssignedTask,
        container: &Container,
    ) -> Result<(), TaskOutcome> {
        let (shared, task) = (Arc::clone(&self.shared), &assigned.task);
        let is_unprepared = task.desired_state == TaskState::Ready && task.status.state < TaskState::Ready;
        let follows = is_unprepared && task.service_id.is_some() && task.history.restarts == 0;
        let Some(id) = self.container.clone().filter(|_| follows) else { return Ok(()) };
        let holder = shared.slots.lasting_holder(self.id, &self.places);
        let is_on_node = self.is_on_node(assigned).unwrap_or(false);
        let checked = async {
            if let Some(holder) = holder {
                return Err(format!(
                    "{holder} writes to one of its volumes or directories, and has {VOLUMES_LABEL}=wait too"
                ));
            }
            shared.runtime.check_start(&id, container).await.map_err(|error| chain(&error))?;
            // In the host's network the predecessor's own process has the ports.
            if is_on_node { Ok(()) } else { super::network::check_ports(&shared, task).await }
        };
        tokio::select! {
            checked = checked => checked.map_err(|why| TaskOutcome::error(TaskState::Rejected, why)),
            end = self.until_shutdown_desired() => Err(end),
        }
    }

    /// Waits until the slot's earlier tasks have no processes on this node.
    pub(super) async fn enter_slot(&mut self, assigned: &AssignedTask) -> Result<(), TaskOutcome> {
        let (shared, name, places) = (Arc::clone(&self.shared), assigned.task.name(), self.places.clone());
        let (id, ready) = (self.id, self.status(TaskState::Ready, "prepared", None, 0));
        let waits = |before| shared.reporter.put(id, ready.clone().because(Reason::WaitsForTask(before)));
        let entered = async {
            if assigned.task.starts_first {
                shared.slots.enter_first(id, &name, places, waits).await;
            } else {
                shared.slots.enter(id, &name, &places, waits).await;
            }
        };
        tokio::select! {
            () = entered => Ok(()),
            end = self.until_shutdown_desired() => Err(end),
        }
    }

    /// Stops whatever runs of a task that has ended, as after a failed start, and releases its slot. Returns whether
    /// that has worked.
    pub(super) async fn leave_slot(&self) -> bool {
        let stopped = async {
            let Some(container) = &self.container else { return Ok(()) };
            match self.shared.runtime.inspect(container).await?.state {
                // A created container may be starting, if the previous daemon has begun that.
                State::Created | State::Running { .. } => self.shared.runtime.shutdown(container, None).await.map(drop),
                State::Exited(_) => Ok(()),
            }
        };
        match stopped.await {
            Ok(()) | Err(RuntimeError::Unknown { .. }) => self.shared.slots.release(self.id),
            Err(error) => {
                tracing::warn!(task = %self.id, error = chain(&error), "failed to stop the container; retrying");
                return false;
            }
        }
        true
    }

    /// Retries [`Self::leave_slot`] until it works.
    pub(super) async fn until_slot_left(&self) {
        while !self.leave_slot().await {
            tokio::time::sleep(CLEANUP_RETRY_DELAY).await;
        }
    }
}

/// Fails if the image has a `VOLUME` without a mount inside a mount, as PostgreSQL's has below /var/lib/postgresql, or at the `former`
/// target of one.
fn check_image_volumes(spec: &ContainerSpec, declared: &[String], former: &[(&str, String)]) -> Result<(), String> {
    let mut anonymous = declared.iter().filter(|path| !spec.mounts.iter().any(|mount| mount.is_at(path)));
    let loses = |path: &String| {
        let outer = spec.shared_writable_mounts().find(|mount| Path::new(path).starts_with(&mount.target));
        let moved = former.iter().find(|(_, target)| Path::new(path) == Path::new(target));
        let how = match outer {
            Some(outer) => format!("hides that part of {}", outer.source),
            None => format!("is where {} was mounted", moved?.0),
        };
        Some(format!("the image's VOLUME {path} {how}, and would start empty on another node: add a mount at {path}"))
    };
    anonymous.find_map(loses).map_or(Ok(()), Err)
}

/// Fails if a service that has had no data on this node mounts nothing at any of the image's `VOLUME`s: its target may be mistyped.
fn check_first_targets(spec: &ContainerSpec, declared: &[String]) -> Result<(), String> {
    let is_used = |path: &String| spec.mounts.iter().any(|mount| Path::new(&mount.target).starts_with(path));
    let Some(path) = declared.first().filter(|_| !declared.iter().any(is_used)) else { return Ok(()) };
    Err(format!(
        "the image keeps its data in the VOLUME {path}, which would start empty on another node: mount the data there, or a tmpfs if \
         the program does not use it"
    ))
}

#[test]
fn a_new_service_mounts_something_at_a_volume_of_its_image() {
    for (target, declared, is_ok) in [
        ("/typo", "/pg/data", false),
        ("/pg/data/sub", "/pg/data", true),
        ("/data/db", "/data/configdb /data/db", true),
        ("/data", "", true),
    ] {
        let spec = serde_json::from_value(serde_json::json!({"mounts": [{"source": "v", "target": target}]})).unwrap();
        let declared: Vec<_> = declared.split_whitespace().map(str::to_owned).collect();
        assert_eq!(check_first_targets(&spec, &declared).is_ok(), is_ok, "{target}");
    }
}

#[test]
fn a_volume_of_the_image_must_not_take_the_place_of_the_data() {
    for (targets, former, is_ok) in [
        ("/pg/data/", "/pg/data", true),
        ("/pg", "", false),
        ("/pg /pg/data", "", true),
        ("/pg/data/wal /p", "/p", true),
        ("/typo", "/pg/data/", false),
    ] {
        let mounts: Vec<_> = targets.split(' ').map(|it| serde_json::json!({"source": "v", "target": it})).collect();
        let spec = serde_json::from_value(serde_json::json!({ "mounts": mounts })).unwrap();
        let checked = check_image_volumes(&spec, &["/pg/data".to_owned()], &[("v", former.to_owned())]);
        assert_eq!(checked.is_ok(), is_ok, "{targets}");
    }
}
