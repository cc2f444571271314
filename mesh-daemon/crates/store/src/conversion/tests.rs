//! Objects in the forms of earlier versions, and what becomes of them.

use std::sync::Arc;

use jiff::Timestamp;
use mesh_model::clock::Clock;
use mesh_model::cluster::PublishedAt;
use mesh_model::id::{ClusterId, NetworkId, NodeId, ServiceId};
use mesh_model::network::{Network, NetworkSpec, VNI_OPTION, Vni};
use mesh_model::service::{Service, ServiceSpec};
use mesh_model::task::TaskSpec;
use serde_json::{Value, json};

use super::*;
use crate::{Local, MAX_CHANGES, Object, Replica};

/// A line of a snapshot: the object, with fields that the model no longer has.
fn stored<T: Object>(object: &T, fields: &Value) -> Value {
    let mut json = serde_json::to_value(object).unwrap();
    json.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    json!({ T::KIND.as_str(): json })
}

fn cluster(fields: &Value) -> Value {
    stored(&Cluster::new(ClusterId::from_u128(1)), fields)
}

/// The service `db` with `mesh.volumes=wait`, after one forced update.
fn database(mounts: &Value, fields: &Value) -> Value {
    let mut spec = ServiceSpec::default();
    spec.annotations.name = "db".to_owned();
    spec.annotations.labels.insert("mesh.volumes".to_owned(), "wait".to_owned());
    spec.task.force_update = 1;
    spec.task.container.mounts = serde_json::from_value(mounts.clone()).unwrap();
    stored(&Service::new(ServiceId::from_u128(1), spec), fields)
}

fn home(node: u128, fields: &Value) -> Value {
    let mut home = json!({"node": NodeId::from_u128(node), "hostname": format!("node{node}")});
    home.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    home
}

fn open(objects: &[Value]) -> Store {
    let header = json!({"format": 1, "version": 1, "objects": objects.len()});
    let lines = Vec::from_iter([&header].into_iter().chain(objects).map(Value::to_string));
    let replica = Replica::default();
    replica.restore(lines.join("\n").as_bytes()).unwrap();
    Store::new(replica.clone(), Arc::new(Local::new(replica)), Clock::new(|| Timestamp::UNIX_EPOCH))
}

/// Also checks that a second conversion finds nothing to do.
async fn converted(objects: &[Value]) -> crate::View {
    let store = open(objects);
    assert!(is_due(&store.view()));
    convert(&store, None).await.unwrap();
    let view = store.view();
    assert!(!is_due(&view));
    convert(&store, None).await.unwrap();
    assert_eq!(store.version(), view.version());
    view
}

fn claims(view: &Tables) -> Vec<String> {
    let mut lines = Vec::new();
    for volume in view.volumes().iter() {
        for claim in &volume.claims {
            let (user, notice) = (&claim.user, claim.notice.as_deref().unwrap_or_default());
            let place = format!("{} on {}", volume.source, volume.node.to_u128());
            let line = format!("{place}: {}.{} {:?} {:?} {notice}", user.service, user.slot, user.rank, claim.state);
            lines.push(line.trim_end().to_owned());
        }
    }
    lines.sort();
    lines
}

#[tokio::test]
async fn the_home_of_a_slot_becomes_its_claims() {
    let data = json!([{"source": "data", "target": "/data"}]);
    let by_slot = json!([{"source": "{{.Service.Name}}-{{.Task.Slot}}", "target": "/data"}]);
    let bound =
        json!([{"source": "data", "target": "/data", "volume": {"driver_options": {"o": "bind", "device": "/srv/"}}}]);
    let restored = |force_update: u64| json!({"restored": {"at": Timestamp::UNIX_EPOCH, "force_update": force_update}});
    let moved = |force_update: u64| json!({"older": [NodeId::from_u128(3)], "moved": [force_update, "it moved"]});
    for (mounts, fields, expected) in [
        (&data, json!({}), &["data on 2: db.1 Labelled Bound"][..]),
        (&by_slot, json!({}), &["db-1 on 2: db.1 Labelled Bound"]),
        (&bound, json!({}), &["/srv on 2: db.1 Labelled Bound", "data on 2: db.1 Labelled Bound"]),
        (&data, restored(1), &["data on 2: db.1 Labelled Unverified"]),
        (&data, restored(0), &["data on 2: db.1 Labelled Bound"]),
        (&data, moved(1), &["data on 2: db.1 Labelled Bound it moved", "data on 3: db.1 Labelled Left"]),
        (&data, moved(0), &["data on 2: db.1 Labelled Bound", "data on 3: db.1 Labelled Left"]),
        (&json!([]), json!({}), &[]),
    ] {
        let service = database(mounts, &json!({"homes": {"1": home(2, &fields)}}));
        let view = converted(&[cluster(&json!({"format": 7})), service]).await;
        assert_eq!(claims(&view), expected, "{mounts} {fields}");
        assert_eq!(view.cluster().unwrap().format, CONVERTED);
    }
}

