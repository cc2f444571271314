mod changes;
mod tasks;

use mesh_model::clock::Clock;
use mesh_model::cluster::Cluster;
use mesh_model::id::{ClusterId, NetworkId, NodeId, ServiceId, TaskId};
use mesh_model::inspection::Inspection;
use mesh_model::network::Network;
use mesh_model::node::{Availability, NodeDescription, Role};
use mesh_model::service::{Service, UpdateState, UpdateStatus};
use mesh_model::state::TaskState;
use mesh_model::volume::Volume;
use mesh_store::Store;
use serde_json::{Value, from_value, json};

use super::super::cut_off::Parties;
use super::super::earlier_calls::EarlierCalls;
use super::*;

/// The objects of a swarm. Node N has 192.0.2.N, and node3 is down. Only the network `closed` has a rule.
#[derive(Default)]
struct Swarm {
    services: Vec<Service>,
    tasks: Vec<Task>,
    volumes: Vec<Volume>,
    inspections: Inspections,
    flows: types::Flows,
    elapsed: std::time::Duration,
    cluster: Option<Cluster>,
}

const NETWORKS: [&str; 5] = ["open", "closed", "other", "internal", "host"];

fn network_id(name: &str) -> NetworkId {
    NetworkId::from_u128(10 + NETWORKS.iter().position(|it| *it == name).unwrap() as u128)
}

fn port(published: u16, mode: &str) -> Value {
    json!([{"published_port": published, "target_port": 80, "publish_mode": mode}])
}

impl Swarm {
    /// A service or `container:NAME` with one task on node2 that listens on port 80. `STACK_KEY` has the alias `KEY`.
    fn add(&mut self, name: &str, networks: &[&str], ports: &Value) -> &mut Self {
        let (id, (stack, key)) = (100 + self.tasks.len() as u128, name.split_once('_').unwrap_or(("", name)));
        let attached = |name: &&str| json!({"network_id": network_id(name), "aliases": [key], "addresses": []});
        let spec = json!({"networks": Vec::from_iter(networks.iter().map(attached))});
        let mut task = Task::new(TaskId::from_u128(id), None, from_value(spec.clone()).unwrap());
        let address = |name: &&str| json!({"network_id": network_id(name), "addresses": ["10.0.0.5/24"]});
        task.networks = from_value(networks.iter().map(address).collect()).unwrap();
        task.endpoint = from_value(json!({"ports": ports})).unwrap();
        (task.node_id, task.status.state) = (Some(NodeId::from_u128(2)), TaskState::Running);
        if let Some(name) = name.strip_prefix("container:") {
            name.clone_into(&mut task.annotations.name);
        } else {
            let annotations = json!({"name": name, "labels": {"com.docker.stack.namespace": stack}});
            let spec = json!({"annotations": annotations, "task": spec, "endpoint": {"ports": ports}});
            let service = Service::new(ServiceId::from_u128(id), from_value(spec).unwrap());
            (task.service_id, task.slot) = (Some(service.id), 1);
            self.services.push(Service { endpoint: task.endpoint.clone(), ..service });
        }
        self.tasks.push(task);
        self.listening("0.0.0.0:80")
    }

    fn listening(&mut self, at: &str) -> &mut Self {
        let (id, listeners) =
            (self.task().id, Some(at.split(' ').map(|it| (Protocol::Tcp, it.parse().unwrap())).collect()));
        self.inspections.insert(id, Inspection { listeners, ..Inspection::default() });
        self
    }

    fn task(&mut self) -> &mut Task {
        self.tasks.last_mut().unwrap()
    }

    fn service(&mut self) -> &mut Service {
        self.services.last_mut().unwrap()
    }

