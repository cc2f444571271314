//! The plan of an import: its groups, what will differ, and every obstacle with its remedy. Pure, apart from printing it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;

use anyhow::{Result, ensure};
use mesh_base::finding::{Finding, Level};
use mesh_deployment::spec::is_job;
use mesh_model::service::PORT_LABEL;

use super::Local;
use super::docker::{Host, SERVICE_LABEL, Swarm};
use super::nodes::MANAGEMENT_PORT;
use super::specs::{is_named_volume, is_per_slot, is_running, mounts, options, ports};
use crate::client::Client;
use crate::columns::lines;
use crate::digests::image_of;
use crate::types::{ContainerSummary, ImportGroup, MountPoint, Service};

#[derive(Default)]
pub(super) struct Plan {
    pub(super) groups: Vec<ImportGroup>,
    pub(super) notes: BTreeSet<String>,
    /// Each with its remedy.
    pub(super) obstacles: BTreeSet<(String, String)>,
    accepted: Vec<String>,
}

impl Plan {
    pub(super) fn new(swarm: &Swarm, local: Local, accepted: &[String]) -> Self {
        let mut plan = Self { groups: swarm.groups(), accepted: accepted.to_vec(), ..Self::default() };
        plan.of_swarm(swarm);
        for (network, (own, what)) in swarm.overlays().filter_map(|it| Some((&it.name, swarm.clash(it)?))) {
            plan.refuse(
                format!("network {network} cannot be created: mesh's network {own} has {what}"),
                format!("remove its services from mesh, and run `meshctl network rm {own}`"),
            );
        }
        for service in &swarm.services {
            plan.of_spec(swarm, service, local);
            plan.of_tasks(swarm, service);
            plan.of_places(swarm, service);
            plan.of_image(swarm, service);
        }
        for (id, host) in &swarm.hosts {
            plan.of_host(swarm, swarm.node_name(id), host);
            plan.of_engine(swarm, swarm.node_name(id), host);
            for service in &swarm.services {
                plan.of_ports(service, swarm.node_name(id), host);
                plan.of_volumes(swarm, service, swarm.node_name(id), host);
            }
        }
        plan
    }

    fn refuse(&mut self, found: String, remedy: impl Into<String>) {
        self.obstacles.insert((found, remedy.into()));
    }

    /// An obstacle that the operator may accept by its name.
    pub(super) fn doubt(&mut self, name: &str, found: String, remedy: &str) {
        if self.accepted.iter().any(|it| it == name) {
            self.notes.insert(format!("{found} (accepted)"));
        } else {
            self.refuse(found, format!("{remedy}, or add --accept {name}"));
        }
    }

