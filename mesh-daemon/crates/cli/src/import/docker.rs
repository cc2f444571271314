//! Reads Docker's swarm, and what each of its hosts knows. Changes nothing.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, ensure};
use serde::de::DeserializeOwned;

use super::{Local, PATH, specs};
use crate::client::Client;
use crate::types::{
    self, ContainerPort, ContainerSummary, HostAnswer, HostQuestion, HostStep, Network, Node, Payload, Service,
    SystemInfo, Task, Volume,
};

pub(super) const SERVICE_LABEL: &str = "com.docker.swarm.service.name";

/// A Docker Engine: on this host, or behind the daemon of a node.
pub(super) struct Engine<'a> {
    pub(super) client: &'a Client,
    prefix: String,
}

impl<'a> Engine<'a> {
    pub(super) const fn local(client: &'a Client) -> Self {
        Self { client, prefix: String::new() }
    }

    pub(super) fn of_node(mesh: &'a Client, node: &str) -> Self {
        Self { client: mesh, prefix: format!("{PATH}/nodes/{node}/docker") }
    }

    pub(super) fn path(&self, path: &str) -> String {
        format!("{}{path}", self.prefix)
    }

    pub(super) fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        self.client.get(&self.path(path))
    }

    /// Without the import's own.
    pub(super) fn services(&self) -> Result<Vec<Service>> {
        let mut all: Vec<Service> = self.get("/services")?;
        all.retain(|it| !it.spec.labels.contains_key(types::IMPORT_HELPER_LABEL));
        all.sort_by(|a, b| a.spec.name.cmp(&b.spec.name));
        Ok(all)
    }
}

pub(super) fn step(mesh: &Client, node: &str, step: &HostStep) -> Result<HostAnswer> {
    mesh.post(&format!("{PATH}/nodes/{node}/step"), step)
}

#[derive(Default)]
pub(super) struct Swarm {
    /// That of this host.
    pub(super) info: SystemInfo,
    pub(super) nodes: Vec<Node>,
    /// Those that have yet to move.
    pub(super) services: Vec<Service>,
    /// Oldest first.
    pub(super) tasks: Vec<Task>,
    pub(super) networks: Vec<Network>,
    pub(super) secrets: Vec<Payload>,
    pub(super) configs: Vec<Payload>,
    /// The hosts that could be asked, by Docker's node id.
    pub(super) hosts: BTreeMap<String, Host>,
    /// The names of mesh's secrets.
    pub(super) own_secrets: BTreeSet<String>,
    pub(super) own_services: Vec<Service>,
    pub(super) own_networks: Vec<Network>,
}

#[derive(Default)]
pub(super) struct Host {
    /// The id of its node in mesh, if it has one.
    pub(super) node: Option<types::ImportNodeId>,
    /// Those that have processes.
    pub(super) containers: Vec<ContainerSummary>,
    pub(super) volumes: Vec<Volume>,
    pub(super) answer: HostAnswer,
    /// That of its engine.
    pub(super) info: SystemInfo,
}

impl Host {
    pub(super) fn containers_of<'a>(&'a self, service: &'a Service) -> impl Iterator<Item = &'a ContainerSummary> {
        self.containers.iter().filter(|it| it.labels.get(SERVICE_LABEL) == Some(&service.spec.name))
    }

    /// The host-mode ports of a service's containers, each spelt as `80/tcp`. Only they tell the address, and a number that Docker has chosen.
    pub(super) fn ports_of<'a>(&'a self, service: &'a Service) -> impl Iterator<Item = (String, &'a ContainerPort)> {
        let all = self.containers_of(service).flat_map(|it| &it.ports).filter(|it| it.public_port != 0);
        all.map(|it| (format!("{}/{}", it.public_port, it.kind), it))
    }
}

/// The ids of mesh's nodes, by those of their Docker Engines.
pub(super) fn map_nodes(mesh: &Client) -> Result<BTreeMap<String, types::ImportNodeId>> {
    let mut found = BTreeMap::new();
    for node in mesh.get::<Vec<Node>>("/nodes")?.into_iter().filter(|it| it.status.state == "ready") {
        // A node may have no Docker.
        if let Ok(info) = Engine::of_node(mesh, &node.id).get::<SystemInfo>("/info") {
            found.insert(info.swarm.node_id, node.id.parse()?);
        }
    }
    Ok(found)
}