    async fn store(&self) -> Store {
        let store = Store::local(Clock::new(|| Timestamp::UNIX_EPOCH));
        for number in 1..=4 {
            let mut node = Node::new(NodeId::from_u128(number.into()), Role::Worker);
            (node.spec.annotations.name, node.vteps) = (format!("node{number}"), vec![[192, 0, 2, number].into()]);
            node.description = Some(NodeDescription::default());
            node.addresses = vec![[0xfd00, 0, 0, 0, 0, 0, 0, u16::from(number)].into()];
            node.status.state = if number == 3 { NodeState::Down } else { NodeState::Ready };
            node.spec.availability = if number == 4 { Availability::Drain } else { Availability::Active };
            store.update(|tx| tx.create(node.clone())).await.unwrap();
        }
        for name in NETWORKS {
            let labels = if name == "closed" { json!({"mesh.allow-from": "good"}) } else { json!({}) };
            let spec = json!({"annotations": {"name": name, "labels": labels}, "internal": name == "internal"});
            let mut network = Network::new(network_id(name), from_value(spec).unwrap());
            if name == "host" {
                name.clone_into(&mut network.spec.driver);
            }
            let subnet = json!([{"subnet": "10.0.0.0/24", "gateway": "10.0.0.1"}]);
            network.subnets = if name == "closed" { from_value(subnet).unwrap() } else { Vec::new() };
            store.update(|tx| tx.create(network.clone())).await.unwrap();
        }
        if let Some(cluster) = &self.cluster {
            store.update(|tx| tx.create(cluster.clone())).await.unwrap();
        }
        for service in &self.services {
            store.update(|tx| tx.create(service.clone())).await.unwrap();
        }
        for task in &self.tasks {
            store.update(|tx| tx.create(task.clone())).await.unwrap();
        }
        for volume in &self.volumes {
            store.update(|tx| tx.create(volume.clone())).await.unwrap();
        }
        store
    }

    /// Each case has `SOURCE NAME [PORT]`, the worst level, and a text of a finding with that level.
    async fn check(&self, cases: &[(&str, Level, &str)]) {
        let view = self.store().await.view();
        for (question, level, text) in cases {
            let words = Vec::from_iter(question.split(' '));
            let (source, port) = (source(&view, words[0]).unwrap(), words.get(2).map(|it| parse_port(it).unwrap()));
            let findings = Way::find(&view, &self.inspections, source, words[1], port).map_or_else(
                |dead_end| vec![dead_end.finding],
                |way| {
                    steps(
                        &view,
                        &way.for_client(&view, words[0].parse().ok()),
                        &self.inspections,
                        &self.flows,
                        Timestamp::UNIX_EPOCH + self.elapsed,
                    )
                },
            );
            let says = |it: &Finding| it.level == *level && format!("{} -> {}", it.found, it.fix).contains(text);
            assert!(
                findings.iter().all(|it| it.level <= *level) && findings.iter().any(says),
                "{question}: {findings:#?}"
            );
        }
    }
}

#[tokio::test]
async fn a_standalone_container_is_checked_like_a_service() {
    let (mut swarm, none) = (Swarm::default(), json!([]));
    swarm.add("web", &["open"], &none).add("container:solo", &["open"], &port(8005, "host"));
    swarm.add("container:stopped", &["open"], &none).task().status.state = TaskState::Shutdown;
    swarm.add("container:lost", &["open"], &none).task().node_id = Some(NodeId::from_u128(3));
    let local = json!([{"published_port": 8006, "target_port": 80, "publish_mode": "host", "host_ip": "127.0.0.1"}]);
    swarm.add("container:local", &[], &local);
    let cases = [
        ("web solo 80", Level::Ok, "it listens on 80/tcp"),
        ("web solo 81", Level::Broken, "nothing listens on 81/tcp in container:solo on node2"),
        ("web stopped 80", Level::Broken, "container:stopped does not run"),
        ("web lost 80", Level::Broken, "container:lost does not run"),
        ("stopped web 80", Level::Warning, "container:stopped does not run"),
        ("outside solo 8005", Level::Ok, "port 8005 of node2 leads to port 80"),
        ("outside solo 80", Level::Broken, "publishes only 8005/tcp"),
        ("outside local 8006", Level::Broken, "only port 8006 at 127.0.0.1"),
    ];
    swarm.check(&cases).await;
}

