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
    let create = format!("service create -d -q --name db --secret key --restart-delay 10s --mount {mount}");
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
