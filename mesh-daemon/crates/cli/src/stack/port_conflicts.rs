//! Detects conflicts of published ports before any object of a stack is created.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use mesh_deployment::spec::{protocol, published};

use super::super::client::Client;
use crate::types::{Service, ServiceSpec};

/// Describes the first port that is in use. Ignores `leaving`, the services that are pruned first.
pub(super) fn find(client: &Client, wanted: &[ServiceSpec], leaving: &BTreeSet<String>) -> Result<Option<String>> {
    if wanted.iter().all(|service| published(service).next().is_none()) {
        return Ok(None);
    }
    let mut others: Vec<Service> = client.get("/services")?;
    others.retain(|other| !leaving.contains(&other.spec.name));
    Ok(conflict(wanted, &others))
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