#[tokio::test]
async fn a_way_through_a_published_port_has_its_rule() {
    let (mut swarm, none) = (Swarm::default(), json!([]));
    swarm.add("good", &["other"], &none).add("far", &["other"], &none).add("shut", &["internal"], &none);
    swarm.add("ing", &["closed"], &port(8001, "ingress")).add("host", &["closed"], &port(8002, "host"));
    swarm.add("two", &["closed", "other"], &port(8003, "ingress")).add("free", &[], &port(8004, "ingress"));
    let denial = "network closed has mesh.allow-from=good, which does not allow far";
    let cases = [
        ("far ing 8001", Level::Broken, denial),
        ("far ing 80", Level::Broken, denial),
        ("far ing 80", Level::Broken, "add far to the network closed"),
        ("good ing 8001", Level::Warning, "at the address of a node"),
        ("far 192.0.2.1 8001", Level::Broken, denial),
        ("far 192.0.2.2 8002", Level::Broken, denial),
        ("good 192.0.2.2 8002", Level::Ok, "allows good"),
        ("outside 192.0.2.1 8001", Level::Ok, "it listens on 80/tcp"),
        ("good 192.0.2.1 8002", Level::Broken, "does not publish that port at 192.0.2.1"),
        ("good 192.0.2.3 8001", Level::Broken, "node3, which is down"),
        ("good 192.0.2.9 8001", Level::Warning, "not checked"),
        ("shut 192.0.2.1 8004", Level::Broken, "all its networks are internal"),
        ("shut 192.0.2.9 9000", Level::Broken, "cannot reach 192.0.2.9: all its networks are internal"),
        ("shut example.com 443", Level::Broken, "all its networks are internal"),
        ("ing 10.0.0.200 9000", Level::Broken, "closed hides that host"),
        ("far 10.0.0.200 9000", Level::Warning, "outside the swarm"),
        ("far two 80", Level::Warning, "at the published ports of two, network closed has"),
    ];
    swarm.check(&cases).await;
}

#[tokio::test]
async fn an_address_is_followed_to_its_owner_in_its_family() {
    let (mut swarm, none) = (Swarm::default(), json!([]));
    swarm.add("good", &["closed"], &none).add("bad", &["closed"], &none).add("far", &["other"], &none);
    swarm
        .add("four", &[], &port(8001, "ingress"))
        .add("both", &[], &port(8002, "ingress"))
        .listening("0.0.0.0:80 [::]:80");
    swarm.add("six", &["other"], &port(8006, "ingress")).listening("[::]:80");
    let db = swarm.add("db", &["closed"], &none).task();
    (db.networks[0].addresses, db.service_name) = (vec!["10.0.0.9/24".parse().unwrap()], "db".to_owned());
    let by_task_name = format!("bad {} 80", db.name());
    let cases = [
        ("outside fd00::1 8001", Level::Broken, "refuses IPv6 clients"),
        ("outside 192.0.2.1 8006", Level::Broken, "refuses IPv4 clients"),
        ("far six 80", Level::Broken, "only at ::, and clients also get 10.0.0.5"),
        ("far six", Level::Warning, "only for IPv6"),
        ("198.51.100.1 four 8001", Level::Ok, "it listens on 80/tcp"),
        ("10.0.0.9 bad 80", Level::Broken, "does not allow db"),
        ("far node2 8001", Level::Warning, "resolves node2 to 192.0.2.2"),
        ("far example.com 443", Level::Warning, "resolved outside"),
        ("outside 192.0.2.1 8001", Level::Ok, "it listens on 80/tcp"),
        ("outside fd00::1 8002", Level::Ok, "it listens on 80/tcp"),
        ("outside 192.0.2.1 8003", Level::Broken, "no service or container publishes 8003/tcp"),
        ("good 10.0.0.77 80", Level::Broken, "no service or task has 10.0.0.77, which lies in the network closed"),
        ("good 10.0.0.9 80", Level::Ok, "10.0.0.9 is db in closed"),
        ("bad 10.0.0.9 80", Level::Broken, "does not allow bad"),
        (&by_task_name, Level::Broken, "does not allow bad"),
        ("far 10.0.0.9 80", Level::Broken, "10.0.0.9 is db in closed, which far is not in"),
    ];
    swarm.check(&cases).await;
}

