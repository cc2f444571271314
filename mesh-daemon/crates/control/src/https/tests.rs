//! Tests of the rules of sites, on a draft of the store.

use jiff::Timestamp;
use mesh_model::cluster::Cluster;
use mesh_model::https::certificate::HttpsKeys;
use mesh_model::https::{PROXY_IMAGE_LABEL, PROXY_NETWORK_ID};
use mesh_model::id::{ClusterId, NetworkId, ServiceId};
use mesh_model::meta::Annotations;
use mesh_model::network::{Network, NetworkSpec};
use mesh_model::service::{UpdateState, UpdateStatus};
use mesh_store::{Tx, View};
use mesh_volume::Survey;
use serde_json::{Value, json};

use super::*;
use crate::services::previous_spec::Origin;
use crate::services::put::Put;

const CLUSTER: ClusterId = ClusterId::from_u128(1);
const NOW: Timestamp = Timestamp::UNIX_EPOCH;

fn swarm() -> Tx {
    let mut tx = Tx::draft(View::default());
    tx.create(Cluster { https_keys: Some(HttpsKeys::default()), ..Cluster::new(CLUSTER) }).unwrap();
    let options = [("encrypted".to_owned(), String::new())].into();
    let ingress = NetworkSpec { annotations: Annotations::named("ingress"), ingress: true, ..NetworkSpec::default() };
    let secret = NetworkSpec { annotations: Annotations::named("secret"), options, ..NetworkSpec::default() };
    (7..)
        .zip([ingress, secret])
        .for_each(|(id, spec)| tx.create(Network::new(NetworkId::from_u128(id), spec)).unwrap());
    tx
}

/// Creates or updates the service with this number.
fn put(tx: &mut Tx, number: u128, mut spec: Value) -> Result<(), String> {
    spec["Name"] = format!("s{number}").into();
    spec["TaskTemplate"]["ContainerSpec"] = json!({"Image": "shop"});
    let (id, spec) = (ServiceId::from_u128(number), serde_json::from_value(spec).unwrap());
    let put = Put { id, spec: &spec, origin: Origin::File, auth: None, found: &Survey::default(), groups: &[] };
    put.apply(tx, &[], NOW).map(drop).map_err(|error| error.to_string())
}

fn site(list: &str) -> Value {
    json!({"Labels": {SITES_LABEL: list}})
}

fn ports(number: u16) -> Value {
    json!({"Ports": [{"TargetPort": 80, "PublishedPort": number}]})
}

#[test]
fn a_site_that_cannot_be_served_is_refused_with_its_cause() {
    let labels = json!({SITES_LABEL: "b.test:80"});
    for (spec, cause) in [
        (site("a.test:81"), "site a.test is already in use by service 's1'"),
        (json!({"EndpointSpec": ports(443)}), "in use by the proxy for the label mesh.https of service 's1'"),
        (json!({"Labels": {SNIPPET_LABEL: "abort"}}), "no effect without"),
        (json!({"Labels": {SITES_LABEL: "b.test:80", SECRET_LABELS[0]: "a"}}), "need each other"),
        (json!({"Labels": {SITES_LABEL: "b.test:80", "mesh.https.snipet": "a"}}), "is unknown"),
        (json!({"Labels": labels, "Mode": {"ReplicatedJob": {}}}), "on a job"),
        (json!({"Labels": labels, "TaskTemplate": {"Networks": [{"Target": "host"}]}}), "networks host and none"),
        (json!({"Labels": labels, "TaskTemplate": {"Networks": [{"Target": "secret"}]}}), "--encrypt always"),
    ] {
        let mut tx = swarm();
        put(&mut tx, 1, site("a.test:80")).unwrap();
        let why = put(&mut tx, 2, spec).unwrap_err();
        assert!(why.contains(cause), "{cause}: {why}");
    }
}

#[test]
fn a_service_hands_its_own_port_to_the_proxy_but_takes_it_from_no_other() {
    let mut tx = swarm();
    put(&mut tx, 1, json!({"EndpointSpec": ports(80)})).unwrap();
    assert!(put(&mut tx, 2, site("a.test:80")).unwrap_err().contains("port '80' is already in use by service 's1'"));
    put(&mut tx, 1, site("a.test:80")).unwrap();
    put(&mut tx, 2, site("a.test/api:80")).unwrap();
}

#[test]
fn a_swarm_with_a_node_of_the_last_release_has_no_sites() {
    let mut tx = swarm();
    tx.modify::<Cluster>(CLUSTER, |cluster| cluster.format = https::FORMAT - 1).unwrap();
    assert!(put(&mut tx, 1, site("a.test:80")).unwrap_err().contains("install a newer meshd"));
}

#[test]
fn the_proxy_follows_the_sites_and_the_image_and_is_not_forced_back_to_one_that_has_failed() {
    let mut tx = swarm();
    let image = |tx: &mut Tx| {
        proxy::follow(tx, NOW).unwrap();
        tx.services().get(PROXY_ID).map(|proxy| proxy.spec.task.container.image.clone())
    };
    assert_eq!(image(&mut tx), None);
    put(&mut tx, 1, site("a.test:80")).unwrap();
    assert_eq!(image(&mut tx).unwrap(), DEFAULT_PROXY_IMAGE);
    let setting = (PROXY_IMAGE_LABEL.to_owned(), "caddy:next".to_owned());
    tx.modify::<Cluster>(CLUSTER, |cluster| cluster.spec.annotations.labels.extend([setting])).unwrap();
    assert_eq!(image(&mut tx).unwrap(), "caddy:next");
    let roll_back = |proxy: &mut Service| {
        std::mem::swap(&mut proxy.spec, proxy.previous_spec.as_mut().unwrap());
        proxy.update_status = Some(UpdateStatus { state: UpdateState::RollbackCompleted, ..UpdateStatus::default() });
    };
    tx.modify::<Service>(PROXY_ID, roll_back).unwrap();
    assert_eq!(image(&mut tx).unwrap(), DEFAULT_PROXY_IMAGE);
    tx.remove::<Service>(ServiceId::from_u128(1)).unwrap();
    assert_eq!((image(&mut tx), tx.networks().get(PROXY_NETWORK_ID)), (None, None));
}

#[test]
fn the_restrictions_of_the_proxy_outlast_the_last_site() {
    let (mut tx, allow) = (swarm(), "mesh.port.443.allow");
    put(&mut tx, 1, site("a.test:80")).unwrap();
    proxy::follow(&mut tx, NOW).unwrap();
    let shown = |tx: &Tx| crate::convert::service(tx.services().get(PROXY_ID).unwrap()).spec;
    let mut spec = shown(&tx);
    spec.labels.insert(allow.to_owned(), "198.51.100.0/24".to_owned());
    spec.task_template.placement = serde_json::from_value(json!({"Constraints": ["node.hostname!=three"]})).unwrap();
    let (found, origin) = (&Survey::default(), Origin::Service);
    Put { id: PROXY_ID, spec: &spec, origin, auth: None, found, groups: &[] }.apply(&mut tx, &[], NOW).unwrap();
    tx.remove::<Service>(ServiceId::from_u128(1)).unwrap();
    proxy::follow(&mut tx, NOW).unwrap();
    assert!(tx.services().is_empty());
    put(&mut tx, 2, site("b.test:80")).unwrap();
    proxy::follow(&mut tx, NOW).unwrap();
    let again = shown(&tx);
    assert_eq!((again.labels, again.task_template.placement), (spec.labels, spec.task_template.placement));
}