    fn of_swarm(&mut self, swarm: &Swarm) {
        for node in &swarm.nodes {
            let (name, os) = (&node.description.hostname, &node.description.platform.os);
            if node.status.state != "ready" {
                self.refuse(
                    format!("node {name} is {}", node.status.state),
                    "bring it back, or remove it with `docker node rm`",
                );
            } else if os != "linux" {
                self.refuse(format!("node {name} runs {os}"), "remove it from the swarm: mesh needs Linux");
            }
        }
        for network in swarm.networks.iter().filter(|it| it.driver != "overlay") {
            let uses = |it: &&Service| it.spec.task_template.networks.iter().any(|it| it.target == network.id);
            match swarm.services.iter().find(uses) {
                _ if network.driver == "host" => {}
                Some(user) => self.refuse(
                    format!(
                        "service {} is in network {}, which has the driver {}",
                        user.spec.name, network.name, network.driver
                    ),
                    "give it an overlay network",
                ),
                None => drop(self.notes.insert(format!("network {} stays behind: it is no overlay", network.name))),
            }
        }
        for secret in swarm.secrets.iter().map(|it| &it.spec).filter(|it| !swarm.own_secrets.contains(&it.name)) {
            if [&secret.templating, &secret.driver].into_iter().flatten().any(|it| !it.name.is_empty()) {
                self.refuse(
                    format!("secret {} has a template or a driver, so its content cannot be read", secret.name),
                    format!("run `meshctl swarm init --listen-addr 0.0.0.0:{MANAGEMENT_PORT}`, and create it with `meshctl secret create`"),
                );
            }
        }
        if swarm.info.swarm.cluster.as_ref().is_some_and(|it| it.spec.encryption_config.auto_lock_managers) {
            self.notes.insert("the managers are not locked until you run `meshctl swarm update --autolock`".to_owned());
        }
        if self.groups.iter().any(|it| !it.volumes.is_empty()) {
            let root = &swarm.info.docker_root_dir;
            self.notes
                .insert(format!("volumes leave {root}/volumes: change backups that read them there on the hosts"));
        }
        self.notes.insert(
            "an import bans no egress: see `meshctl firewall ban --egress` for a cloud's metadata addresses".to_owned(),
        );
        let registries = &swarm.info.registry_config;
        if !registries.mirrors.is_empty() || registries.index_configs.values().any(|it| it["Secure"] == false) {
            self.notes.insert(
                "registry mirrors and insecure registries of daemon.json have to be set in meshd.toml".to_owned(),
            );
        }
        if !["", "json-file", "local"].contains(&swarm.info.logging_driver.as_str()) {
            let driver = &swarm.info.logging_driver;
            self.notes.insert(format!("logs stay on their nodes: Docker's default log driver {driver} has no effect"));
        }
    }

    fn of_spec(&mut self, swarm: &Swarm, service: &Service, local: Local) {
        let name = &service.spec.name;
        match (local.check)(&service.spec) {
            Ok(warnings) => self.notes.extend(warnings.iter().map(|it| it.trim_start_matches("WARNING: ").to_owned())),
            Err(why) => self.refuse(format!("mesh cannot run service {name}: {why}"), "change that under Docker first"),
        }
        for own in &swarm.own_services {
            if own.spec.name.eq_ignore_ascii_case(name) {
                self.refuse(format!("mesh has a service {name} already"), format!("run `meshctl service rm {name}`"));
            }
            let is_shared = |(port, its): &(String, &crate::types::PortConfig)| {
                ports(own)
                    .any(|(other, it)| other == *port && (it.publish_mode != "host" || its.publish_mode != "host"))
            };
            if let Some((port, _)) = ports(service).find(is_shared) {
                self.refuse(
                    format!("port {port} of service {name} is taken by mesh's service {}", own.spec.name),
                    "remove that",
                );
            }
        }
        for mount in mounts(service) {
            let sources = swarm.sources(service, mount);
            if mount.source.contains(".Node.ID") || mount.source.contains(".Service.ID") {
                self.refuse(
                    format!("service {name} mounts {}, and ids change", mount.source),
                    "name it by the host name or the service's name",
                );
            } else if is_named_volume(mount) && sources.iter().any(|it| it.contains("{{") && !it.contains(".Task.")) {
                self.refuse(
                    format!("the name of volume {} of service {name} is unknown", mount.source),
                    "give it a plain name",
                );
            }
            if mount.source.ends_with("/docker.sock") {
                self.notes.insert(format!("service {name} gets mesh's socket in place of Docker's"));
            }
            let (source, root) = (Path::new(&mount.source), Path::new(&swarm.info.docker_root_dir));
            if source.is_absolute() && root.starts_with(source) && source != root {
                self.notes.insert(format!(
                    "service {name} finds no volumes or logs of services in Docker's root below {}",
                    mount.source
                ));
            } else if root.is_absolute() && ["", "volumes", "containers"].iter().any(|it| source == root.join(it)) {
                self.notes.insert(format!("service {name} gets mesh's volumes or logs in place of {}", mount.source));
            }
        }
        if ports(service).any(|(_, it)| it.publish_mode != "host") {
            self.notes.insert(
                "ports of the routing mesh also answer over IPv6, and tasks see their clients' addresses".to_owned(),
            );
        }
    }

