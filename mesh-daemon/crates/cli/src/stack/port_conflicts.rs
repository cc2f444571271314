//! Detects conflicts of published ports before any object of a stack is created, and frees the ports that move between its services.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use super::super::client::Client;
use super::super::columns::line;
use crate::types::{PortConfig, Service, ServiceSpec};

/// Time for the leader to release ports, and the interval between looks.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Describes the first port that is in use. Ignores `leaving`, the services that are pruned first.
pub(super) fn find(client: &Client, wanted: &[ServiceSpec], leaving: &[Service]) -> Result<Option<String>> {
    if wanted.iter().all(|service| published(service).next().is_none()) {
        return Ok(None);
    }
    let mut others: Vec<Service> = client.get("/services")?;
    others.retain(|other| !leaving.iter().any(|service| service.id == other.id));
    Ok(conflict(wanted, &others))
}

/// Unpublishes the ports of a deployed service that the file gives to another one. The API refuses a port that is in use, and no
/// order of updates could swap two ports. Ingress ports change without a restart. Returns those ports.
pub(super) fn release(
    client: &Client,
    wanted: &[ServiceSpec],
    existing: &mut BTreeMap<String, Service>,
) -> Result<Vec<PortConfig>> {
    let mut released = Vec::new();
    let mut takers: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (service, port) in wanted.iter().flat_map(|service| published(service).map(move |port| (service, port))) {
        takers.entry((protocol(port), port.published_port)).or_default().push((&service.name, &port.publish_mode));
    }
    for (name, service) in existing.iter_mut().filter(|(name, _)| wanted.iter().any(|spec| spec.name == **name)) {
        let moves = |port: &PortConfig| {
            let mut takers = takers.get(&(protocol(port), port.published_port)).into_iter().flatten();
            takers.any(|(taker, mode)| *taker != name && (*mode != "host" || port.publish_mode != "host"))
        };
        if !published(&service.spec).any(moves) {
            continue;
        }
        line(format!("Releasing ports of service {name}"))?;
        released.extend(published(&service.spec).filter(|port| moves(port)).cloned());
        let (mut spec, path) = (service.spec.clone(), format!("/services/{}", service.id));
        spec.endpoint_spec.iter_mut().for_each(|endpoint| endpoint.ports.retain(|port| !moves(port)));
        let updated = client.post_empty(&format!("{path}/update?version={}", service.version.index), &spec);
        updated.with_context(|| format!("failed to update service {name}"))?;
        let deadline = Instant::now() + RELEASE_TIMEOUT;
        loop {
            *service = client.get(&path)?;
            if !service.endpoint.ports.iter().any(moves) {
                break;
            }
            ensure!(Instant::now() < deadline, "service {name} has not released its ports");
            std::thread::sleep(POLL_INTERVAL);
        }
    }
    Ok(released)
}

/// Fails if no service publishes one of the `released` ports. It is not given back: the former service may have lost its allow list.
pub(super) fn check_taken(client: &Client, released: &[PortConfig]) -> Result<()> {
    if released.is_empty() {
        return Ok(());
    }
    let services: Vec<Service> = client.get("/services")?;
    let name = |port: &PortConfig| format!("{}/{}", port.published_port, protocol(port));
    let taken: BTreeSet<_> = services.iter().flat_map(|service| published(&service.spec)).map(name).collect();
    let closed: Vec<_> = released.iter().map(name).filter(|port| !taken.contains(port)).collect();
    ensure!(
        closed.is_empty(),
        "these ports are closed, because their new service has not taken them: {}",
        closed.join(", ")
    );
    Ok(())
}

pub(super) fn published(service: &ServiceSpec) -> impl Iterator<Item = &PortConfig> {
    let ports = service.endpoint_spec.iter().flat_map(|endpoint| &endpoint.ports);
    ports.filter(|port| port.published_port != 0)
}

fn protocol(port: &PortConfig) -> &str {
    if port.protocol.is_empty() { "tcp" } else { &port.protocol }
}

/// The first port that two services would publish. Two host-mode ports do not conflict: the scheduler separates them.
fn conflict(wanted: &[ServiceSpec], others: &[Service]) -> Option<String> {
    let mut taken: BTreeMap<(&str, u32), (&str, &str)> = BTreeMap::new();
    // The deployment replaces services of the same name, and their ports.
    for other in others.iter().filter(|other| wanted.iter().all(|service| service.name != other.spec.name)) {
        for port in published(&other.spec).chain(&other.endpoint.ports) {
            let by = (other.spec.name.as_str(), port.publish_mode.as_str());
            taken.insert((protocol(port), port.published_port), by);
        }
    }
    for service in wanted {
        for port in published(service) {
            let new = (service.name.as_str(), port.publish_mode.as_str());
            match taken.insert((protocol(port), port.published_port), new) {
                Some((name, mode)) if name != service.name && (mode, new.1) != ("host", "host") => {
                    let (port, protocol) = (port.published_port, protocol(port));
                    return Some(format!("port {port}/{protocol} of service {} is taken by service {name}", new.0));
                }
                _ => {}
            }
        }
    }
    None
}

#[test]
fn a_port_has_one_service_but_on_single_nodes() {
    let spec = |name: &str, mode: &str, port: u32| -> ServiceSpec {
        let port = serde_json::json!({"TargetPort": 80, "PublishedPort": port, "Protocol": "tcp", "PublishMode": mode});
        serde_json::from_value(serde_json::json!({"Name": name, "EndpointSpec": {"Ports": [port]}})).unwrap()
    };
    let there = |spec: ServiceSpec| [Service { spec, ..Service::default() }];
    let (web, api) = (spec("web", "ingress", 80), spec("api", "ingress", 80));
    let taken = Some("port 80/tcp of service web is taken by service api".to_owned());
    assert_eq!(conflict(std::slice::from_ref(&web), &there(api.clone())), taken);
    let mut implied = web.clone();
    implied.endpoint_spec.as_mut().unwrap().ports[0].protocol.clear();
    assert_eq!(conflict(&[implied], &there(api.clone())), taken);
    assert_eq!(conflict(&[api, web.clone()], &[]), taken);
    assert_eq!(conflict(std::slice::from_ref(&web), &there(spec("api", "ingress", 81))), None);
    assert_eq!(conflict(std::slice::from_ref(&web), &there(web.clone())), None, "it is its own");
    assert_eq!(conflict(&[spec("web", "host", 80)], &there(spec("api", "host", 80))), None);
    assert!(conflict(&[spec("web", "host", 80)], &there(spec("api", "ingress", 80))).is_some());
}