#[tokio::test]
async fn a_name_is_resolved_as_the_source_does() {
    let (mut swarm, none) = (Swarm::default(), json!([]));
    for name in ["a_db", "b_db", "b_web", "c_web", "container:db"] {
        swarm.add(name, &["open"], &none);
    }
    swarm.add("named", &["open"], &none).task().spec.container.hostname = "Pg".to_owned();
    swarm.add("pinned", &["open"], &none).task().spec.container.hosts = vec!["192.0.2.9 db".to_owned()];
    swarm.add("b_twin", &["open"], &none).task().spec.container.hostname = "web".to_owned();
    swarm.add("etcd", &["open"], &none).task().spec.container.hostname = "etcd-{{.Task.Slot}}".to_owned();
    let idle = swarm.add("zk", &["open"], &none).task();
    (idle.spec.container.hostname, idle.status.state) = ("zk-{{.Task.Slot}}".to_owned(), TaskState::Failed);
    swarm.add("d_db", &["other"], &none);
    swarm.add("seeker", &["open"], &none).task().spec.container.dns.search = vec!["example.com".to_owned()];
    let cases = [
        ("b_web etcd-1 80", Level::Ok, "the tasks of etcd"),
        ("b_web etcd-2 80", Level::Broken, "no service has the name"),
        ("b_web zk-1 80", Level::Broken, "no task of zk runs with that host name"),
        ("b_web db.other 80", Level::Broken, "db.other resolves only in other, which b_web is not in"),
        ("b_web nosuch.other 80", Level::Broken, "no service has the name"),
        ("b_web localhost 80", Level::Ok, "it listens on 80/tcp"),
        ("b_web 127.0.0.1 5432", Level::Broken, "localhost is the task itself"),
        ("seeker mail 25", Level::Warning, "outside the swarm"),
        ("b_twin web 80", Level::Broken, "it calls itself and not b_web"),
        ("b_web db 80", Level::Ok, "the tasks of b_db"),
        ("b_web db. 80", Level::Ok, "the tasks of b_db"),
        ("b_web tasks.db.open 80", Level::Ok, "the tasks of b_db"),
        ("c_web db 80", Level::Warning, "each of a_db, b_db;"),
        ("b_web pg 80", Level::Ok, "the tasks of named"),
        ("b_web tasks.pg 80", Level::Broken, "no service has the name"),
        ("pinned db 80", Level::Warning, "not checked: /etc/hosts"),
    ];
    swarm.check(&cases).await;
    let lookup = types::Lookup { source: "b_web".to_owned(), name: "zk-1".to_owned(), ..types::Lookup::default() };
    let found = wrong_addresses::failed_lookups(&swarm.store().await.view(), &[lookup]);
    assert!(found[0].found.ends_with("no task of zk runs with that host name"), "{found:?}");
}

#[tokio::test]
async fn what_is_not_known_to_work_does_not_pass() {
    let (mut swarm, none) = (Swarm::default(), json!([]));
    swarm.add("web", &["open"], &none).add("own", &["open"], &port(8001, "ingress")).listening("10.0.0.5:80");
    swarm.add("foreign", &["open"], &none).listening("10.9.9.9:80");
    swarm.add("loopback", &["open"], &none).listening("127.0.0.1:80");
    let labels = &mut swarm.add("acl", &[], &port(8002, "ingress")).service().spec.annotations.labels;
    labels.insert("mesh.port.8002.allow".to_owned(), "10.1.0.0/16".to_owned());
    let first = swarm.add("half", &["open"], &none).task().clone();
    swarm.tasks.push(Task { id: TaskId::from_u128(99), slot: 2, ..first });
    let cases = [
        ("web own 80", Level::Ok, "it listens on 80/tcp"),
        ("outside own 8001", Level::Warning, "only at 10.0.0.5"),
        ("web foreign 80", Level::Broken, "only at 10.9.9.9, and clients also get 10.0.0.5"),
        ("web loopback", Level::Warning, "only on 127.0.0.1:80"),
        ("outside acl 8002", Level::Warning, "not checked: whether mesh.port.8002.allow"),
        ("web half 80", Level::Warning, "not checked in 1 of its tasks"),
    ];
    swarm.check(&cases).await;
    let (source, destination, protocol) = ("web".to_owned(), "own".to_owned(), "tcp".to_owned());
    swarm.flows.flows.push(types::Flow {
        source,
        destination,
        protocol,
        port: 80,
        refused: 1,
        ..types::Flow::default()
    });

    let cases = [("web own 80", Level::Warning, "refused connections")];
    swarm.check(&cases).await;
    swarm.flows.silent_nodes.insert("node2".to_owned(), String::new());
    swarm.check(&[("web own 80", Level::Warning, "not checked: the drops at node2")]).await;
}

