//! A node starts no task unnoticed on a volume that has lost its files or its disk.

use std::path::Path;

use harness::loop_disk::LoopDisk;
use harness::nodes::Nodes;
use nix::mount::{MntFlags, MsFlags, mount, umount2};

use super::slots::{SLOW_TO_STOP, assert_log, create, docker};
use super::{IMAGE, swarm, turn};

#[test]
fn a_slot_does_not_start_unnoticed_on_a_volume_that_has_lost_its_files() {
    let _turn = turn();
    check_lost_files(&swarm(1, 1));
}

/// Also run with a Docker Engine.
pub(super) fn check_lost_files(nodes: &Nodes) {
    let (out, node) = (nodes.bed.folder("lost").unwrap(), &nodes.nodes[0].host.name);
    let options = "--name pg --mount src=pg,dst=/data --restart-delay 1s --restart-max-attempts 2";
    let script = "trap 'echo end >>/out/log; exit' TERM; echo >/data/file; echo start >>/out/log; sleep 999 & wait";
    create(nodes, options, &out, script);
    let says = |text: &str| {
        nodes.until_safe(text, |nodes| Ok(docker(nodes, "service ps --no-trunc pg").contains(text))).unwrap()
    };
    assert_log(nodes, &out, "start");
    let data = std::path::PathBuf::from(docker(nodes, "volume inspect pg -f {{.Mountpoint}}"));
    let empties = |log: &str| {
        docker(nodes, &format!("node update --availability drain {node}"));
        assert_log(nodes, &out, log);
        let ended = "service ps pg -f desired-state=shutdown --format {{.CurrentState}}";
        let has_ended = |all: String| all.lines().all(|state| state.starts_with("Shutdown"));
        nodes.until("it has ended", |nodes| Ok(has_ended(docker(nodes, ended)))).unwrap();
        std::fs::remove_file(data.join("file")).unwrap();
        docker(nodes, &format!("node update --availability active {node}"));
    };
    empties("start end");
    says("waits for its data: volume pg is empty");
    let said = nodes.nodes[0].meshctl_command(&["doctor"]).unwrap().attempt().unwrap();
    assert!(said.stdout.contains("pg.1: waits for its data"), "{said}");
    // The first file of a restore.
    std::fs::write(data.join("file"), "").unwrap();
    says("waits for its data: files are back");
    assert_log(nodes, &out, "start end");
    docker(nodes, "service update -d -q --no-resolve-image --force pg");
    assert_log(nodes, &out, "start end start");
    nodes.until_running(0, "pg", 1).unwrap();

    empties("start end start end");
    says("waits for its data: volume pg is empty");
    docker(nodes, "container prune -f");
    assert!(nodes.nodes[0].refused(&["volume", "rm", "pg"]).unwrap().contains("in use by service pg"));
    let choice = format!("meshctl volume choose pg.1 --node {node}");
    says(&choice);
    assert_log(nodes, &out, "start end start end");
    nodes.nodes[0].meshctl(&Vec::from_iter(choice.split(' ').skip(1))).unwrap();
    says("started without its data: volume pg is empty");
    assert_log(nodes, &out, "start end start end start");
    docker(nodes, "service rm pg");
}