    fn of_tasks(&mut self, swarm: &Swarm, service: &Service) {
        let (name, mut tasks) = (&service.spec.name, swarm.tasks_of(service));
        let update = service.update_status.as_ref().map_or("", |it| &it.state);
        let running = tasks.clone().filter(|it| is_running(it)).count() as u64;
        let is_due = |it: &&crate::types::Task| ["running", "ready"].contains(&&*it.desired_state);
        let replicas = service.spec.mode.replicated.as_ref().and_then(|it| it.replicas);
        let wanted = replicas.unwrap_or_else(|| tasks.clone().filter(is_due).count() as u64);
        if ["updating", "rollback_started"].contains(&update) {
            self.refuse(format!("service {name} is being updated"), "wait until that has ended");
        } else if ["paused", "rollback_paused"].contains(&update) {
            self.refuse(
                format!("the update of service {name} is paused"),
                format!("complete it, or run `docker service rollback {name}`"),
            );
        } else if is_job(&service.spec)
            && tasks.any(|it| !["complete", "failed", "rejected", "shutdown"].contains(&&*it.status.state))
        {
            self.refuse(format!("job {name} is running"), "wait until it has ended");
        } else if swarm.has_completed(service) {
            self.notes.insert(format!("{name} has run, and counts as complete"));
        } else if service.spec.is_periodic() {
            self.notes.insert(format!("service {name} runs at once, and then after its restart delay"));
        } else if running < wanted {
            self.refuse(
                format!("service {name} runs {running} of {wanted} tasks"),
                "repair it, scale it down or remove it",
            );
        }
        let has_gap = replicas.is_some() && (1..).zip(swarm.slots(service)).any(|(slot, task)| task.slot != slot);
        if has_gap && is_per_slot(service) {
            self.refuse(
                format!("service {name} has data for each slot, and its slots have a gap"),
                "scale it up until there is none",
            );
        }
    }

    fn of_places(&mut self, swarm: &Swarm, service: &Service) {
        let name = &service.spec.name;
        for node in swarm.nodes.iter().filter(|it| it.spec.availability == "pause") {
            if swarm.tasks_of(service).any(|it| it.node_id == node.id && is_running(it)) {
                let node = &node.description.hostname;
                self.refuse(
                    format!(
                        "node {node} is paused and runs tasks, which neither mesh nor Docker would start there again"
                    ),
                    format!("run `docker node update --availability active {node}`"),
                );
            }
        }
        let places = Vec::from_iter(swarm.resting_places(service).into_iter().map(|it| swarm.node_name(it)));
        if places.len() > 1 && !is_per_slot(service) {
            let found = format!("service {name} has no task to tell which of {} has its data", places.join(", "));
            self.doubt(name, found, "give it the constraint node.hostname==NODE");
        }
    }

    /// On each node, mesh gives a name to one image. If a tag has moved since some tasks started, others would get the old image too.
    fn of_image(&mut self, swarm: &Swarm, service: &Service) {
        let (name, image) = (&service.spec.name, image_of(&service.spec.task_template));
        let containers = || swarm.hosts.values().flat_map(|host| &host.containers);
        // Docker shows the ID in place of a name that leads to another image.
        let is_outdated = |it: &&ContainerSummary| it.image == it.image_id && it.image != image;
        let Some(outdated) = containers().filter(is_outdated).find(|it| it.labels.get(SERVICE_LABEL) == Some(name))
        else {
            return;
        };
        let users = swarm.services.iter().filter(|it| image_of(&it.spec.task_template) == image);
        let users = BTreeSet::from_iter(users.map(|it| &it.spec.name));
        let is_user = |it: &&ContainerSummary| it.labels.get(SERVICE_LABEL).is_some_and(|it| users.contains(it));
        if containers().filter(is_user).any(|it| it.image_id != outdated.image_id) {
            self.refuse(
                format!("service {name} runs a former image of the name {image}, which other tasks would get too"),
                format!("run `docker service update --force {name}`, or give that image a name of its own"),
            );
        }
    }

