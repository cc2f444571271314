//! Creates Docker's networks, configs and secrets in mesh. What an earlier attempt has created stays, if it is the same.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use super::docker::{Engine, Swarm, step};
use super::{networks, one_off};
use crate::client::Client;
use crate::columns::line;
use crate::types::{self, Created, HostStep, Network, Payload, PayloadSpec, ServiceSpec};

/// What stands in mesh for each of Docker's ids.
pub(super) type Ids = BTreeMap<String, String>;

pub(super) fn all(mesh: &Client, docker: &Engine<'_>, swarm: &Swarm) -> Result<Ids> {
    let mut ids = Ids::new();
    let mut networks = Vec::from_iter(swarm.overlays());
    networks.sort_by_key(|it| !it.ingress);
    for it in networks {
        networks::create(mesh, it, swarm).with_context(|| format!("create network {}", it.name))?;
        ids.insert(it.id.clone(), it.name.clone());
    }
    // A service in the host's network names an object that Docker does not list.
    for target in swarm.services.iter().flat_map(|it| it.spec.task_template.networks.iter().chain(&it.spec.networks)) {
        if !ids.contains_key(&target.target) {
            let name = docker.get::<Network>(&format!("/networks/{}", target.target))?.name;
            ensure!(name == "host", "a service is in network {name}, which is no overlay: give it an overlay network");
            ids.insert(target.target.clone(), name);
        }
    }
    for it in &swarm.configs {
        ids.insert(it.id.clone(), payload(mesh, "config", &it.spec)?);
    }
    let copied = secrets(mesh, docker, swarm, &mut ids);
    one_off::remove_all(docker).and(copied).map(|()| ids)
}

/// Returns its id in mesh.
fn payload(mesh: &Client, kind: &str, spec: &PayloadSpec) -> Result<String> {
    let name = &spec.name;
    let own = mesh.get::<Vec<Payload>>(&format!("/{kind}s{}", crate::client::filters(&[("name", name)])))?;
    let Some(own) = own.into_iter().find(|it| it.spec.name == *name) else {
        line(format!("Creating {kind} {name}"))?;
        return Ok(mesh
            .post::<Created>(&format!("/{kind}s/create"), spec)
            .with_context(|| format!("create {kind} {name}"))?
            .id);
    };
    let wanted = PayloadSpec { labels: own.spec.labels, ..spec.clone() };
    let same = mesh.post::<types::PayloadVersion>(&format!("/mesh/versions/{kind}"), &wanted)?;
    ensure!(same.name == *name, "mesh has a {kind} {name} with other content: run `meshctl {kind} rm {name}`");
    Ok(own.id)
}

/// Docker shows a secret only to a task, in a tmpfs. That host's daemon reads it there.
fn secrets(mesh: &Client, docker: &Engine<'_>, swarm: &Swarm, ids: &mut Ids) -> Result<()> {
    let is_plain =
        |it: &&Payload| [&it.spec.templating, &it.spec.driver].into_iter().flatten().all(|it| it.name.is_empty());
    let (plain, others): (Vec<_>, Vec<_>) = swarm.secrets.iter().partition(is_plain);
    for it in others {
        ids.insert(it.id.clone(), mesh.get::<Payload>(&format!("/secrets/{}", it.spec.name))?.id);
    }
    if plain.is_empty() {
        return Ok(());
    }
    let is_own = |it: &&types::Node| it.id == swarm.info.swarm.node_id;
    let platform = swarm.nodes.iter().find(is_own).map(|it| &it.description.platform);
    let able =
        swarm.nodes.iter().filter(|it| it.spec.availability == "active" && Some(&it.description.platform) == platform);
    let reader =
        able.max_by_key(is_own).context("reading the secrets needs an active node with this host's architecture")?;
    let node = swarm.hosts.get(&reader.id).and_then(|it| it.node).context("a node has left mesh")?.to_string();
    let engine = Engine::of_node(mesh, &node);
    let image = one_off::create_image(&engine).context("create an image in Docker")?;
    let file = |it: &&Payload| json!({"SecretID": it.id, "SecretName": it.spec.name, "File": {"Name": it.id, "UID": "0", "GID": "0", "Mode": 0o400}});
    // The program waits for its input for ever.
    let container = json!({"Image": image, "Args": ["secret", "create", "none", "-"], "OpenStdin": true, "Secrets": Vec::from_iter(plain.iter().map(file))});
    let task = one_off::until(docker, &one_off::start(docker, &reader.id, container)?, "running")
        .context("read the secrets")?;
    let container = task.status.container_status.unwrap_or_default().container_id;
    for it in plain {
        let data = step(mesh, &node, &HostStep::Secret { container: container.clone(), file: it.id.clone() })?.data;
        ids.insert(it.id.clone(), payload(mesh, "secret", &PayloadSpec { data, ..it.spec.clone() })?);
    }
    // The image has no name, so a prune takes it if this fails.
    for path in [format!("/containers/{container}?force=1"), format!("/images/{image}")] {
        let _left = mesh.delete(&engine.path(&path));
    }
    Ok(())
}

/// Makes a spec of Docker's refer to mesh's objects, and has the swarm check it.
pub(super) fn adapt(mesh: &Client, spec: &mut ServiceSpec, ids: &Ids) -> Result<()> {
    let networks = spec.task_template.networks.iter_mut().chain(&mut spec.networks).map(|it| &mut it.target);
    let payloads = spec.task_template.container_spec.iter_mut().flat_map(|it| {
        it.secrets.iter_mut().map(|it| &mut it.secret_id).chain(it.configs.iter_mut().map(|it| &mut it.config_id))
    });
    for id in networks.chain(payloads) {
        *id = ids.get(id).with_context(|| format!("service {} refers to {id}, which is unknown", spec.name))?.clone();
    }
    mesh.post_empty("/mesh/validate/service", spec).with_context(|| format!("check service {}", spec.name))
}
