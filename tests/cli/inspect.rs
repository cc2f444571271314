//! What tools read of containers, networks, volumes and the daemon, on a manager and a worker with real containers.

use std::fs;
use std::path::Path;

use harness::Plan;
use harness::nodes::{Node, Nodes};
use serde_json::{Value, json};

use super::api::ask;
use super::containers::{docker, shell};

#[test]
fn tools_read_what_containers_networks_and_volumes_were_made_with() {
    super::docker::require_docker();
    let plan = Plan { nodes: 2, clients: 0, ..Plan::default() };
    let nodes = Nodes::start(&plan, &shell()).unwrap_or_else(|error| panic!("{error:#}"));
    nodes.form(1).unwrap();
    let (manager, worker) = (&nodes.nodes[0], &nodes.nodes[1]);
    docker(manager, "network create -d overlay front");
    docker(
        manager,
        "service create -d --no-resolve-image --name agent --mode global --network name=front,alias=a -e S={{.Service.Name}} \
         --mount src={{.Service.Name}},dst=/state,volume-label=of=task --limit-memory 64m --host db:10.9.9.9 \
         -p mode=host,published=8081,target=81 --stop-signal KILL --entrypoint /bin/sleep shell:1 1000",
    );
    check_network_creation(manager);
    nodes.until_running(0, "agent", 2).unwrap();
    let task = check_task(&nodes, worker);
    check_standalone(worker);
    check_filters(worker, &task);
    check_cadvisor(worker);
    check_volumes(worker);
    check_anonymous_volumes(worker);
    check_job(manager);
}

fn get(node: &Node, path: &str) -> Value {
    ask(&node.socket(), "GET", path, "").json()
}

/// Asserts the members that `expected` has.
#[track_caller]
fn assert_has(found: &Value, expected: &Value) {
    for (name, value) in expected.as_object().unwrap() {
        match value.as_object() {
            Some(members) if !members.is_empty() => assert_has(&found[name], value),
            _ => assert_eq!(found.get(name), Some(value), "{name} in {found}"),
        }
    }
}

fn check_network_creation(manager: &Node) {
    for (request, status) in [
        (json!({"Name": "plain", "Labels": {"keep": ""}}), 201),
        (json!({"Name": "bridged", "Driver": "bridge"}), 201),
        (json!({"Name": "x", "Driver": "bridge", "Options": {"com.docker.network.bridge.enable_icc": "false"}}), 400),
        (json!({"Name": "x", "Driver": "macvlan"}), 400),
        (json!({"Name": "x", "IPAM": {"Config": [{"Gateway": "10.9.0.1"}]}}), 400),
        (json!({"Name": "x", "IPAM": {"Config": [{"IPRange": "10.9.0.0/25"}]}}), 400),
    ] {
        assert_eq!(
            ask(&manager.socket(), "POST", "/networks/create", &request.to_string()).status,
            status,
            "{request}"
        );
    }
    assert_has(&get(manager, "/networks/plain"), &json!({"Driver": "overlay", "Attachable": true}));
    assert_has(&get(manager, "/networks/bridged"), &json!({"Driver": "bridge", "Attachable": true, "Scope": "swarm"}));
    assert_eq!(docker(manager, "network ls -f dangling=true --format {{.Name}}"), "bridged\nplain");
    assert_eq!(docker(manager, "network prune -f --filter label!=keep"), "Deleted Networks:\nbridged");
    assert_eq!(get(manager, "/swarm")["DefaultAddrPool"], json!(["10.0.0.0/8"]));
}

