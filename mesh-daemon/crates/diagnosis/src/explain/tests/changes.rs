//! Whom a change cuts off.

use super::*;
use crate::cut_off::Change;
use crate::denial::Remedy;
use crate::party::Selection;

/// What a change of `db` is warned of. It is in `open` and `closed`, and publishes 8080.
async fn cut_by(flow: Value, change: impl Fn(&mut Swarm)) -> String {
    let (mut swarm, none) = (Swarm::default(), json!([]));
    swarm.add("web", &["open", "closed"], &none).add("bad", &["closed"], &none).add("far", &[], &none);
    swarm.add("db", &["open", "closed"], &port(8080, "ingress")).tasks.clear();
    swarm.service().spec.task.networks[0].aliases.push("pg".to_owned());
    let before = Parties::of(&swarm.store().await.view());
    change(&mut swarm);
    let destination = flow["Destination"].as_str().unwrap_or("db").to_owned();
    let flow = types::Flow { destination, connections: 1, ..from_value(flow).unwrap() };
    let found = before.cut_by(&Parties::of(&swarm.store().await.view()), &swarm.inspections, &[flow], Remedy::Command);
    found.into_iter().map(|it| it.found).collect()
}

#[tokio::test]
async fn a_new_rule_names_only_the_clients_that_got_through() {
    let close = |swarm: &mut Swarm| {
        swarm.service().spec.annotations.labels.insert("mesh.allow-from".to_owned(), String::new());
    };
    let named = "web has called db: service db denies further calls";
    for (flow, expected) in [
        (json!({"Source": "web"}), named),
        (json!({"Source": "web", "Protocol": "udp", "Refused": 9}), named),
        (json!({"Source": "web", "Protocol": "tcp", "Refused": 1}), ""),
        (json!({"Source": "web", "Port": 8080}), ""),
        (json!({"Source": "bad"}), ""),
        (json!({"Source": "far"}), ""),
        (json!({"Source": "removed"}), ""),
    ] {
        assert_eq!(cut_by(flow.clone(), close).await, expected, "{flow}");
    }
}

#[tokio::test]
async fn the_clients_of_a_service_that_moves_or_goes_are_named() {
    let web = || json!({"Source": "web"});
    assert_eq!(cut_by(web(), |_| ()).await, "");
    assert_eq!(cut_by(web(), |it| it.services.clear()).await, "");
    assert!(cut_by(web(), |it| drop(it.services.pop())).await.ends_with("is removed"));
    assert!(cut_by(web(), |it| it.service().spec.task.networks.clear()).await.ends_with("no longer share a network"));
    let renamed = |it: &mut Swarm| it.service().spec.task.networks[0].aliases.clear();
    assert!(cut_by(web(), renamed).await.ends_with("it loses the alias pg"));
    let moved = cut_by(web(), |it| drop(it.service().spec.task.networks.remove(0))).await;
    assert!(moved.contains("network closed denies"), "{moved}");
}

#[tokio::test]
async fn a_call_whose_port_is_both_published_and_a_target_may_have_come_either_way() {
    let mut swarm = Swarm::default();
    swarm.add("web", &["open"], &json!([])).add("api", &["open"], &port(80, "ingress")).tasks.clear();
    let before = Parties::of(&swarm.store().await.view());
    let flow =
        |source| from_value(json!({"Source": source, "Destination": "api", "Port": 80, "Connections": 1})).unwrap();
    let flows = ["web", "(outside)"].map(flow);
    let cut = async |swarm: &Swarm, flows| {
        before.cut_by(&Parties::of(&swarm.store().await.view()), &swarm.inspections, flows, Remedy::File)
    };
    swarm.service().spec.task.networks.push(from_value(json!({"network_id": network_id("closed")})).unwrap());
    assert_eq!(cut(&swarm, &flows[..1]).await, []);
    assert!(
        cut(&swarm, &flows).await[0].found.starts_with("web may have called a published port of api: network closed")
    );
    swarm.service().spec.endpoint.ports.clear();
    assert!(cut(&swarm, &flows).await[0].found.ends_with("port 80 is closed"));
}

#[tokio::test]
async fn calls_from_and_to_the_outside_count() {
    let shut_in = |it: &mut Swarm| {
        it.services[2].spec.task.networks = from_value(json!([{"network_id": network_id("internal")}])).unwrap();
    };
    let outward = cut_by(json!({"Source": "far", "Destination": "(outside)"}), shut_in).await;
    assert_eq!(outward, "far has called (outside): the caller has only internal networks");
    let inward = || json!({"Source": "(outside)", "Port": 80});
    assert_eq!(cut_by(inward(), shut_in).await, "");
    assert!(cut_by(inward(), |it| it.service().spec.endpoint.ports.clear()).await.ends_with("port 8080 is closed"));
}

#[tokio::test]
async fn a_change_looks_only_at_the_parties_that_it_touches() {
    let (mut swarm, none) = (Swarm::default(), json!([]));
    swarm.add("web", &["open"], &none).add("container:tool", &["open"], &none).add("db", &["closed"], &none);
    // Its task is still in the network.
    swarm.add("left", &["open"], &none).service().spec.task.networks.clear();
    let store = swarm.store().await;
    let before = store.view();
    let touched = |after: &Tables| {
        Vec::from_iter(Selection::of_change(&before, after).parties(&before).iter().map(|it| it.name().to_owned()))
    };
    assert!(touched(&before).is_empty());
    let close = |network: &mut Network| {
        network.spec.annotations.labels.insert("mesh.allow-from".to_owned(), String::new());
    };
    store.update(|tx| tx.modify::<Network>(network_id("open"), close)).await.unwrap();
    assert_eq!(touched(&store.view()), ["web", "left", "container:tool"]);
    assert!(Change::new(&before, &store.view()).witnesses().is_some());
}

#[tokio::test]
async fn only_the_tasks_of_the_destination_are_inspected() {
    let (mut swarm, none) = (Swarm::default(), json!([]));
    let wanted =
        swarm.add("web", &["open"], &none).add("other", &["open"], &none).add("db", &["open"], &none).task().id;
    let view = swarm.store().await.view();
    let witnesses = Connection::new(&view, "web", "db", None).unwrap().follow(&Inspections::new()).witnesses();
    assert_eq!(Vec::from_iter(witnesses.only.unwrap().iter().map(|task| task.id)), [wanted]);
}
