//! Plans for described swarms.

use serde_json::{Value, from_value, json};

use super::docker::{Host, Swarm};
use super::{Local, Plan};
use crate::types::{HostAnswer, ImportNodeId};

const LOCAL: Local = Local { check: |_| Ok(Vec::new()), ask: |_| HostAnswer::default() };

/// Each service has one running task on node `a`. Its words are a name, and then `+network`, `@stack`, `:port`, a volume or a `/directory`.
fn swarm(services: &str) -> Swarm {
    let node =
        json!({"ID": "a", "Status": {"State": "ready"}, "Description": {"Hostname": "a", "Platform": {"OS": "linux"}}});
    let networks =
        json!([{"Id": "x", "Name": "x", "Driver": "overlay"}, {"Id": "y", "Name": "y", "Driver": "overlay"}]);
    let mut swarm =
        Swarm { nodes: vec![from_value(node).unwrap()], networks: from_value(networks).unwrap(), ..Swarm::default() };
    swarm.hosts.insert("a".into(), Host { node: Some(ImportNodeId::from_u128(1)), ..Host::default() });
    for (name, words) in services.split(", ").map(|it| it.split_once(' ').unwrap_or((it, ""))) {
        let with = |sign| words.split(' ').filter_map(move |it| it.strip_prefix(sign));
        let mounts =
            words.split_whitespace().filter(|it| !it.starts_with(['+', '@', ':'])).map(|it| json!({"Source": it}));
        let task = json!({"Networks": Value::from_iter(with('+').map(|it| json!({"Target": it}))), "ContainerSpec": {"Mounts": Value::from_iter(mounts)}});
        let labels = Value::from_iter(with('@').map(|it| (super::groups::STACK_LABEL, it)));
        let ports = Value::from_iter(
            with(':').map(|it| json!({"PublishedPort": it.parse::<u16>().unwrap(), "Protocol": "tcp"})),
        );
        let spec =
            json!({"Name": name, "Labels": labels, "TaskTemplate": task, "Mode": {"Replicated": {"Replicas": 1}}});
        swarm.services.push(from_value(json!({"ID": name, "Spec": spec, "Endpoint": {"Ports": ports}})).unwrap());
        let status = json!({"State": "running", "ContainerStatus": {}});
        let task = json!({"ServiceID": name, "Slot": 1, "NodeID": "a", "DesiredState": "running", "Status": status});
        swarm.tasks.push(from_value(task).unwrap());
    }
    swarm
}

#[test]
fn services_that_share_anything_move_together_and_unprotected_writers_last() {
    for (services, expected) in [
        ("a, b", "a|b|"),
        ("a +x, b +y, c +x +y, d", "a b c|d|"),
        ("a data, b data, c other", "a b|c|"),
        ("a @s, b @s +x, c +x", "a b c|"),
        ("a /srv/a, b /srv/b +x, c +x, d /run/docker.sock", "d|a b c"),
        ("a v{{.Task.Slot}}, b v1", "a b|"),
        ("a data, b /volumes/data/_data", "a b"),
    ] {
        let names =
            |it: &crate::types::ImportGroup| Vec::from_iter(it.services.iter().map(|it| &*it.spec.name)).join(" ");
        assert_eq!(Vec::from_iter(swarm(services).groups().iter().map(names)).join("|"), expected, "{services}");
    }
}

/// Scales the first service to 0, and leaves files in its volume `data` on these nodes.
fn rest(swarm: &mut Swarm, nodes: &[&str]) {
    swarm.tasks.remove(0);
    swarm.services[0].spec.mode = from_value(json!({"Replicated": {"Replicas": 0}})).unwrap();
    for (number, node) in (7..).zip(nodes) {
        let host = swarm.hosts.entry((*node).into()).or_default();
        host.node = Some(ImportNodeId::from_u128(number));
        host.volumes.push(from_value(json!({"Name": "data", "Driver": "local", "Mountpoint": "/data"})).unwrap());
        host.answer.filled.insert("/data".into());
    }
}

#[test]
fn a_service_without_tasks_has_its_home_where_its_files_are_or_else_keeps_its_markers() {
    for (nodes, home, guarded) in [(&[][..], None, 0), (&["b"], Some(7), 0), (&["a", "b"], None, 1)] {
        let mut swarm = swarm("db data");
        rest(&mut swarm, nodes);
        let group = swarm.groups().remove(0);
        assert_eq!(group.services[0].imported.homes.get(&1).copied(), home.map(ImportNodeId::from_u128));
        assert_eq!(group.guarded.len(), guarded, "{nodes:?}");
    }
}