/// Follows Portainer's agent, which inspects itself and then its networks. Returns the container's name.
fn check_task(nodes: &Nodes, worker: &Node) -> String {
    let listed = &get(worker, "/containers/json")[0];
    let id = listed["Id"].as_str().unwrap();
    let own = get(worker, &format!("/containers/{}/json", &id[..12]));
    let expected = json!({
        "Config": {"Env": ["S=agent"], "Entrypoint": ["/bin/sleep"], "Cmd": ["1000"], "StopSignal": "KILL"},
        "HostConfig": {
            "Memory": 64 << 20, "ExtraHosts": ["db:10.9.9.9"], "Privileged": false,
            "PortBindings": {"81/tcp": [{"HostIp": "", "HostPort": "8081"}]},
        },
        "Mounts": listed["Mounts"],
        "NetworkSettings": listed["NetworkSettings"],
    });
    assert_has(&own, &expected);
    let volume = get(worker, "/volumes/agent");
    assert_eq!(volume["Labels"], json!({"of": "task"}));
    assert_has(&own["Mounts"][0], &json!({"Name": "agent", "Source": volume["Mountpoint"], "Destination": "/state"}));
    let front = &own["NetworkSettings"]["Networks"]["front"];
    let mac = docker(worker, &format!("exec {id} /bin/cat /sys/class/net/eth0/address"));
    assert_has(front, &json!({"MacAddress": mac, "Aliases": ["a"]}));
    let path = format!("/networks/{}", front["NetworkID"].as_str().unwrap());
    let member = json!({"IPv4Address": format!("{}/24", front["IPAddress"].as_str().unwrap()), "MacAddress": mac});
    assert_has(&get(worker, &path), &json!({"Scope": "swarm", "Labels": {}, "Containers": {id: member}}));
    nodes.until("both nodes are peers", |_| Ok(get(worker, &path)["Peers"][1]["IP"].is_string())).unwrap();
    assert_eq!(docker(worker, "network ls -f scope=swarm --format {{.Name}}"), "front\ningress");
    assert!(worker.refused(&["network", "rm", "front"]).unwrap().contains("not a swarm manager"));
    own["Name"].as_str().unwrap()[1..].to_owned()
}

fn check_standalone(worker: &Node) {
    let id = docker(
        worker,
        "run -d --name box -v data:/data:ro -v /scratch --tmpfs /t:size=1m -p 3457:82 --expose 53/udp --stop-timeout 0 \
         --health-cmd true --health-interval 1h --log-opt max-size=1m -l keep shell:1 /bin/sleep 1000",
    );
    let own = get(worker, "/containers/box/json");
    let expected = json!({
        "Config": {
            "StopTimeout": 0, "Entrypoint": null, "Volumes": {"/scratch": {}}, "AttachStdout": false,
            "Healthcheck": {"Test": ["CMD-SHELL", "true"], "Interval": 3_600_000_000_000_u64},
        },
        "HostConfig": {
            "Binds": ["data:/data:ro"], "Tmpfs": {"/t": "size=1m"}, "AutoRemove": false, "RestartPolicy": {"Name": "no"},
            "LogConfig": {"Type": "json-file", "Config": {"max-size": "1m"}},
        },
        "NetworkSettings": {"IPAddress": "172.18.0.2", "Networks": {"bridge": {"Gateway": "172.18.0.1"}}},
    });
    assert_has(&own, &expected);
    assert_has(&own["Mounts"][0], &json!({"Type": "volume", "Name": "data", "Mode": "ro", "RW": false}));
    for path in [&own["Mounts"][1]["Source"], &own["HostsPath"], &own["LogPath"]] {
        assert!(Path::new(path.as_str().unwrap()).exists(), "{path}");
    }
    assert_eq!(get(worker, "/networks/bridge")["Containers"][&id]["Name"], "box");
    assert_eq!(docker(worker, "ps -l --format {{.Ports}}"), "53/udp, 80/tcp, 0.0.0.0:3457->82/tcp");
    super::schema::check_container(&worker.socket(), &id, "shell:1");
}

fn check_filters(worker: &Node, task: &str) {
    let (since, both) = (format!("since={task}"), format!("box\n{task}"));
    for (filter, names) in [
        ("network=front", task),
        ("volume=data", "box"),
        ("volume=/state", task),
        ("publish=3000-4000", "box"),
        ("publish=82", ""),
        ("expose=53/udp", "box"),
        ("expose=53", ""),
        ("before=box", task),
        (since.as_str(), "box"),
        ("name=^/(box|other)$", "box"),
        ("ancestor=docker.io/library/shell:1", both.as_str()),
        ("ancestor=shell", ""),
    ] {
        assert_eq!(docker(worker, &format!("ps --format {{{{.Names}}}} -f {filter}")), names, "{filter}");
    }
    for filter in ["status=up", "publish=80:80"] {
        assert!(worker.refused(&["ps", "-f", filter]).unwrap().contains(filter));
    }
}