#[tokio::test]
async fn a_wrong_address_is_named_for_the_service_that_was_meant() {
    let (mut swarm, none) = (Swarm::default(), json!([]));
    swarm.add("proxy", &["open"], &none).add("heir", &["open"], &none).add("good", &["closed"], &none);
    swarm.add("db", &["closed"], &none).add("web", &["open", "other"], &none);
    swarm.task().networks[1].addresses = vec!["10.0.7.5/24".parse().unwrap()];
    swarm.elapsed = std::time::Duration::from_secs(3);
    let (fine, wrong) = ((Level::Ok, "it listens"), |text| (Level::Warning, text));
    let astray = "web has that address in other, which proxy is not in -> unless a host outside the swarm has it too, make it use open";
    for (question, (to, port, address, former_name), (level, text)) in [
        ("proxy web 80", ("(outside)", 80, "10.0.7.5", ""), wrong(astray)),
        ("proxy heir 80", ("(outside)", 80, "10.0.7.5", ""), fine),
        ("proxy web 80", ("(outside)", 9000, "10.0.7.5", ""), fine),
        ("proxy web 80", ("(outside)", 80, "192.0.2.101", ""), fine),
        ("proxy web 80", ("heir", 80, "10.0.0.9", "tasks.web"), wrong("for tasks.web, and heir has it now")),
        ("proxy web 80", ("(unknown)", 80, "10.0.0.9", "web.open"), wrong("for web.open, and nobody has it now")),
        ("proxy heir 80", ("(unknown)", 80, "10.0.0.9", "web"), fine),
        ("proxy web 80", ("web", 80, "10.0.0.9", "tasks.web"), fine),
        ("proxy web 80", ("removed", 80, "10.0.0.9", "web"), fine),
        ("good db", ("(unknown)", 80, "10.0.0.9", ""), wrong("called 10.0.0.9 at 80/tcp 3 s ago: no task or service")),
        ("good db", ("(unknown)", 80, "10.0.0.9", ""), wrong("closed hides that host")),
        ("good db", ("(unknown)", 40_000, "10.0.0.9", ""), fine),
    ] {
        let call = json!({"Address": address, "FormerName": former_name, "SecondsAgo": 3});
        let drops = if to == "(unknown)" { json!({"UnknownEndpoint": 1}) } else { json!({}) };
        let source = question.split(' ').next();
        let flow = json!({"Source": source, "Destination": to, "Protocol": "tcp", "Port": port, "Drops": drops, "Calls": [call]});
        swarm.flows.flows = vec![from_value(flow).unwrap()];
        swarm.check(&[(question, level, text)]).await;
        swarm.flows.flows[0].calls[0].seconds_ago = 30;
        swarm.check(&[(question, Level::Ok, "it listens")]).await;
    }
}

#[tokio::test]
async fn the_longest_prefix_decides_on_a_ban() {
    let mut cluster = Cluster::new(ClusterId::from_u128(1));
    cluster.firewall = from_value(json!({"0.0.0.0/0": "ban", "203.0.113.7/32": "admit"})).unwrap();
    cluster.egress_firewall = from_value(json!({"198.51.100.0/24": "ban", "192.0.2.1/32": "ban"})).unwrap();
    let mut swarm = Swarm { cluster: Some(cluster), ..Swarm::default() };
    swarm.add("web", &["open"], &port(8001, "ingress")).add("api", &["open"], &json!([]));
    let labels = json!({"mesh.egress.admit": "198.51.100.0/24", "mesh.egress.ban": "2001:db8::/32, 198.51.100.9"});
    swarm.service().spec.annotations.labels = from_value(labels).unwrap();
    let cases = [
        ("outside web 8001", Level::Warning, "bans all clients"),
        ("203.0.113.8 web 8001", Level::Broken, "the swarm bans clients from 0.0.0.0/0"),
        ("203.0.113.7 web 8001", Level::Ok, "it listens"),
        ("web 198.51.100.1 443", Level::Broken, "the swarm bans web from 198.51.100.0/24"),
        ("web 192.0.2.1 8001", Level::Broken, "the swarm bans web from 192.0.2.1/32"),
        ("api 198.51.100.1 443", Level::Warning, "outside the swarm"),
        ("api 198.51.100.9 443", Level::Broken, "mesh.egress.ban bans api from 198.51.100.9/32"),
        ("api web 80", Level::Ok, "it listens"),
    ];
    swarm.check(&cases).await;
}