    fn of_host(&mut self, swarm: &Swarm, node: &str, host: &Host) {
        let volumes = BTreeSet::from_iter(self.groups.iter().flat_map(|it| it.volumes.clone()));
        for container in host.containers.iter().filter(|it| !it.labels.contains_key(SERVICE_LABEL)) {
            let mut networks = container
                .network_settings
                .networks
                .keys()
                .filter(|name| swarm.networks.iter().any(|it| it.name == **name && it.driver == "overlay"));
            let volume = container.mounts.iter().filter_map(MountPoint::volume).find(|it| volumes.contains(*it));
            if let Some(shared) =
                volume.map(|it| format!("volume {it}")).or_else(|| Some(format!("network {}", networks.next()?)))
            {
                let name = container.names.first().map_or("", |it| it.trim_start_matches('/'));
                self.refuse(
                    format!("container {name} on node {node} is no service, and uses {shared}"),
                    "stop it, and run it on mesh afterwards",
                );
            }
        }
        for volume in host.volumes.iter().filter(|it| volumes.contains(&it.name) && it.driver != "local") {
            self.refuse(
                format!("volume {} on node {node} has the driver {}", volume.name, volume.driver),
                "use the driver local",
            );
        }
        for (volume, why) in &host.answer.stuck {
            self.refuse(format!("volume {volume} cannot be moved on node {node}"), why);
        }
        let is_left = |it: &&crate::types::Volume| {
            it.name.len() != 64 && it.options.is_empty() && !volumes.contains(&it.name) && swarm.own_services.is_empty()
        };
        self.notes.extend(
            host.volumes
                .iter()
                .filter(is_left)
                .map(|it| format!("volume {} on node {node} stays with Docker: no service has it", it.name)),
        );
    }

    fn of_ports(&mut self, service: &Service, node: &str, host: &Host) {
        let name = &service.spec.name;
        let fixed = BTreeMap::from_iter(ports(service).map(|(port, it)| (port, it.published_port)));
        let has = |port: &str, rule: &str| {
            fixed.get(port).is_some_and(|it| service.spec.labels.contains_key(&format!("{PORT_LABEL}{it}.{rule}")))
        };
        // What to accept a port by, and how to restrict it.
        let way_out = |port: &str, rule: &str| match fixed.get(port) {
            Some(number) => (
                port.to_owned(),
                format!("give the service the label {PORT_LABEL}{number}.{rule}, in its stack file too"),
            ),
            None => {
                (format!("{name}:ports"), format!("give it a published port, and the label {PORT_LABEL}PORT.{rule}"))
            }
        };
        for (port, bound) in host.ports_of(service) {
            if !fixed.contains_key(&port) {
                self.notes
                    .insert(format!("port {} of service {name} gets another number on its hosts", bound.private_port));
            }
            if bound.ip.parse::<IpAddr>().is_ok_and(|it| !it.is_unspecified()) && !has(&port, "bind") {
                let (accept, remedy) = way_out(&port, &format!("bind={}", bound.ip));
                let found = format!(
                    "node {node} has port {port} of service {name} only at {}, and mesh would open it",
                    bound.ip
                );
                self.doubt(&accept, found, &remedy);
            }
        }
        for port in fixed.keys().cloned().chain(host.ports_of(service).map(|(port, _)| port)) {
            // `deny` and `bind` leave a port open to strangers, so they replace no firewall.
            if let Some(rule) = host.answer.restricted.get(&port).filter(|_| !has(&port, "allow")) {
                let (accept, remedy) = way_out(&port, "allow=SUBNETS");
                let found = format!(
                    "a rule for Docker on node {node} may restrict port {port} of service {name}, and mesh would open it: {rule}"
                );
                self.doubt(&accept, found, &remedy);
            }
            if let Some(rule) = host.answer.closed.get(&port) {
                let found = format!("the firewall of node {node} would close port {port} of service {name}: {rule}");
                self.doubt(&way_out(&port, "").0, found, &format!("allow it there, as with `ufw allow {port}`"));
            }
        }
    }

