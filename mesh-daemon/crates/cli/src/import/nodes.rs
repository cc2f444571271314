//! Makes each host of Docker's swarm a node of mesh, with the same role, labels and availability.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use super::docker::{Engine, Swarm, map_nodes};
use super::specs::is_running;
use super::{one_off, watch};
use crate::client::Client;
use crate::columns::line;
use crate::digests::image_of;
use crate::types::{
    self, ENGINE_LABEL, FORMER_ID_LABEL, IMPORT_HELPER_LABEL, ImportHost, InitRequest, Node, SystemInfo,
};

/// Docker has 2377.
pub(super) const MANAGEMENT_PORT: u16 = 2378;
/// The time for nodes to become ready, and managers to get their votes.
const READY_TIMEOUT: Duration = Duration::from_mins(1);
/// The time for a node to appear whose invitation has failed. The task of an interrupted import may have joined it just before.
const LATE_JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The address by which Docker's swarm knows a node. A manager may see itself at 0.0.0.0.
fn address(node: &Node) -> &str {
    let of_manager = node.manager_status.as_ref().and_then(|it| it.addr.rsplit_once(':'));
    of_manager.map_or(&node.status.addr, |(address, _)| address.trim_matches(['[', ']']))
}

fn listen_addr(address: &str) -> String {
    format!("{}:{MANAGEMENT_PORT}", if address.contains(':') { "[::]" } else { "0.0.0.0" })
}

fn until(what: &str, mut is_so: impl FnMut() -> Result<bool>) -> Result<()> {
    let begun = Instant::now();
    while !watch::patiently(&mut is_so)? {
        ensure!(begun.elapsed() < READY_TIMEOUT, "{what} within {READY_TIMEOUT:?}: see `meshctl doctor`");
        std::thread::sleep(one_off::POLL_INTERVAL);
    }
    Ok(())
}

/// Creates mesh's swarm unless there is one, and lets the other hosts join.
pub(super) fn join(mesh: &Client, docker: &Engine<'_>, swarm: &Swarm) -> Result<()> {
    let own = &swarm.info.swarm;
    let seen = Engine::of_node(mesh, "self").get::<SystemInfo>("/info")?;
    ensure!(
        seen.swarm.node_id == own.node_id,
        "meshd talks to another Docker Engine than --from: set its --docker-host"
    );
    if mesh.get::<SystemInfo>("/info")?.swarm.local_node_state == "inactive" {
        line(format!("Creating mesh's swarm at {}", own.node_addr))?;
        let cluster = own.cluster.clone().unwrap_or_default();
        let labels = [(IMPORT_HELPER_LABEL.to_owned(), String::new())].into();
        let spec =
            types::SwarmSpec { orchestration: cluster.spec.orchestration, labels, ..types::SwarmSpec::default() };
        let request = InitRequest {
            listen_addr: listen_addr(&own.node_addr),
            advertise_addr: own.node_addr.clone(),
            data_path_port: cluster.data_path_port,
            default_addr_pool: cluster.default_addr_pool.unwrap_or_default(),
            subnet_size: cluster.subnet_size,
            spec,
            ..InitRequest::default()
        };
        mesh.post_empty("/swarm/init", &request)?;
    }
    until("this node is not ready", || Ok(map_nodes(mesh)?.contains_key(&own.node_id)))?;
    let known = map_nodes(mesh)?;
    let missing = Vec::from_iter(swarm.nodes.iter().filter(|it| !known.contains_key(&it.id)));
    if missing.is_empty() {
        return Ok(());
    }
    // The label lets in hosts that cannot encrypt yet.
    update_swarm(mesh, "", |labels| drop(labels.insert(IMPORT_HELPER_LABEL.to_owned(), String::new())))?;
    let joined = invite(mesh, docker, swarm, &missing);
    // Docker has stored the token.
    update_swarm(mesh, "&rotateWorkerToken=true", |labels| drop(labels.remove(IMPORT_HELPER_LABEL)))?;
    one_off::remove_all(docker).and(joined)?;
    until("not all nodes are ready, or their meshd has a wrong --docker-host,", || {
        map_nodes(mesh).map(|known| missing.iter().all(|it| known.contains_key(&it.id)))
    })
}