#[tokio::test]
async fn the_acl_of_a_port_is_checked_for_a_known_client() {
    let mut swarm = Swarm::default();
    let labels = json!({"mesh.port.8001.allow": "203.0.113.0/24", "mesh.port.8001.deny": "203.0.113.9"});
    swarm.add("web", &["open"], &port(8001, "ingress")).service().spec.annotations.labels = from_value(labels).unwrap();
    let cases = [
        ("outside web 8001", Level::Warning, "not checked: whether mesh.port.8001.allow"),
        ("203.0.113.8 web 8001", Level::Ok, "it listens"),
        ("203.0.113.9 web 8001", Level::Broken, "mesh.port.8001.deny=203.0.113.9 keeps"),
        ("198.51.100.1 192.0.2.1 8001", Level::Broken, "mesh.port.8001.allow=203.0.113.0/24 keeps 198.51.100.1 out"),
    ];
    swarm.check(&cases).await;
}

#[test]
fn an_unknown_name_is_judged_by_what_its_caller_has_got() {
    let flows = from_value(json!({
        "Flows": [{"Source": "web", "Destination": "(outside)", "Protocol": "tcp", "Port": 445, "Connections": 3}],
        "FailedLookups": [{"Source": "web", "Name": "nsa", "SecondsAgo": 2}],
    }));
    let flows = flows.unwrap();
    let level = |source, name, port| level_of_unknown(&flows, source, name, Some((Protocol::Tcp, port)));
    assert_eq!([level("web", "nas", 445), level("web", "nsa", 445)], [Some(Level::Warning), Some(Level::Broken)]);
    assert_eq!([level("web", "nas", 80), level("db", "nas", 445)], [None, None]);
}

#[tokio::test]
async fn a_program_in_the_hosts_network_needs_no_published_port() {
    let (mut swarm, none) = (Swarm::default(), json!([]));
    swarm.add("web", &["open"], &none).add("exporter", &["host"], &none).add("container:solo", &["host"], &none);
    swarm.add("shy", &["host"], &none).listening("127.0.0.1:82").add("shut", &["internal"], &none);
    swarm.add("mon_probe", &["host"], &none).task().spec.networks[0].aliases.clear();
    swarm.add("bound", &["host"], &none).listening("192.0.2.2:83");
    let cases = [
        ("outside exporter 80", Level::Warning, "not checked: the firewall of node2"),
        ("203.0.113.7 solo 80", Level::Warning, "not checked: the firewall of node2"),
        ("outside exporter 81", Level::Broken, "nothing listens on 81/tcp"),
        ("outside shy 82", Level::Broken, "only at 127.0.0.1"),
        ("web exporter 80", Level::Broken, "call the address of a node on which exporter runs"),
        ("shy exporter 80", Level::Broken, "shy is in the host's network, which has no names"),
        ("web 192.0.2.2 83", Level::Warning, "where bound is in the host's network"),
        ("web fd00::2 83", Level::Broken, "bound.1 on node2 listens on 83/tcp only at 192.0.2.2"),
        ("web node2 82", Level::Broken, "shy.1 on node2 listens on 82/tcp only at 127.0.0.1"),
        ("web 192.0.2.1 80", Level::Broken, "only at the nodes where they run: bound,"),
        ("exporter localhost 82", Level::Ok, "127.0.0.1 is its node"),
        ("exporter localhost 84", Level::Warning, "not checked"),
        ("shut 192.0.2.2 80", Level::Broken, "all its networks are internal"),
        ("web tasks.probe 80", Level::Broken, "mon_probe is in the host's network"),
    ];
    swarm.check(&cases).await;
}

#[tokio::test]
async fn the_hint_for_a_denied_flow_follows_its_way() {
    let mut swarm = Swarm::default();
    swarm.add("bad", &["closed"], &json!([])).add("web", &["closed"], &port(8001, "ingress"));
    let view = swarm.store().await.view();
    for (source, port, drop, expected) in [
        ("bad", 80, "NotAllowed", "explain bad web:80/tcp`"),
        ("bad", 8001, "NotAllowed", "explain bad 192.0.2.2:8001/tcp`"),
        ("container:gone", 80, "NotAllowed", "add it to the label mesh.allow-from"),
        ("bad", 80, "OverBudget", "label mesh.new-flows-per-second"),
    ] {
        let flow =
            json!([{"Source": source, "Destination": "web", "Protocol": "tcp", "Port": port, "Drops": {drop: 1}}]);
        let flows: Vec<types::Flow> = from_value(flow).unwrap();
        let found = [flow_findings::denials(&view, &flows, ""), flow_findings::rate_limits(&flows)].concat();
        assert!(matches!(&found[..], [only] if only.fix.ends_with(expected)), "{found:?}");
    }
}

