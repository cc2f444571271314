//! What the manager knows without a question to another node.

use std::collections::BTreeMap;

use anyhow::Result;
use mesh_deployment::planner::Live;

use super::daemon::get_if_served;
use super::stacks::Stacks;
use crate::client::{Client, filters};
use crate::conditions;
use crate::types::{Deployment, Network, Node, NodeVolumes, ServiceState, Task, VolumeMove};

/// The services whose tasks one request asks for. Further ones take another request.
const MAX_FILTERS: usize = 100;

pub(super) struct Records {
    pub(super) services: Vec<Live>,
    pub(super) networks: Vec<Network>,
    pub(super) nodes: Vec<Node>,
    pub(super) tasks: BTreeMap<String, Task>,
    pub(super) deployments: Vec<Deployment>,
    pub(super) volumes: Vec<NodeVolumes>,
    pub(super) moves: Vec<VolumeMove>,
    pub(super) stacks: Stacks,
}

impl Records {
    /// `stacks` is from the last reading.
    pub(super) fn read(client: &Client, mut stacks: Stacks) -> Result<Self> {
        let services = conditions::list(client, None)?;
        let deployments: Vec<Deployment> = get_if_served(client, "/mesh/deployments")?;
        stacks.refresh(client, &services, &deployments)?;
        Ok(Self {
            networks: client.get("/networks")?,
            nodes: client.get("/nodes")?,
            tasks: tasks(client, &services)?,
            volumes: get_if_served(client, "/mesh/volumes?recorded=1")?,
            moves: get_if_served(client, "/mesh/volume-moves")?,
            services,
            deployments,
            stacks,
        })
    }
}

/// The tasks that run or are to. Of a job and of a service that is not healthy also the ended ones, which tell what has happened.
fn tasks(client: &Client, services: &[Live]) -> Result<BTreeMap<String, Task>> {
    let has_history = |live: &&Live| {
        let mode = &live.service.spec.mode;
        live.condition.state != ServiceState::Healthy || mode.replicated_job.is_some() || mode.global_job.is_some()
    };
    let wanted = Vec::from_iter(services.iter().filter(has_history).map(|it| ("service", it.service.id.as_str())));
    let mut tasks: Vec<Task> = client.get(&format!("/tasks{}", filters(&[("desired-state", "running")])))?;
    for some in wanted.chunks(MAX_FILTERS) {
        // dockerd refuses the filter if one of the services has been removed meanwhile.
        tasks.extend(get_if_served::<Vec<Task>>(client, &format!("/tasks{}", filters(some)))?);
    }
    Ok(tasks.into_iter().filter(|task| !task.service_id.is_empty()).map(|task| (task.id.clone(), task)).collect())
}