fn invite(mesh: &Client, docker: &Engine<'_>, swarm: &Swarm, missing: &[&Node]) -> Result<()> {
    let token = mesh.get::<types::Swarm>("/swarm")?.join_tokens.unwrap_or_default().worker;
    let managers = mesh.get::<SystemInfo>("/info")?.swarm.remote_managers.unwrap_or_default();
    let manager = &managers.first().context("mesh's swarm has no manager")?.addr;
    let socket = mesh.selected.trim_start_matches("unix://");
    let options =
        |node: &Node| format!("--listen-addr {} --advertise-addr {}", listen_addr(address(node)), address(node));
    let start = |node: &Node| {
        line(format!("Joining node {}", node.description.hostname))?;
        ensure!(node.spec.availability == "active", "Docker starts no task there");
        // Any image will do. One that the node has needs no registry.
        let task = swarm
            .tasks
            .iter()
            .max_by_key(|it| (it.node_id == node.id && it.status.container_status.is_some(), is_running(it)));
        let arguments = format!("-H unix:///.mesh/socket swarm join {} --token {token} {manager}", options(node));
        let mut mounts = one_off::binds()?;
        mounts.push(json!({"Type": "bind", "Source": socket, "Target": "/.mesh/socket"}));
        let container = json!({
            "Image": image_of(&task.context("Docker has no image to run meshctl in")?.spec),
            "Args": Vec::from_iter(arguments.split(' ')),
            "Mounts": mounts,
        });
        one_off::start(docker, &node.id, container)
    };
    let mut failures = Vec::new();
    for (node, service) in Vec::from_iter(missing.iter().map(|node| (node, start(node)))) {
        if let Err(error) = service.and_then(|service| one_off::until(docker, &service, "complete")) {
            let failure = format!(
                "node {} has not joined: {error:#}\n  Check that meshd runs there and is in no swarm, or run there: meshctl swarm join {} --token TOKEN {manager}",
                node.description.hostname,
                options(node),
            );
            failures.push((&node.id, failure));
        }
    }
    let begun = Instant::now();
    while !failures.is_empty() && begun.elapsed() < LATE_JOIN_TIMEOUT {
        std::thread::sleep(one_off::POLL_INTERVAL);
        let known = watch::patiently(|| map_nodes(mesh))?;
        failures.retain(|(id, _)| !known.contains_key(*id));
    }
    ensure!(
        failures.is_empty(),
        "{}\n`meshctl swarm join-token -q worker` prints the token. Then repeat the import",
        Vec::from_iter(failures.into_iter().map(|(_, failure)| failure)).join("\n")
    );
    Ok(())
}

pub(super) fn hosts(swarm: &Swarm) -> Result<Vec<ImportHost>> {
    let host = |node: &Node| {
        let (name, known) = (node.description.hostname.clone(), swarm.hosts.get(&node.id).and_then(|it| it.node));
        Ok(ImportHost {
            node: known.with_context(|| {
                format!("meshd on node {name} does not answer, or does not reach its Docker Engine")
            })?,
            name,
            docker_node: node.id.clone(),
            is_manager: node.spec.role == "manager",
            availability: node.spec.availability.clone(),
        })
    };
    swarm.nodes.iter().map(host).collect()
}

/// No manager is demoted.
pub(super) fn copy_specs(mesh: &Client, swarm: &Swarm, hosts: &[ImportHost]) -> Result<()> {
    for (node, host) in swarm.nodes.iter().zip(hosts) {
        let path = format!("/nodes/{}", host.node);
        watch::patiently(|| {
            let own: Node = mesh.get(&path)?;
            let mut spec = types::NodeSpec { availability: node.spec.availability.clone(), ..own.spec.clone() };
            if spec.labels.contains_key(FORMER_ID_LABEL) {
                // An earlier import has copied labels that Docker's node may have lost since.
                spec.labels.retain(|key, _| key.starts_with("mesh."));
            }
            spec.labels.extend(node.spec.labels.clone());
            spec.labels.insert(FORMER_ID_LABEL.to_owned(), node.id.clone());
            spec.labels.extend(
                node.description
                    .engine
                    .labels
                    .iter()
                    .map(|(key, value)| (format!("{ENGINE_LABEL}{key}"), value.clone())),
            );
            if host.is_manager {
                spec.role.clone_from(&node.spec.role);
            }
            if spec == own.spec {
                Ok(())
            } else {
                mesh.post_empty(&format!("{path}/update?version={}", own.version.index), &spec)
            }
        })?;
    }
    until("not all nodes have their roles", || {
        let all = mesh.get::<Vec<Node>>("/nodes")?;
        let is_ready = |host: &ImportHost| {
            let mut own = all.iter().filter(|it| it.id == host.node.to_string() && it.status.state == "ready");
            own.any(|it| {
                !host.is_manager || it.manager_status.as_ref().is_some_and(|it| it.reachability == "reachable")
            })
        };
        Ok(hosts.iter().all(is_ready))
    })
}

fn update_swarm(mesh: &Client, query: &str, change: impl FnOnce(&mut types::Labels)) -> Result<()> {
    let mut stored = watch::patiently(|| mesh.get::<types::Swarm>("/swarm"))?;
    change(&mut stored.spec.labels);
    mesh.post_empty(&format!("/swarm/update?version={}{query}", stored.version.index), &stored.spec)
}
