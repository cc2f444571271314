//! Tests of the pure parts. `tests/netns/swarm/https` has those with Caddy.

use std::time::Duration;

use mesh_model::assignment::{Assignments, Backend, ServiceEndpoint};
use mesh_model::https::status::Requests;
use mesh_model::https::{PROXY_NETWORK_ID, SITES_LABEL, SNIPPET_LABEL};
use mesh_model::id::{NodeId, ServiceId, TaskId};
use mesh_model::service::{Endpoint, Vip};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::access_log::{self, Reading};
use super::config::{Snippets, render};
use super::counts::Counts;
use super::plan::{Knowledge, Plan};
use crate::desired::GossipState;

const SHOP: ServiceId = ServiceId::from_u128(9);

/// The service `shop` with the VIP 10.9.0.9, and task N at 10.9.0.N on node N.
fn knowledge(labels: &[(&str, &str)]) -> Knowledge {
    let backend = |number: u128| Backend {
        networks: serde_json::from_value(
            json!([{"network_id": PROXY_NETWORK_ID, "addresses": [format!("10.9.0.{number}/24")]}]),
        )
        .unwrap(),
        ..Backend::new(TaskId::from_u128(number), Some(SHOP), NodeId::from_u128(number))
    };
    let vips = vec![Vip { network_id: PROXY_NETWORK_ID, address: "10.9.0.9/24".parse().unwrap() }];
    let service = ServiceEndpoint {
        id: SHOP,
        name: "shop".to_owned(),
        labels: labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect(),
        mode: Default::default(),
        endpoint: Endpoint { vips, ..Endpoint::default() },
        networks: Vec::new(),
        is_imported: false,
    };
    let assignments = Assignments {
        services: vec![(SHOP, service)].into(),
        backends: (1..=3).map(backend).map(|it| (it.id, it)).collect(),
        ..Assignments::default()
    };
    Knowledge { assignments, gossip_state: GossipState::default(), version: 1 }
}

/// The routes of the sites.
fn routes(knowledge: &Knowledge, snippets: &Snippets) -> Vec<Value> {
    let config = render(&Plan::of(knowledge), snippets);
    let all = config["apps"]["http"]["servers"]["secure"]["routes"].as_array().unwrap();
    all.iter().filter(|route| route["terminal"] == true).cloned().collect()
}

/// Where a route tries first.
fn upstreams(route: &Value) -> &Value {
    let handler = route["handle"].as_array().unwrap().last().unwrap();
    &handler.pointer("/routes/0/handle/0").unwrap_or(handler)["upstreams"]
}

#[test]
fn requests_go_to_the_tasks_that_get_new_connections_or_else_wait_at_the_vip() {
    type Change = fn(&mut Knowledge);
    let cases: [(Change, &[u8]); 6] = [
        (|it| it.version += 1, &[1, 2, 3]),
        (|it| it.assignments.backends[&TaskId::from_u128(1)].draining = true, &[2, 3]),
        (|it| it.assignments.backends[&TaskId::from_u128(2)].is_non_serving = true, &[1, 3]),
        (|it| it.gossip_state.sick = [TaskId::from_u128(3)].into(), &[1, 2]),
        (|it| it.gossip_state.stopped = [TaskId::from_u128(3)].into(), &[1, 2]),
        (|it| it.gossip_state.dead = (1..=3).map(NodeId::from_u128).collect(), &[9]),
    ];
    for (change, expected) in cases {
        let before = knowledge(&[(SITES_LABEL, "a.test:80")]);
        let mut now = before.clone();
        change(&mut now);
        let route = routes(&now, &Snippets::new()).remove(0);
        let dials = Vec::from_iter(expected.iter().map(|last| json!({"dial": format!("10.9.0.{last}:80")})));
        assert_eq!(*upstreams(&route), json!(dials));
        assert_eq!(now.has_other_plan_than(&before), expected.len() != 3, "{expected:?}");
    }
}

#[test]
fn an_exact_name_comes_before_a_wildcard_and_a_long_prefix_before_a_short_one() {
    let routes =
        routes(&knowledge(&[(SITES_LABEL, "*.a.test/x/y:1 b.a.test:2 b.a.test/x/y:3 b.a.test/x:4")]), &Snippets::new());
    let ports = routes.iter().map(|route| upstreams(route)[0]["dial"].as_str().unwrap().rsplit(':').next().unwrap());
    assert_eq!(Vec::from_iter(ports), ["3", "4", "2", "1"]);
}

#[test]
fn a_site_whose_snippet_is_refused_reaches_no_task() {
    let knowledge = knowledge(&[(SITES_LABEL, "a.test:80"), (SNIPPET_LABEL, "basic_auth x")]);
    let route = routes(&knowledge, &[("basic_auth x".to_owned(), Err(String::new()))].into()).remove(0);
    assert_eq!((route["handle"].as_array().unwrap().len(), &route["handle"][0]["status_code"]), (1, &json!(503)));
}

#[test]
fn the_log_counts_the_same_wherever_a_reading_ends() {
    let entry =
        |status, latency| format!("{{\"status\":{status},\"upstream\":\"10.9.0.1:80\",\"latency_ms\":{latency}}}\n");
    let log =
        [entry(200, "1.5"), "{\"status\":404}\n".to_owned(), "x".repeat(5000) + "\n", entry(502, "null")].concat();
    for end in (0..log.len()).step_by(7) {
        let (mut line, mut reading) = (Vec::new(), Reading::new());
        for part in [&log[..end], &log[end..]] {
            access_log::count(part.as_bytes(), &mut line, &mut reading).unwrap();
        }
        assert_eq!(
            Vec::from_iter(reading.into_values()),
            [Requests { count: 2, server_errors: 1, latency_us: 1500 }],
            "{end}"
        );
    }
}

#[test]
fn a_replica_that_has_gone_is_counted_for_ten_more_minutes() {
    let (mut counts, begun) = (Counts::default(), Instant::now());
    let at = |seconds| begun + Duration::from_secs(seconds);
    let reading = || Reading::from([([10, 9, 0, 1].into(), Requests { count: 1, ..Requests::default() })]);
    counts.follow(&Plan::of(&knowledge(&[(SITES_LABEL, "a.test:80")])).replicas, at(0));
    counts.add(reading(), at(0));
    counts.follow(&Default::default(), at(30));
    counts.add(reading(), at(31));
    let listed =
        |counts: &Counts, now| Vec::from_iter(counts.list(at(now)).map(|it| (it.total.count, it.last_minute.count)));
    assert_eq!([40, 70, 100].map(|now| listed(&counts, now)), [[(2, 2)], [(2, 1)], [(2, 0)]]);
    counts.follow(&Default::default(), at(631));
    assert_eq!(listed(&counts, 631), []);
}