#[tokio::test]
async fn a_removed_service_keeps_the_claims_that_no_present_one_has() {
    let former = |service: &str, wrote: bool, node| json!({"service": service, "volumes": ["data"], "wrote": wrote, "homes": {"1": home(node, &json!({}))}});
    let former_homes = [former("db", true, 3), former("writer", true, 4), former("reader", false, 4)];
    let service =
        database(&json!([{"source": "data", "target": "/data"}]), &json!({"homes": {"1": home(2, &json!({}))}}));
    // Version 0.4 raises the format before it converts the homes, and may have been stopped in between.
    let view = converted(&[cluster(&json!({"format": 8, "former_homes": former_homes})), service]).await;
    let expected =
        ["data on 2: db.1 Labelled Bound", "data on 4: reader.1 Job Bound", "data on 4: writer.1 Service Bound"];
    assert_eq!(claims(&view), expected);
    assert!(view.volumes().iter().all(|volume| volume.hostname == format!("node{}", volume.node.to_u128())));
}

#[tokio::test]
async fn more_homes_than_fit_into_a_transaction_are_converted_and_newer_fields_stay() {
    let slots = 3 * MAX_CHANGES;
    let homes = serde_json::Map::from_iter((1..=slots).map(|slot| (slot.to_string(), home(2, &json!({})))));
    let mounts = json!([{"source": "data-{{.Task.Slot}}", "target": "/data"}]);
    let service = database(&mounts, &json!({"homes": homes, "later": 1}));
    let view = converted(&[cluster(&json!({"format": 7})), service]).await;
    assert_eq!(view.volumes().len(), slots);
    assert_eq!(view.services().named("db").unwrap().meta.unknown.field("later"), Some(&json!(1)));
}

#[tokio::test]
async fn a_swarm_of_the_first_format_keeps_its_ports_narrow_and_its_secrets_serve_pairs() {
    let keys = json!([{"subsystem": "gossip", "generation": 1}, {"subsystem": "esp", "generation": 2}]);
    let mut first = cluster(&json!({"shared_keys": keys}));
    first["cluster"].as_object_mut().unwrap().remove("format");
    let view = converted(&[first]).await;
    let ring = view.cluster().unwrap().shared_keys.iter().map(|key| (key.subsystem.as_str(), key.generation));
    assert_eq!(Vec::from_iter(ring), [(SharedKey::GOSSIP, 1), (SharedKey::ESP_PAIRS, 2)]);
    assert_eq!(view.cluster().unwrap().first_published_at(), PublishedAt::DataPath);
    let later = converted(&[cluster(&json!({"format": 4}))]).await;
    assert_eq!(later.cluster().unwrap().first_published_at(), PublishedAt::All);
}

#[tokio::test]
async fn a_plain_network_in_the_range_of_encrypted_ones_gets_a_free_number() {
    let network = |number: u128, vni: u32| {
        let mut spec = NetworkSpec::default();
        spec.annotations.name = format!("net{number}");
        let subnets = json!([{"subnet": "10.8.0.0/24", "gateway": "10.8.0.1"}]);
        stored(&Network::new(NetworkId::from_u128(number), spec), &json!({"vni": vni, "subnets": subnets}))
    };
    let view = converted(&[network(1, 9_000_000), network(2, 4096)]).await;
    let numbers = Vec::from_iter(view.networks().iter().map(|network| (network.vni, network.subnets.len())));
    assert_eq!(numbers, [(Some(Vni(4097)), 1), (Some(Vni(4096)), 1)]);
    assert_eq!(view.networks().named("net1").unwrap().driver_options[VNI_OPTION], "4097");
}

#[tokio::test]
async fn a_task_whose_text_names_its_limit_of_attempts_becomes_the_last_attempt() {
    let task = |number: u128, error: &str| {
        let task = Task::new(TaskId::from_u128(number), None, TaskSpec::default());
        stored(&task, &json!({"status": {"state": "failed", "err": error}}))
    };
    let at_limit = task(1, "task: non-zero exit (1); not restarted: the limit of 2 attempts is reached");
    let view = converted(&[at_limit, task(2, "task: non-zero exit (1)")]).await;
    assert_eq!(Vec::from_iter(view.tasks().iter().map(|task| task.is_last_attempt)), [true, false]);
}

#[tokio::test]
async fn the_lineage_begins_with_the_conversion() {
    let (store, id) = (open(&[cluster(&json!({"format": 7}))]), ClusterId::from_u128(1));
    store.update(|tx| tx.modify::<Cluster>(id, |cluster| cluster.last_raft_id += 1)).await.unwrap();
    assert_eq!(store.view().lineage(), None, "an entry of the old log replays without one");
    convert(&store, None).await.unwrap();
    assert!(store.view().lineage().is_some());
}