    fn of_volumes(&mut self, swarm: &Swarm, service: &Service, node: &str, host: &Host) {
        let name = &service.spec.name;
        for (path, volume) in swarm.anonymous(host, service) {
            if !host.answer.filled.contains(&volume.mountpoint) {
                self.notes.insert(format!(
                    "service {name} loses what it saves in its anonymous volume at {path} when it stops"
                ));
                continue;
            }
            let found = format!(
                "service {name} has files in an anonymous volume at {path}, which Docker deletes with the task"
            );
            self.doubt(&format!("{name}:{path}"), found, "save them into a named volume");
        }
        for (mount, wanted) in mounts(service).filter_map(|it| Some((it, options(it)?))) {
            if host.volumes.iter().any(|it| it.name == mount.source && it.options != *wanted) {
                let found = format!(
                    "volume {} on node {node} has other options than service {name}, and mesh follows the service",
                    mount.source
                );
                self.refuse(found, "give the service the options of `docker volume inspect`");
            }
        }
    }

    /// Adds what `doctor` finds broken in mesh's swarm, such as a closed port between its nodes.
    pub(super) fn add_findings(&mut self, mesh: &Client) -> Result<()> {
        for it in mesh.get::<Vec<Finding>>("/doctor")?.into_iter().filter(|it| it.level == Level::Broken) {
            self.doubt(&it.check.replace(' ', "-"), format!("doctor finds on node {}: {}", it.node, it.found), &it.fix);
        }
        Ok(())
    }

    pub(super) fn print(&self, swarm: &Swarm) -> Result<()> {
        let counts = [
            (swarm.nodes.len(), "nodes"),
            (swarm.services.len(), "services"),
            (swarm.secrets.len(), "secrets"),
            (swarm.configs.len(), "configs"),
        ];
        let counts = counts.map(|(count, what)| format!("{what}: {count}")).join(", ");
        let mut text = vec![format!("Docker's swarm has {counts}"), String::new(), "These move together:".to_owned()];
        for group in self.groups.iter().filter(|it| !it.services.is_empty()) {
            let last =
                if group.is_last { " (last, because it writes to directories of hosts or to shares)" } else { "" };
            text.push(format!("  {}{last}", group.name));
            text.push(format!(
                "    services: {}",
                Vec::from_iter(group.services.iter().map(|it| it.spec.name.as_str())).join(", ")
            ));
            let volumes = Vec::from_iter(group.volumes.iter().map(String::as_str)).join(", ");
            text.extend((!volumes.is_empty()).then(|| format!("    volumes: {volumes}")));
        }
        text.push(String::new());
        text.push(format!(
            "Open these ports between the hosts, beside Docker's: {MANAGEMENT_PORT}/tcp, 7947/tcp and 7947/udp"
        ));
        let unseen = Vec::from_iter(
            swarm.nodes.iter().filter(|it| !swarm.hosts.contains_key(&it.id)).map(|it| &*it.description.hostname),
        );
        if !unseen.is_empty() {
            text.push(format!(
                "The firewalls, containers and volumes of {} are checked once they have joined mesh",
                unseen.join(", ")
            ));
        }
        lines(text)?;
        self.print_news(&Self::default())
    }

    /// Prints the notes that an earlier plan has lacked, and all obstacles.
    pub(super) fn print_news(&self, earlier: &Self) -> Result<()> {
        let notes = Vec::from_iter(self.notes.difference(&earlier.notes).map(|it| format!("  - {it}")));
        let obstacles =
            self.obstacles.iter().flat_map(|(found, remedy)| [format!("  - {found}"), format!("    Remedy: {remedy}")]);
        for (title, all) in [("What will differ:", notes), ("Obstacles:", obstacles.collect())] {
            if !all.is_empty() {
                lines([String::new(), title.to_owned()].into_iter().chain(all).chain([String::new()]))?;
            }
        }
        Ok(())
    }

    pub(super) fn check(&self) -> Result<()> {
        ensure!(self.obstacles.is_empty(), "the swarm cannot be imported until the obstacles above are removed");
        Ok(())
    }
}