#[tokio::test]
async fn an_earlier_call_is_named_while_it_may_be_the_cause_of_a_failure() {
    let (mut swarm, none) = (Swarm::default(), json!([]));
    swarm.add("bad", &["closed"], &none).add("good", &["closed"], &none).add("db", &["closed"], &none);
    let view = swarm.store().await.view();
    let flow = |source: &str, last_seen: u64| -> types::Flow {
        let flow = json!({"Source": source, "Destination": "db", "Drops": {"NotAllowed": 1}, "LastSeen": last_seen});
        from_value(flow).unwrap()
    };
    let time = |seconds| Timestamp::from_second(seconds).unwrap();
    let earlier = |failed: &[&'static str], now| EarlierCalls {
        view: &view,
        failed: failed.iter().map(|name| (*name, time(100))).collect(),
        now: time(now),
    };
    for (source, last_seen, count) in [("bad", 100, 1), ("bad", 99, 0), ("bad", 0, 1), ("good", 100, 0), ("db", 100, 0)]
    {
        let found = earlier(&["bad", "good"], 9000).findings(&swarm.inspections, vec![flow(source, last_seen)]);
        assert_eq!(found.len(), count, "{source} {last_seen}: {found:?}");
    }
    for (source, now, count) in [("bad", 3700, 1), ("bad", 3701, 0), ("good", 200, 0)] {
        let found = earlier(&[], now).findings(&swarm.inspections, vec![flow(source, 100)]);
        assert_eq!(found.len(), count, "{source} {now}: {found:?}");
    }
    for (failed, now, is_named) in [("good", 9000, true), ("bad", 700, true), ("bad", 701, false)] {
        let refused = |port| types::Flow { protocol: "tcp".to_owned(), port, refused: 1, ..flow("good", 100) };
        let found = earlier(&[failed], now).findings(&swarm.inspections, vec![refused(80), refused(81)]);
        assert_eq!(found.len(), usize::from(is_named), "{failed} {now}: {found:?}");
        let lookup =
            from_value(json!({"Source": "good", "Name": "db", "Unanswered": true, "SecondsAgo": now - 100})).unwrap();
        assert_eq!(earlier(&[failed], now).may_be_cause(&lookup), is_named, "{failed} {now}");
    }
    let found = flow_findings::denials(&view, &[flow("good", 1), flow("bad", 1)], "");
    assert!(found[0].fix.contains("explain bad db"), "{found:?}");
}

#[tokio::test]
async fn a_failed_lookup_is_named_if_the_shared_network_lacks_the_alias() {
    let mut swarm = Swarm::default();
    swarm.add("proxy", &["open"], &json!([])).add("s_web", &["open", "other"], &json!([]));
    swarm.task().spec.networks[0].aliases.clear();
    let view = swarm.store().await.view();
    let lookup = |name: &str| types::Lookup { source: "proxy".to_owned(), name: name.to_owned(), ..Default::default() };
    let found = wrong_addresses::failed_lookups(&view, &[lookup("web"), lookup("s_web")]);
    assert!(matches!(&found[..], [only] if only.found.contains("an alias of s_web only in")), "{found:?}");
}

#[tokio::test]
async fn a_service_that_another_hides_by_its_name_is_named() {
    let (mut swarm, none) = (Swarm::default(), json!([]));
    swarm.add("t_web", &["other", "open"], &none).add("t_db", &["open"], &none);
    swarm.add("u_web", &["other", "closed"], &none).add("u_db", &["closed"], &none);
    swarm.add("shop_db", &["other"], &none).listening("0.0.0.0:5432");
    let cases = [
        ("t_web db 80", Level::Ok, "db stands for t_db, not for shop_db"),
        ("t_web db 5432", Level::Broken, "-> db is a name of shop_db too"),
        ("t_web t_db 5432", Level::Broken, "-> use that port"),
        ("u_web db 80", Level::Broken, "by its full name; else to allow it"),
    ];
    swarm.check(&cases).await;
    for (port, advice) in [(5432, "-> db is a name of shop_db too"), (81, "-> use that port")] {
        let flow = json!([{"Source": "t_web", "Destination": "t_db", "Protocol": "tcp", "Port": port, "Refused": 1}]);
        swarm.flows.flows = from_value(flow).unwrap();
        swarm.check(&[("t_web t_db 80", Level::Warning, advice)]).await;
    }
}