#[test]
fn a_directory_that_is_wiped_under_its_task_is_lost_whatever_its_other_mounts_keep() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let [out, data] = ["out", "data"].map(|name| nodes.bed.folder(name).unwrap());
    std::fs::write(data.join("file"), "").unwrap();
    let options = format!("--name db --restart-delay 1s --mount type=bind,src={},dst=/data", data.display());
    create(&nodes, &options, &out, SLOW_TO_STOP);
    nodes.until_running(0, "db", 1).unwrap();
    docker(&nodes, "service update -d -q --no-resolve-image --label-add mesh.volumes=wait db");
    let entries = || std::fs::read_dir(nodes.nodes[0].root().join("ledger")).map_or(0, Iterator::count);
    nodes.until("the running task's directories are recorded", |_| Ok(entries() == 4)).unwrap();
    docker(&nodes, "service update -q --no-resolve-image --update-monitor 1s --force db");
    assert_log(&nodes, &out, "start end start");
    std::fs::remove_file(data.join("file")).unwrap();
    nodes.nodes[0].kill_tasks().unwrap();
    let waits = format!("waits for its data: directory {} is empty", data.display());
    nodes.until_safe(&waits, |nodes| Ok(docker(nodes, "service ps --no-trunc db").contains(&waits))).unwrap();
    assert_log(&nodes, &out, "start end start");
    // A new task, as on a node that has joined anew.
    docker(&nodes, "service scale -d db=0");
    docker(&nodes, "service update -d -q --no-resolve-image --label-add mesh.volumes=move --replicas 1 db");
    let notice = format!("started without its data: directory {} is empty", data.display());
    nodes.until(&notice, |nodes| Ok(docker(nodes, "service ps --no-trunc db").contains(&notice))).unwrap();
}

#[test]
fn a_service_waits_for_a_disk_at_or_below_its_directory_under_any_name() {
    let _turn = turn();
    let (disk, nodes) = (LoopDisk::new().unwrap(), swarm(1, 1));
    let [out, top] = ["out", "top"].map(|name| nodes.bed.folder(name).unwrap());
    let point = top.join("disk");
    std::fs::create_dir(&point).unwrap();
    std::fs::write(point.join("older"), "").unwrap();
    std::os::unix::fs::symlink(&top, out.join("link")).unwrap();
    let plug = || mount(Some(disk.device.as_str()), &point, Some("ext4"), MsFlags::empty(), None::<&str>).unwrap();
    let create = |name: &str, source: &Path| {
        let mount = format!("--mount type=bind,src={},dst=/data", source.display());
        docker(&nodes, &format!("service create -d -q --name {name} -l mesh.volumes=wait {mount} {IMAGE}"));
    };
    let remove = |name: &str| {
        docker(&nodes, &format!("service rm {name}"));
        nodes.until("it is gone", |nodes| Ok(docker(nodes, "ps -aq").is_empty())).unwrap();
    };
    let waits = format!("lacks the disk that was mounted at {}", point.display());
    plug();
    std::fs::write(point.join("file"), "").unwrap();
    for (first, second) in [(&point, out.join("link/disk")), (&top, out.join("link"))] {
        create("db", first);
        nodes.until_running(0, "db", 1).unwrap();
        remove("db");
        umount2(&point, MntFlags::MNT_DETACH).unwrap();
        create("renamed", &second);
        nodes.until_safe(&waits, |nodes| Ok(docker(nodes, "service ps --no-trunc renamed").contains(&waits))).unwrap();
        plug();
        nodes.until_running(0, "renamed", 1).unwrap();
        remove("renamed");
    }
    umount2(&point, MntFlags::MNT_DETACH).unwrap();
}

#[test]
fn a_node_does_not_start_on_the_copy_below_the_disk_of_its_root() {
    let _turn = turn();
    let mut nodes = swarm(1, 1);
    let disk = nodes.bed.folder("disk").unwrap().join("lib");
    let (root, node) = (nodes.nodes[0].root(), &mut nodes.nodes[0]);
    node.terminate().unwrap();
    assert!(std::process::Command::new("cp").arg("-a").args([&root, &disk]).status().unwrap().success());
    // Its own directory is no copy.
    for source in [&root, &disk, &disk] {
        mount(Some(source), &root, None::<&str>, MsFlags::MS_BIND, None::<&str>).unwrap();
        node.start().unwrap();
        node.terminate().unwrap();
        umount2(&root, MntFlags::MNT_DETACH).unwrap();
        assert_eq!(root.join("covered").exists(), *source == disk);
    }
    let refused = format!("{:#}", node.start().unwrap_err());
    assert!(refused.contains("is an older copy, because the disk that was mounted over it is missing"), "{refused}");
    std::fs::remove_file(root.join("covered")).unwrap();
    node.start().unwrap();
}