#[test]
fn a_tag_that_has_moved_is_an_obstacle_only_while_its_tasks_run_different_images() {
    // Docker shows each container with a name, or else its ID, and with that ID.
    for (containers, is_obstacle) in [
        ([["old", "old"], ["app:1", "new"]], true),
        ([["old", "old"], ["old", "old"]], false),
        ([["app:1", "amd64"], ["app:1", "arm64"]], false),
    ] {
        let mut swarm = swarm("db");
        swarm.services[0].spec.task_template.container_spec.get_or_insert_default().image = "app:1".to_owned();
        for [image, id] in containers {
            let fields = json!({"Labels": {super::docker::SERVICE_LABEL: "db"}, "Image": image, "ImageID": id});
            swarm.hosts.get_mut("a").unwrap().containers.push(from_value(fields).unwrap());
        }
        let obstacles = Plan::new(&swarm, LOCAL, &[]).obstacles;
        let is_named = obstacles.iter().any(|(found, _)| found.contains("a former image of the name app:1"));
        assert_eq!(is_named, is_obstacle, "{containers:?}: {obstacles:?}");
    }
}

#[test]
fn each_obstacle_is_named_and_only_its_own_name_accepts_it() {
    fn host(swarm: &mut Swarm) -> &mut Host {
        swarm.hosts.get_mut("a").unwrap()
    }
    fn restrict(swarm: &mut Swarm) {
        host(swarm).answer.restricted.insert("80/tcp".into(), "-j DROP".into());
    }
    fn restrict_with(swarm: &mut Swarm, rule: &str) {
        restrict(swarm);
        swarm.services[0].spec.labels.insert(format!("mesh.port.80.{rule}"), String::new());
    }
    fn container(swarm: &mut Swarm, fields: Value) {
        host(swarm).containers.push(from_value(fields).unwrap());
    }
    fn complete(swarm: &mut Swarm) {
        (swarm.tasks[0].status.state, swarm.tasks[0].desired_state) = ("complete".into(), "shutdown".into());
        swarm.services[0].spec.task_template.restart_policy = from_value(json!({"Condition": "none"})).unwrap();
    }
    type Change = fn(&mut Swarm);
    let anonymous: Change = |it| {
        container(
            it,
            json!({"Labels": {super::docker::SERVICE_LABEL: "db"}, "Mounts": [{"Type": "volume", "Name": "f0", "Destination": "/d"}]}),
        );
        host(it).volumes.push(from_value(json!({"Name": "f0", "Mountpoint": "/f0"})).unwrap());
        host(it).answer.filled.insert("/f0".into());
    };
    fn publish(swarm: &mut Swarm, ip: &str, port: u16) {
        let ports = json!([{"IP": ip, "PublicPort": port, "PrivatePort": 80, "Type": "tcp"}]);
        container(swarm, json!({"Labels": {super::docker::SERVICE_LABEL: "db"}, "Ports": ports}));
        host(swarm).answer.restricted.insert("32768/tcp".into(), "-j DROP".into());
    }
    let cases: [(Change, &str, &str); 26] = [
        (|it| it.nodes[0].spec.availability = "pause".into(), "", "node a is paused"),
        (|it| container(it, json!({"Mounts": [{"Source": "/d/volumes/data/_data/sub"}]})), "", "uses volume data"),
        (|it| host(it).info.security_options.push("name=no-new-privileges".into()), "", "no-new-privileges"),
        (|it| publish(it, "::", 80), "", ""),
        (|it| publish(it, "127.0.0.1", 80), "", "port 80/tcp of service db only at 127.0.0.1"),
        (|it| publish(it, "0.0.0.0", 32768), "80/tcp", "may restrict port 32768/tcp"),
        (|it| publish(it, "0.0.0.0", 32768), "db:ports", ""),
        (|it| rest(it, &["a"]), "", ""),
        (|it| rest(it, &["a", "b"]), "", "which of a, b has its data"),
        (|_| (), "", ""),
        (|it| it.nodes[0].status.state = "down".into(), "", "node a is down"),
        (|it| it.tasks[0].status.state = "failed".into(), "", "runs 0 of 1"),
        (complete, "", "runs 0 of 1"),
        (|it| (complete(it), it.services[0].endpoint.ports.clear()).0, "", ""),
        (|it| it.services[0].update_status = from_value(json!({"State": "updating"})).unwrap(), "", "being updated"),
        (|it| it.services[0].spec.mode = from_value(json!({"GlobalJob": {}})).unwrap(), "", "job db is running"),
        (|it| it.own_services = swarm("own :80").services, "", "port 80/tcp of service db is taken"),
        (|it| container(it, json!({"Mounts": [{"Name": "data"}]})), "", "uses volume data"),
        (|it| container(it, json!({"NetworkSettings": {"Networks": {"x": {}}}})), "", "uses network x"),
        (restrict, "443/tcp", "may restrict port 80/tcp"),
        (restrict, "80/tcp", ""),
        (|it| restrict_with(it, "allow"), "", ""),
        (|it| restrict_with(it, "deny"), "", "may restrict port 80/tcp"),
        (|it| restrict_with(it, "bind"), "", "may restrict port 80/tcp"),
        (anonymous, "", "anonymous volume at /d"),
        (anonymous, "db:/d", ""),
    ];
    for (change, accepted, expected) in cases {
        let mut swarm = swarm("db data +x :80");
        change(&mut swarm);
        let found =
            Vec::from_iter(Plan::new(&swarm, LOCAL, &[accepted.to_owned()]).obstacles.into_iter().map(|it| it.0));
        assert!(
            found.len() == usize::from(!expected.is_empty()) && found.concat().contains(expected),
            "{expected}: {found:?}"
        );
    }
}

