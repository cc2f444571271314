//! A disk that two nodes see is mounted only where its task runs.

use std::fs;

use harness::loop_disk::LoopDisk;
use harness::nodes::Nodes;

use super::{IMAGE, swarm, turn};

/// Appends the secret to a file on the disk.
const PROGRAM: &str = "cat /run/secrets/key >>/data/runs; exec /whoami";

/// What a node has mounted for its containers, apart from their roots and network namespaces.
fn held(nodes: &Nodes, at: usize) -> usize {
    let (all, spaces) = (nodes.nodes[at].mounts().unwrap(), nodes.nodes[at].spaces().unwrap());
    all.iter().filter(|path| !path.ends_with("rootfs") && !spaces.contains(path)).count()
}

/// Waits until the task runs on a node and the disk shows so many runs, and returns its container.
fn until_run(nodes: &Nodes, at: usize, runs: usize) -> String {
    let container = || nodes.docker(at, &["ps", "-q"]).map(|id| id.trim().to_owned());
    let read = |nodes: &Nodes| nodes.docker(at, &["exec", &container()?, "/bin/sh", "-c", "cat /data/runs"]);
    nodes.until("it has run", |nodes| Ok(read(nodes).is_ok_and(|text| text.trim() == "x".repeat(runs)))).unwrap();
    container().unwrap()
}

#[test]
fn a_disk_moves_with_its_task_and_a_waiting_task_mounts_nothing() {
    let _turn = turn();
    let disk = LoopDisk::new().unwrap();
    let mut nodes = swarm(2, 1);
    let docker = |nodes: &Nodes, line: &str| nodes.docker(0, &line.split(' ').collect::<Vec<_>>()).unwrap();
    let key = tempfile::NamedTempFile::new().unwrap();
    fs::write(&key, "x").unwrap();
    docker(&nodes, &format!("secret create key {}", key.path().display()));
    docker(&nodes, "node update --availability drain node2");
    let mount =
        format!("src=disk,dst=/data,volume-driver=local,volume-opt=type=ext4,volume-opt=device={}", disk.device);
    let create =
        format!("service create -d -q --name db -l mesh.volumes=move --secret key --restart-delay 10s --mount {mount}");
    let command = ["--entrypoint", "/bin/sh", IMAGE, "-c", PROGRAM];
    nodes.docker(0, &create.split(' ').chain(command).collect::<Vec<_>>()).unwrap();
    until_run(&nodes, 0, 1);
    docker(&nodes, "node update --availability active node2");
    docker(&nodes, "node update --availability drain node1");
    let container = until_run(&nodes, 1, 2);
    assert_eq!(held(&nodes, 0), 0, "the ended task holds a mount");

    // The successor waits for its delay, during which its node reboots.
    nodes.docker(1, &["kill", &container]).unwrap();
    let waiting = |nodes: &Nodes| nodes.docker(1, &["ps", "-aq", "--filter", "status=created"]);
    nodes.until("the successor is prepared", |nodes| Ok(!waiting(nodes)?.trim().is_empty())).unwrap();
    let prepared = waiting(&nodes).unwrap();
    assert_eq!((held(&nodes, 1), disk.is_mounted()), (0, false), "the waiting task holds a mount");
    let worker = &mut nodes.nodes[1];
    worker.kill_all().unwrap();
    for mounted in worker.mounts().unwrap() {
        nix::mount::umount2(&mounted, nix::mount::MntFlags::MNT_DETACH).unwrap();
    }
    worker.start().unwrap();
    assert_eq!(until_run(&nodes, 1, 3), prepared.trim());
}

#[test]
fn an_update_whose_start_would_fail_stops_nothing_and_a_crash_meanwhile_keeps_the_spec() {
    let _turn = turn();
    let disk = LoopDisk::new().unwrap();
    let nodes = swarm(1, 1);
    let docker = |line: &str| nodes.docker(0, &line.split(' ').collect::<Vec<_>>()).unwrap();
    let local = "volume-driver=local,volume-opt=type=ext4,volume-opt=device";
    docker(&format!(
        "service create -d -q --name db --restart-delay 1s --mount src=disk,dst=/data,{local}={} {IMAGE}",
        disk.device
    ));
    nodes.until_running(0, "db", 1).unwrap();
    let first = docker("ps -q");
    let update = |change: &str, why: &str| {
        docker(&format!("service update -d -q {change} db"));
        nodes.until(why, |_| Ok(docker("service ps db --no-trunc --format {{.Error}}").contains(why))).unwrap();
        nodes.until("it pauses", |_| Ok(docker("service inspect db -f {{.UpdateStatus.State}}") == "paused")).unwrap();
        assert_eq!(docker("ps -q"), first, "{change}");
    };
    let _held = nodes.nodes[0].ns().enter(|| std::net::TcpListener::bind("0.0.0.0:7777")).unwrap().unwrap();
    update("--publish-add mode=host,published=7777,target=80", "port 7777/tcp of this node is in use");
    update(&format!("--mount-add src=new,dst=/new,{local}=/srv/missing"), "/srv/missing: No such file");

    let previous = || docker("service inspect db -f {{.PreviousSpec.EndpointSpec.Ports}}");
    assert_eq!(previous(), "[]", "a rollback would lead to a spec that has never worked");
    for state in ["rollback_completed", "rollback_paused"] {
        let said = nodes.nodes[0].command(&["service", "rollback", "-d", "db"]).run().unwrap().stderr;
        assert!(!said.contains("no longer mounts"), "{said}");
        nodes.until(state, |_| Ok(docker("service inspect db").contains(state))).unwrap();
    }
    update("--env-add B=1", "/srv/missing: No such file");
    assert_eq!(previous(), "[]", "after a rollback to that spec");
    let twin = format!("service create -d --replicas 0 -l mesh.volumes=wait --mount src=disk,dst=/data {IMAGE}");
    let said = nodes.nodes[0].command(&twin.split(' ').collect::<Vec<_>>()).run().unwrap().stderr;
    assert!(said.contains("service db writes to disk too"), "{said}");

    docker(&format!("kill {first}"));
    nodes.until("it runs again", |_| Ok(![first.as_str(), ""].contains(&docker("ps -q").as_str()))).unwrap();
    let second = docker("ps -q");
    nodes.docker(0, &["exec", &second, "/bin/sh", "-c", "while cat /whoami; do :; done >/data/fill; true"]).unwrap();
    docker("service update -d -q --mount-rm /new --publish-rm mode=host,target=80 --env-add A=1 db");
    let why = "could not write to /data: No space left on device";
    nodes.until(why, |_| Ok(docker("service ps db --no-trunc --format {{.Error}}").contains(why))).unwrap();
    assert_eq!(docker("ps -q"), second);

    for line in
        ["update -dq --image missing:1 --no-resolve-image db", "scale -d db=0", "scale -d db=1", "rollback -d db"]
    {
        docker(&format!("service {line}"));
    }
    assert_eq!(docker("service inspect db -f {{.Spec.TaskTemplate.ContainerSpec.Image}}"), IMAGE);

    docker(&format!("service create -d -q --name plain --mount src=plain,dst=/data {IMAGE}"));
    nodes.until_running(0, "plain", 1).unwrap();
    let moved = format!("src=plain,dst=/data,{local}=/srv/missing");
    let said =
        nodes.nodes[0].command(&["service", "update", "-d", "--mount-add", &moved, "plain"]).run().unwrap().stderr;
    assert!(said.contains("another device or subpath as volume plain"), "{said}");
}