fn check_cadvisor(worker: &Node) {
    let (info, own) = (get(worker, "/info"), get(worker, "/containers/box/json"));
    assert_eq!(info["ServerVersion"], "29.5.2+mesh");
    assert_has(
        &get(worker, "/version")["Components"][1],
        &json!({"Name": "mesh", "Version": env!("CARGO_PKG_VERSION")}),
    );
    let [root, driver, id] = [&info["DockerRootDir"], &info["Driver"], &own["Id"]].map(|text| text.as_str().unwrap());
    let mount = fs::read_to_string(format!("{root}/image/{driver}/layerdb/mounts/{id}/mount-id")).unwrap();
    assert!(Path::new(&format!("{root}/{driver}/{mount}/diff")).is_dir());
}

fn check_volumes(worker: &Node) {
    let share = tempfile::tempdir().unwrap();
    fs::write(share.path().join("file"), "shared").unwrap();
    docker(worker, &format!("volume create -o type=none -o o=bind -o device={} share", share.path().display()));
    docker(worker, "volume create --label keep programs");
    assert!(Path::new(get(worker, "/volumes/programs")["Mountpoint"].as_str().unwrap()).is_dir());
    // The image populates `programs`, or there would be no /bin/cat.
    let run = "run --name once --network plain -v share:/share -v programs:/bin shell:1 /bin/cat /share/file";
    assert_eq!(docker(worker, run), "shared");
    assert_eq!(docker(worker, "ps -l --format {{.Names}}:{{.Ports}}:{{.Networks}}"), "once::plain");
    assert!(worker.refused(&["volume", "create", "-o", "size=1"]).unwrap().contains("unknown option"));
    assert!(!docker(worker, "container prune -f --filter until=24h").contains("Deleted"));
    assert!(docker(worker, "container prune -f --filter label!=keep").contains("Deleted"));
    let nameless = docker(worker, "volume create");
    assert_eq!(ask(&worker.socket(), "POST", "/volumes/prune", "").json()["VolumesDeleted"], json!([nameless]));
    assert!(docker(worker, "volume prune -f --filter label!=keep").starts_with("Deleted Volumes:\nshare\n\n"));
    assert!(share.path().join("file").exists());
    assert_eq!(docker(worker, "volume ls -q -f label=keep"), "programs");
    assert_eq!(docker(worker, "events --until=-1s -f volume=share --format {{.Action}}"), "create\ndestroy");
    assert_eq!(docker(worker, "events --until=-1s -f network=plain --format {{.Action}}"), "connect\ndisconnect");
    assert_eq!(docker(worker, "events --since 2h --until 1h"), "");
}

/// They outlive a plain `rm`, and `rm -v` while another container mounts them.
fn check_anonymous_volumes(worker: &Node) {
    let [kept, shared, gone] = ["kept", "shared", "gone"].map(|name| {
        docker(worker, &format!("create --name {name} -v /anonymous shell:1 /bin/sleep 0"));
        get(worker, &format!("/containers/{name}/json"))["Mounts"][0]["Name"].as_str().unwrap().to_owned()
    });
    docker(worker, &format!("create -v {shared}:/anonymous shell:1 /bin/sleep 0"));
    docker(worker, "rm kept");
    docker(worker, "rm -v shared gone");
    let left = docker(worker, "volume ls -q");
    assert_eq!([&kept, &shared, &gone].map(|name| left.contains(name)), [true, true, false]);
    assert_eq!(ask(&worker.socket(), "POST", "/volumes/prune", "").json()["VolumesDeleted"], json!([kept]));
}

/// `service create` returns, and the containers have the names that `service ps` shows.
fn check_job(manager: &Node) {
    docker(
        manager,
        "service create -q --no-resolve-image --name job --mode replicated-job --replicas 2 \
         --constraint node.role==manager shell:1 /bin/sleep 0",
    );
    let [tasks, containers] =
        ["service ps job --no-trunc --format {{.Name}}.{{.ID}}", "ps -a -f name=^job --format {{.Names}}"]
            .map(|line| docker(manager, line).lines().map(str::to_owned).collect::<std::collections::BTreeSet<_>>());
    assert_eq!((tasks.len(), &tasks), (2, &containers));
    assert_eq!(docker(manager, "events --until=-1s -f service=job --format {{.Action}}"), "create");
}