#[test]
fn what_an_engine_adds_and_what_mesh_has_in_the_way_are_obstacles() {
    fn network(name: &str, subnet: &str, vni: u32) -> crate::types::Network {
        let options = json!({"com.docker.network.driver.overlay.vxlanid_list": vni.to_string()});
        let ipam = json!({"Config": [{"Subnet": subnet}]});
        from_value(
            json!({"Name": name, "Driver": "overlay", "Ingress": name == "ingress", "Options": options, "IPAM": ipam}),
        )
        .unwrap()
    }
    let engine = |info: Value| (info, false, Vec::new());
    let own = |name, subnet, vni| (json!({}), false, vec![network(name, subnet, vni)]);
    for ((info, enforces_selinux, own_networks), expected) in [
        (engine(json!({"DefaultRuntime": "runc", "SecurityOptions": ["name=seccomp,profile=builtin"]})), ""),
        (engine(json!({"DefaultRuntime": "runsc"})), "runs its tasks with runsc"),
        (engine(json!({"SecurityOptions": ["name=seccomp,profile=/etc/strict.json"]})), "profile /etc/strict.json"),
        ((json!({}), true, Vec::new()), "closes the bind mounts of db"),
        ((json!({"SecurityOptions": ["name=selinux"]}), true, Vec::new()), ""),
        (own("x", "10.0.1.0/24", 4097), ""),
        (own("x", "10.0.2.0/24", 4097), "network x has its name"),
        (own("other", "10.0.0.0/16", 4097), "network other has the subnet 10.0.0.0/16"),
        (own("other", "10.0.2.0/24", (1 << 20) + 4097), "network other has the VXLAN ID 1052673"),
        (own("other", "10.0.2.0/24", 4097), ""),
        (own("ingress", "10.0.1.0/24", 4096), ""),
    ] {
        let mut swarm = swarm("db /srv");
        swarm.networks = vec![network("x", "10.0.1.0/24", 4097), network("ingress", "10.9.0.0/24", 4096)];
        swarm.own_networks = own_networks;
        let host = swarm.hosts.get_mut("a").unwrap();
        (host.info, host.answer.enforces_selinux) = (from_value(info).unwrap(), enforces_selinux);
        let found = Vec::from_iter(Plan::new(&swarm, LOCAL, &[]).obstacles.into_iter().map(|it| it.0));
        assert!(
            found.len() == usize::from(!expected.is_empty()) && found.concat().contains(expected),
            "{expected}: {found:?}"
        );
    }
}

#[test]
fn a_proxy_and_the_snap_are_noted() {
    let mut swarm = swarm("db");
    swarm.nodes.push(swarm.nodes[0].clone());
    let info = json!({"HttpsProxy": "http://proxy.test", "DockerRootDir": "/var/snap/docker/common/var-lib-docker"});
    swarm.hosts.get_mut("a").unwrap().info = from_value(info).unwrap();
    let notes = Vec::from_iter(Plan::new(&swarm, LOCAL, &[]).notes).concat();
    assert!(notes.contains("pulls through a proxy") && notes.contains("join mesh by hand"), "{notes}");
}