#[tokio::test]
async fn one_command_allows_all_that_an_audit_has_ever_counted() {
    let (mut swarm, none) = (Swarm::default(), json!([]));
    for name in ["cron", "stat", "good", "db"] {
        swarm.add(name, &["closed"], &none);
    }
    swarm.service().spec.annotations.labels.insert("mesh.allow-from-mode".to_owned(), "audit".to_owned());
    let flows =
        ["cron", "stat", "good", "removed"].map(|source| json!({"Source": source, "Destination": "db", "Audited": 1}));
    let (view, flows) = (swarm.store().await.view(), flows.map(|flow| from_value(flow).unwrap()));
    let found = Parties::of(&view).tolerated(&swarm.inspections, &flows);
    let [only] = &found[..] else { panic!("{found:?}") };
    assert_eq!(only.found, "cron has called db, stat has called db: network closed denies such calls after the audit");
    assert!(only.fix.ends_with("'mesh.allow-from=good,cron,stat' closed`"), "{only:?}");
    assert!(mesh_control::access_rules::doubts(&view, swarm.service(), &[])[0].contains("not enforced for it"));
}

#[tokio::test]
async fn a_failed_lookup_of_a_service_without_replicas_is_named() {
    let mut swarm = Swarm::default();
    swarm.add("web", &["open"], &json!([])).add("db", &["open"], &json!([]));
    swarm.service().spec.mode = mesh_model::service::ServiceMode::Replicated { replicas: 0 };
    let lookup = from_value(json!({"Source": "web", "Name": "db"})).unwrap();
    let found = wrong_addresses::failed_lookups(&swarm.store().await.view(), &[lookup]);
    assert!(found[0].found.ends_with("db is scaled to 0"), "{found:?}");
}

#[tokio::test]
async fn a_short_name_is_missed_in_its_own_stack_first() {
    let (mut swarm, none) = (Swarm::default(), json!([]));
    swarm.add("prod_db", &["closed"], &none).add("stg_web", &["open"], &none);
    let cases = [
        ("stg_web db 80", Level::Broken, "-> stack stg has no db"),
        ("stg_web prod_db 80", Level::Broken, "-> add stg_web"),
    ];
    swarm.check(&cases).await;
    let lookup = from_value(json!({"Source": "stg_web", "Name": "db"})).unwrap();
    let found = wrong_addresses::failed_lookups(&swarm.store().await.view(), &[lookup]);
    assert!(found[0].fix.starts_with("stack stg has no db"), "{found:?}");
    swarm.add("stg_db", &["other"], &none);
    swarm.check(&[("stg_web db 80", Level::Broken, "-> add stg_web to the network other")]).await;
}

#[tokio::test]
async fn a_name_of_two_stacks_comes_before_the_advice_to_open_one() {
    let (mut swarm, none) = (Swarm::default(), json!([]));
    swarm.add("bad", &["closed"], &none).add("a_web", &["closed"], &none).add("b_web", &["closed"], &none);
    swarm.check(&[("bad web 80", Level::Broken, "-> web is a name of b_web too")]).await;
    let flows = json!([{"Source": "bad", "Destination": "a_web", "Drops": {"NotAllowed": 1}}, {"Source": "bad", "Destination": "b_web"}]);
    let found = flow_findings::denials(&swarm.store().await.view(), &from_value::<Vec<_>>(flows).unwrap(), "");
    assert!(found[0].fix.starts_with("web is a name of b_web too"), "{found:?}");
}

#[tokio::test]
async fn a_port_may_be_published_only_on_the_data_path_interface() {
    let spec = from_value(json!({"annotations": {"labels": {"mesh.published-at": "data-path"}}})).unwrap();
    let mut swarm =
        Swarm { cluster: Some(Cluster { spec, ..Cluster::new(ClusterId::from_u128(1)) }), ..Swarm::default() };
    swarm.add("web", &["open"], &port(8080, "ingress")).listening("0.0.0.0:80 [::]:80");
    let cases = [
        ("outside 192.0.2.1 8080", Level::Ok, "leads to port 80"),
        ("outside fd00::1 8080", Level::Warning, "unless fd00::1 is on it"),
        ("outside web 8080", Level::Warning, "only on the data path interface"),
    ];
    swarm.check(&cases).await;
}
