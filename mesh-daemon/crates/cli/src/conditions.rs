//! Lists services with their conditions. meshctl works those out itself only for a daemon that serves none.

use std::collections::BTreeMap;

use anyhow::Result;
use jiff::Timestamp;
use mesh_deployment::condition;
use mesh_deployment::planner::Live;

use super::client::{Client, filters};
use crate::types::{Service, Task};

/// The services that have this label, or all.
pub(crate) fn list(client: &Client, label: Option<&str>) -> Result<Vec<Live>> {
    let wanted = Vec::from_iter(label.map(|label| ("label", label)));
    matching(client, &wanted, wanted.clone())
}

/// The service with this ID, unless it was removed.
pub(crate) fn of(client: &Client, id: &str) -> Result<Option<Live>> {
    Ok(matching(client, &[("id", id)], vec![("service", id)])?.pop())
}

/// `wanted` filters the services, and `of_tasks` their tasks.
fn matching(client: &Client, wanted: &[(&str, &str)], of_tasks: Vec<(&str, &str)>) -> Result<Vec<Live>> {
    let path = format!("/services?status=true&expected=true{}", filters(wanted).replacen('?', "&", 1));
    let served = |service: Service| {
        Some(Live { condition: service.service_status.as_ref()?.condition.clone()?, service: service.into() })
    };
    if let Some(all) = client.get::<Vec<Service>>(&path)?.into_iter().map(served).collect() {
        return Ok(all);
    }
    let mut tasks = BTreeMap::<_, Vec<_>>::new();
    for task in client.get::<Vec<Task>>(&format!("/tasks{}", filters(&of_tasks)))? {
        tasks.entry(task.service_id.clone()).or_default().push(task);
    }
    let current: Vec<Task> =
        client.get(&format!("/tasks{}", filters(&[of_tasks, vec![("_up-to-date", "true")]].concat())))?;
    let current = current.into_iter().map(|task| task.id).collect();
    let judge = |service: Service| {
        let own = tasks.get(&service.id).map_or(&[][..], Vec::as_slice);
        Live { condition: condition::of_json(&service, own, &current, Timestamp::now()), service: service.into() }
    };
    // After the tasks: a rollback makes the old ones up to date, and must not go unseen.
    Ok(client.get::<Vec<Service>>(&path)?.into_iter().map(judge).collect())
}