impl Swarm {
    pub(super) fn read(docker: &Engine<'_>, moved: &BTreeSet<String>) -> Result<Self> {
        let info: SystemInfo = docker.get("/info").context("cannot reach the Docker Engine")?;
        ensure!(info.swarm.control_available, "this Docker Engine is no manager of a swarm");
        let mut swarm = Self {
            info,
            nodes: docker.get("/nodes")?,
            services: docker.services()?,
            tasks: docker.get("/tasks")?,
            networks: docker.get("/networks")?,
            secrets: docker.get("/secrets")?,
            configs: docker.get("/configs")?,
            ..Self::default()
        };
        swarm.nodes.sort_by(|a, b| a.description.hostname.cmp(&b.description.hostname));
        swarm.services.retain(|it| !moved.contains(&it.spec.name));
        swarm.tasks.sort_by_cached_key(|it| it.created_at.parse::<jiff::Timestamp>().ok());
        swarm.networks.retain(|it| it.scope == "swarm");
        Ok(swarm)
    }

    /// Asks this host, and those that are nodes of mesh.
    pub(super) fn look_at_hosts(&mut self, docker: &Engine<'_>, mesh: Option<&Client>, local: Local) -> Result<()> {
        if let Some(mesh) = mesh {
            self.own_secrets = mesh.get::<Vec<Payload>>("/secrets")?.into_iter().map(|it| it.spec.name).collect();
            (self.own_services, self.own_networks) = (mesh.get("/services")?, mesh.get("/networks")?);
            for (id, node) in map_nodes(mesh)?.into_iter().filter(|(id, _)| self.nodes.iter().any(|it| it.id == *id)) {
                let ask = |question| step(mesh, &node.to_string(), &HostStep::Ask(question));
                let host = self.look(&Engine::of_node(mesh, &node.to_string()), ask);
                let host = host.with_context(|| format!("ask node {}", self.node_name(&id)))?;
                self.hosts.insert(id, Host { node: Some(node), ..host });
            }
        }
        if !self.hosts.contains_key(&self.info.swarm.node_id) {
            let host = self.look(docker, |question| Ok((local.ask)(&question)))?;
            self.hosts.insert(self.info.swarm.node_id.clone(), host);
        }
        Ok(())
    }

    fn look(&self, engine: &Engine<'_>, ask: impl Fn(HostQuestion) -> Result<HostAnswer>) -> Result<Host> {
        let containers: Vec<ContainerSummary> = engine.get("/containers/json")?;
        let volumes: Option<Vec<Volume>> =
            serde_json::from_value(engine.get::<serde_json::Value>("/volumes")?["Volumes"].take())?;
        let mut host =
            Host { containers, volumes: volumes.unwrap_or_default(), info: engine.get("/info")?, ..Host::default() };
        let mut question = HostQuestion { docker_root: host.info.docker_root_dir.clone(), ..HostQuestion::default() };
        for service in &self.services {
            for (name, port) in specs::ports(service) {
                question.ports.entry(name).or_default().insert(port.target_port);
            }
            for (name, port) in host.ports_of(service) {
                question.ports.entry(name).or_default().insert(port.private_port.into());
            }
            question.directories.extend(self.anonymous(&host, service).map(|(_, volume)| volume.mountpoint.clone()));
            question.volumes.extend(self.volumes_of(service));
        }
        let plain = Vec::from_iter(
            host.volumes.iter().filter(|it| question.volumes.contains(&it.name) && it.options.is_empty()),
        );
        question.volumes = plain.iter().map(|it| it.name.clone()).collect();
        question.directories.extend(plain.iter().map(|it| it.mountpoint.clone()));
        host.answer = ask(question)?;
        Ok(host)
    }

    /// The volumes that a service's containers have although its spec names none, each with its path there.
    pub(super) fn anonymous<'a>(
        &self,
        host: &'a Host,
        service: &'a Service,
    ) -> impl Iterator<Item = (&'a String, &'a Volume)> {
        let (own, named) = (host.containers_of(service), self.volumes_of(service));
        let mounts = own.flat_map(|it| &it.mounts).filter(move |it| it.kind == "volume" && !named.contains(&it.name));
        let volumes = mounts
            .filter_map(|mount| Some((&mount.destination, host.volumes.iter().find(|it| it.name == mount.name)?)));
        volumes.filter(|(_, it)| it.options.is_empty())
    }

    pub(super) fn node_name<'a>(&'a self, id: &'a str) -> &'a str {
        self.nodes.iter().find(|it| it.id == id).map_or(id, |it| &it.description.hostname)
    }

    pub(super) fn tasks_of<'a>(&'a self, service: &'a Service) -> impl Iterator<Item = &'a Task> + Clone {
        self.tasks.iter().filter(|it| it.service_id == service.id)
    }
}
