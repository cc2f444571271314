//! Tests of the rules of `meshctl run`, on a draft of the store.

use mesh_model::id::{NodeId, ServiceId};
use mesh_model::node::{Node, NodeState, Role};
use mesh_store::View;
use serde_json::{Value, json};

use super::*;
use crate::services;

const DB: ServiceId = ServiceId::from_u128(1);
const NOW: Timestamp = Timestamp::UNIX_EPOCH;

/// Two nodes, and the service `db` with a directory. So many of its tasks run on the second node.
fn swarm(mut spec: Value, running: u128) -> Tx {
    let mut tx = Tx::draft(View::default());
    for id in [1, 2] {
        let mut node = Node::new(NodeId::from_u128(id), Role::Worker);
        node.status.state = NodeState::Ready;
        tx.create(node).unwrap();
    }
    spec["Name"] = "db".into();
    let mount = json!({"Type": "volume", "Source": "data", "Target": "/data"});
    spec["TaskTemplate"]["ContainerSpec"] =
        json!({"Image": "db", "Args": ["serve"], "Env": ["A=1", "B=2"], "Mounts": [mount]});
    let spec = services::complete(&tx, serde_json::from_value(spec).unwrap(), 0).unwrap();
    let found = Survey::of_nothing(&tx);
    services::create(&mut tx, DB, &spec, None, &found, NOW).unwrap();
    let service = Service::clone(tx.services().get(DB).unwrap());
    for number in 1..=running {
        let mut task = Task::new(TaskId::from_u128(number << 100 | number), Some(DB), service.spec.task.clone());
        (task.slot, task.node_id, task.status.state) = (number as u64, Some(NodeId::from_u128(2)), TaskState::Running);
        (task.service_name, task.service_labels) = ("db".to_owned(), service.spec.annotations.labels.clone());
        tx.create(task).unwrap();
    }
    tx
}

fn run(tx: &mut Tx, number: u128, request: Value) -> Result<Task, String> {
    let (id, found) = (TaskId::from_u128(u128::MAX / (number + 10)), Survey::of_nothing(tx));
    create(tx, id, "db", &serde_json::from_value(request).unwrap(), &found, NOW).map_err(|error| error.to_string())?;
    Ok(Task::clone(tx.tasks().get(id).unwrap()))
}

#[test]
fn a_second_writer_is_admitted_only_where_the_service_has_several_itself() {
    let starts_first = json!({"UpdateConfig": {"Order": "start-first"}});
    for (what, spec, running, expected) in [
        ("a database", json!({}), 1, None),
        ("a database that is stopped", json!({}), 0, Some(true)),
        ("replicas that share", json!({"Mode": {"Replicated": {"Replicas": 2}}}), 2, Some(false)),
        ("replicas with a volume on each node", json!({"Mode": {"Replicated": {"Replicas": 2}}}), 1, None),
        ("start-first", starts_first, 1, Some(false)),
        ("the label ignore", json!({"Labels": {"mesh.volumes": "ignore"}}), 1, Some(false)),
        ("a job", json!({"Mode": {"ReplicatedJob": {}}}), 1, Some(false)),
        (
            "a job with the label wait",
            json!({"Mode": {"ReplicatedJob": {}}, "Labels": {"mesh.volumes": "wait"}}),
            1,
            None,
        ),
    ] {
        let mut tx = swarm(spec, running);
        let created = run(&mut tx, 1, json!({}));
        assert_eq!(
            created.as_ref().ok().map(|task| task.one_off.unwrap().is_sole_writer),
            expected,
            "{what}: {created:?}"
        );
        assert!(created.err().is_none_or(|why| why.contains("--read-only-volumes")), "{what}");
        assert_eq!(run(&mut tx, 2, json!({})).is_ok(), expected == Some(false), "{what}, once more");
        let reader = run(&mut tx, 3, json!({"ReadOnlyVolumes": true})).unwrap();
        assert!(reader.spec.container.mounts[0].read_only && !reader.one_off.unwrap().is_sole_writer, "{what}");
    }
}

#[test]
fn the_container_has_the_spec_of_its_service_with_what_the_user_has_typed() {
    let mut tx = swarm(json!({}), 1);
    let task = run(&mut tx, 1, json!({"ReadOnlyVolumes": true, "Cmd": ["sh"], "Env": ["B={{.Nothing}}"]})).unwrap();
    assert_eq!((task.node_id, task.acts_as(), task.service_id), (Some(NodeId::from_u128(2)), Some(DB), None));
    let (mut spec, facts) =
        (task.spec.container.clone(), mesh_model::template::TemplateContext::new(&task, &Default::default()));
    mesh_model::expansion::expand_spec(&mut spec, &facts).unwrap();
    assert_eq!((spec.args.join(" "), spec.env.join(" ")), ("sh".to_owned(), "A=1 B={{.Nothing}}".to_owned()));
    renew(&mut tx, task.id).unwrap();
    end(&mut tx, task.id).unwrap();
    assert!(renew(&mut tx, task.id).is_err());
}
