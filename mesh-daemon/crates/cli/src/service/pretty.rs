//! `meshctl service inspect --pretty`, in the layout of the docker CLI.

use anyhow::Result;

use super::super::client::{Client, escape};
use super::super::columns;
use super::super::formatter::bytes;
use super::super::table::escaped;
use super::{autoscale_state, count, schedule_state};
use crate::types;

/// The column at which values begin.
const NAME_WIDTH: usize = 20;

/// Lines of a name and a value, in sections. What is empty is left out.
#[derive(Default)]
struct Sheet {
    lines: Vec<String>,
    /// The heading that the next field needs first.
    heading: Option<&'static str>,
    indent: &'static str,
}

impl Sheet {
    fn section(&mut self, heading: Option<&'static str>) {
        (self.heading, self.indent) = (heading, if heading.is_some() { " " } else { "" });
    }

    fn field(&mut self, name: &str, value: impl ToString) {
        let value = value.to_string();
        if !value.is_empty() {
            self.lines.extend(self.heading.take().map(|heading| format!("{heading}:")));
            self.lines.push(escaped(&format!("{:<NAME_WIDTH$} {value}", format!("{}{name}", self.indent)), &[]));
        }
    }

    /// One value on each line.
    fn list(&mut self, name: &str, values: impl IntoIterator<Item = impl ToString>) {
        for (number, value) in values.into_iter().enumerate() {
            self.field(if number == 0 { name } else { "" }, value);
        }
    }
}

pub(super) fn print(client: &Client, name: &str) -> Result<()> {
    let service: types::Service = client.get(&format!("/services/{}?insertDefaults=true", escape(name)))?;
    let (spec, mut sheet) = (&service.spec, Sheet::default());
    sheet.field("ID:", &service.id);
    sheet.field("Name:", &spec.name);
    sheet.list("Labels:", spec.labels.iter().map(|(key, value)| format!("{key}={value}")));
    sheet.field("Service Mode:", count(&service).0);
    sheet.list("Replicas:", spec.mode.replicated.iter().filter_map(|mode| mode.replicas));
    sheet.list("Autoscaling:", autoscale_state(&service));
    sheet.list("Schedule:", schedule_state(&service));
    let network_name = |id: &str| {
        client.get::<types::Network>(&format!("/networks/{id}")).map_or_else(|_| id.to_owned(), |it| it.name)
    };
    sheet.list("Networks:", spec.task_template.networks.iter().map(|network| network_name(&network.target)));
    sheet.field("Endpoint Mode:", &service.endpoint.spec.mode);
    let port = |port: &types::PortConfig| {
        format!("{}->{}/{} ({})", port.published_port, port.target_port, port.protocol, port.publish_mode)
    };
    sheet.list("Ports:", service.endpoint.ports.iter().map(port));
    if let Some(update) = &service.update_status {
        sheet.section(Some("UpdateStatus"));
        sheet.field("State:", &update.state);
        sheet.list("Started:", &update.started_at);
        sheet.list("Completed:", &update.completed_at);
        sheet.field("Message:", &update.message);
    }
    for (heading, policy) in [("UpdateConfig", &spec.update_config), ("RollbackConfig", &spec.rollback_config)] {
        sheet.section(Some(heading));
        policy.iter().for_each(|policy| add_policy(&mut sheet, policy));
    }
    add_task(&mut sheet, &spec.task_template);
    columns::lines(sheet.lines)
}

fn add_policy(sheet: &mut Sheet, policy: &types::UpdateConfig) {
    sheet.field("Parallelism:", policy.parallelism);
    sheet.field("Delay:", duration(policy.delay));
    sheet.field("On failure:", &policy.failure_action);
    sheet.field("Monitoring Period:", duration(policy.monitor));
    sheet.field("Max failure ratio:", policy.max_failure_ratio.0);
    sheet.field("Order:", &policy.order);
}

fn add_task(sheet: &mut Sheet, task: &types::TaskSpec) {
    let container = task.container_spec.clone().unwrap_or_default();
    sheet.section(Some("ContainerSpec"));
    sheet.field("Image:", &container.image);
    sheet.field("Entrypoint:", container.command.join(" "));
    sheet.field("Args:", container.args.join(" "));
    sheet.list("Env:", &container.env);
    sheet.field("Dir:", &container.dir);
    sheet.field("User:", &container.user);
    sheet.list("Healthcheck:", container.healthcheck.iter().map(|check| check.test.join(" ")));
    let mount = |mount: &types::Mount| {
        let mode = if mount.read_only { ", read-only" } else { "" };
        format!("{} at {} ({}{mode})", mount.source, mount.target, mount.effective_kind()).trim_start().to_owned()
    };
    sheet.list("Mounts:", container.mounts.iter().map(mount));
    let file = |name: &str, file: &Option<types::FileTarget>| {
        format!("{name} as {}", file.as_ref().map_or(name, |file| &file.name))
    };
    sheet.list("Secrets:", container.secrets.iter().map(|secret| file(&secret.secret_name, &secret.file)));
    sheet.list("Configs:", container.configs.iter().map(|config| file(&config.config_name, &config.file)));

    let placement = task.placement.clone().unwrap_or_default();
    sheet.section(Some("Placement"));
    sheet.list("Constraints:", &placement.constraints);
    sheet.list("Spread over:", placement.preferences.iter().filter_map(|it| Some(&it.spread.as_ref()?.descriptor)));
    sheet.list("Max per node:", Some(placement.max_replicas).filter(|most| *most != 0));

    let resources = task.resources.clone().unwrap_or_default();
    for (heading, amounts) in [("Limits", resources.limits), ("Reservations", resources.reservations)] {
        let types::Resources { nano_cpus, memory_bytes, pids, .. } = amounts.unwrap_or_default();
        sheet.section(Some(heading));
        sheet.list("CPU:", (nano_cpus != 0).then(|| jiff::SignedDuration::from_nanos(nano_cpus).as_secs_f64()));
        sheet.list("Memory:", (memory_bytes != 0).then(|| bytes(memory_bytes)));
        sheet.list("Processes:", Some(pids).filter(|pids| *pids != 0));
    }
    if let Some(restart) = &task.restart_policy {
        sheet.section(Some("RestartPolicy"));
        sheet.field("Condition:", &restart.condition);
        sheet.list("Delay:", restart.delay.map(duration));
        sheet.list("Max attempts:", restart.max_attempts.filter(|most| *most != 0));
    }
}

fn duration(nanos: i64) -> String {
    format!("{:#}", jiff::SignedDuration::from_nanos(nanos))
}
