//! A slot has one writer, stays with its data, and keeps its network to the end.

use std::path::{Path, PathBuf};

use harness::nodes::Nodes;

use super::{IMAGE, swarm, turn};

/// Logs its start, and its end two seconds after SIGTERM.
pub(super) const SLOW_TO_STOP: &str =
    "trap 'sleep 2; echo end >>/out/log; exit' TERM; echo start >>/out/log; sleep 999 & wait";

#[track_caller]
pub(super) fn docker(nodes: &Nodes, line: &str) -> String {
    nodes.docker(0, &line.split(' ').collect::<Vec<_>>()).unwrap()
}

/// Creates a service that runs a script and has the folder `out` at /out.
#[track_caller]
pub(super) fn create(nodes: &Nodes, options: &str, out: &Path, script: &str) {
    let line =
        format!("service create -d -q --mount type=bind,src={},dst=/out --entrypoint sh {options}", out.display());
    nodes.docker(0, &line.split(' ').chain([IMAGE, "-c", script]).collect::<Vec<_>>()).unwrap();
}

/// Waits until the log has as many lines as expected, and compares them.
#[track_caller]
pub(super) fn assert_log(nodes: &Nodes, out: &Path, expected: &str) {
    let read = || std::fs::read_to_string(out.join("log")).unwrap_or_default();
    nodes.until(expected, |_| Ok(read().lines().count() >= expected.split(' ').count())).unwrap();
    assert_eq!(read().lines().collect::<Vec<_>>().join(" "), expected);
}

#[test]
fn a_returning_node_starts_a_successor_after_its_predecessor_has_ended() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    let worker = &nodes.nodes[1];
    let folders = ["replicated", "global"].map(|mode| (mode, nodes.bed.folder(mode).unwrap()));
    for (mode, out) in &folders {
        create(&nodes, &format!("--name {mode} --mode {mode} --constraint node.role==worker"), out, SLOW_TO_STOP);
        nodes.until_running(0, mode, 1).unwrap();
    }
    worker.unplug(&nodes.bed).unwrap();
    let state = format!("node inspect {} --format {{{{.Status.State}}}}", worker.host.name);
    nodes.until("the worker is down", |nodes| Ok(docker(nodes, &state) == "down")).unwrap();
    // A task that is up to date would be reinstated.
    for (mode, _) in &folders {
        docker(&nodes, &format!("service update -d -q --force {mode}"));
    }
    worker.plug(&nodes.bed).unwrap();
    for (_, out) in &folders {
        assert_log(&nodes, out, "start end start");
    }
}

#[test]
fn a_task_that_starts_first_waits_for_a_writer_that_stops() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let out = nodes.bed.folder("out").unwrap();
    create(&nodes, "--name db --update-order start-first", &out, SLOW_TO_STOP);
    nodes.until_running(0, "db", 1).unwrap();
    docker(&nodes, "service scale -d db=0");
    nodes
        .until("it is to stop", |nodes| Ok(docker(nodes, "service ps -q -f desired-state=running db").is_empty()))
        .unwrap();
    docker(&nodes, "service scale -d db=1");
    assert_log(&nodes, &out, "start end start");
}

#[test]
fn a_slot_stays_with_its_data_or_says_where_that_is() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    let (out, [manager, worker]) = (nodes.bed.folder("out").unwrap(), [0, 1].map(|at| &nodes.nodes[at].host.name));
    let place = || docker(&nodes, "service ps db --no-trunc -f desired-state=running --format {{.Node}}:{{.Error}}");
    let options = "--name db --mount src=data,dst=/data";
    // Whichever node the scheduler would prefer among equals, the worker is the busier one.
    docker(&nodes, &format!("service create -d -q --name other --constraint node.role==worker {IMAGE}"));
    docker(&nodes, &format!("node update --availability pause {manager}"));
    create(&nodes, options, &out, &format!("echo >/data/file; {SLOW_TO_STOP}"));
    nodes.until_running(0, "db", 1).unwrap();
    docker(&nodes, &format!("node update --availability active {manager}"));

    docker(&nodes, "service update -d -q --force db");
    assert_log(&nodes, &out, "start end start");
    assert_eq!(place(), format!("{worker}:"));

    docker(&nodes, "service rm db");
    create(&nodes, &format!("{options} --label mesh.volumes=wait"), &out, SLOW_TO_STOP);
    assert_log(&nodes, &out, "start end start end start");
    assert_eq!(place(), format!("{worker}:"));

    docker(&nodes, &format!("node update --availability drain {worker}"));
    nodes.until_safe("it waits", |_| Ok(place().contains(&format!("waits for node {worker}")))).unwrap();
    docker(&nodes, "service update -d -q --label-add mesh.volumes=move db");
    assert_log(&nodes, &out, "start end start end start end start");
    let notice = format!("data stayed on node {worker}");
    assert!(place().starts_with(&format!("{manager}:\"{notice}")), "{}", place());
    nodes.until("an event tells", |nodes| Ok(docker(nodes, "events --since 5m --until 0s").contains(&notice))).unwrap();
    let doctor = nodes.nodes[0].meshctl_command(&["doctor"]).unwrap().attempt().unwrap();
    assert!(doctor.stdout.contains(&format!("db.1: {notice}")), "{doctor}");
}

#[test]
fn a_service_waits_for_the_removed_one_whose_directory_it_takes_by_another_name() {
    let _turn = turn();
    check_takeover(&mut swarm(1, 1));
}

/// Hands a directory from service to service: behind a link, across a restart of the daemon, and as a volume's device.
pub(super) fn check_takeover(nodes: &mut Nodes) {
    let (out, link) = (nodes.bed.folder("out").unwrap(), nodes.bed.folder("links").unwrap().join("out"));
    std::os::unix::fs::symlink(&out, &link).unwrap();
    create(nodes, "--name first", &out, SLOW_TO_STOP);
    assert_log(nodes, &out, "start");
    // The next daemon must find out what the task writes to.
    nodes.nodes[0].install(None).unwrap();
    nodes.until("the manager is back", |nodes| nodes.docker(0, &["service", "rm", "first"]).map(|_| true)).unwrap();
    create(nodes, "--name second", &link, SLOW_TO_STOP);
    assert_log(nodes, &out, "start end start");

    docker(nodes, &format!("volume create -o type=none -o o=bind -o device={}/ bound", out.display()));
    docker(nodes, "service rm second");
    let line = format!("service create -d -q --name third --mount src=bound,dst=/out --entrypoint sh {IMAGE} -c");
    nodes.docker(0, &line.split(' ').chain([SLOW_TO_STOP]).collect::<Vec<_>>()).unwrap();
    assert_log(nodes, &out, "start end start end start");

    // An update that cannot work leaves its task where it is.
    docker(nodes, "service update -d -q --no-resolve-image --mount-add type=bind,src=/none,dst=/out third");
    nodes.until("it is paused", |nodes| Ok(docker(nodes, "service inspect third").contains("update paused"))).unwrap();
    create(nodes, "--name fourth", &link, SLOW_TO_STOP);
    nodes
        .until_safe("it waits", |nodes| Ok(docker(nodes, "service ps --no-trunc fourth").contains("waits for task")))
        .unwrap();
    docker(nodes, "service rm third");
    assert_log(nodes, &out, "start end start end start end start");
}

#[test]
fn two_services_that_keep_data_never_write_to_one_directory() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let [out, own] = ["out", "own"].map(|name| nodes.bed.folder(name).unwrap());
    let says = |service: &str, text: &str| {
        nodes
            .until(text, |nodes| Ok(docker(nodes, &format!("service ps --no-trunc {service}")).contains(text)))
            .unwrap()
    };
    for (name, folder) in [("db", &out), ("other", &own)] {
        create(&nodes, &format!("--name {name} --label mesh.volumes=wait"), folder, SLOW_TO_STOP);
        assert_log(&nodes, folder, "start");
    }
    let bind = |folder: &Path| format!("service update -d -q --mount-add type=bind,src={},dst=/out", folder.display());
    docker(&nodes, &format!("{} other", bind(&out)));
    says("other", "db.1 writes to one of its volumes");
    assert_log(&nodes, &own, "start");
    docker(&nodes, "service rm other");

    // A deployment creates the heir before it moves the database, which then rolls back.
    create(&nodes, "--name heir --label mesh.volumes=wait", &out, SLOW_TO_STOP);
    says("heir", "waits for task");
    docker(&nodes, "service update -d -q --force --restart-delay 1s db");
    assert_log(&nodes, &out, "start end start");
    nodes.until_running(0, "db", 1).unwrap();
    docker(&nodes, &format!("kill {}", docker(&nodes, "ps -q -f name=^db")));
    assert_log(&nodes, &out, "start end start start");
    nodes.until_running(0, "db", 1).unwrap();
    assert_eq!(docker(&nodes, "ps -q -f name=^heir"), "", "the database keeps its directory");
    docker(&nodes, &format!("{} db", bind(&own)));
    assert_log(&nodes, &out, "start end start start end start");
    nodes.until_running(0, "db", 1).unwrap();
    docker(&nodes, "service rollback -d db");
    says("db", "heir.1 writes to one of its volumes");
    assert_log(&nodes, &out, "start end start start end start");
}

#[test]
fn a_second_replica_that_keeps_data_waits_for_the_directory() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let out = nodes.bed.folder("out").unwrap();
    create(&nodes, "--name db --replicas 2 --label mesh.volumes=wait", &out, SLOW_TO_STOP);
    nodes
        .until_safe("it waits", |nodes| Ok(docker(nodes, "service ps --no-trunc db").contains("waits for task")))
        .unwrap();
    let said = nodes.nodes[0].meshctl_command(&["doctor"]).unwrap().attempt().unwrap();
    let names_both = |(one, other)| {
        said.stdout.contains(&format!("db.{one}: waits for db.{other}, which writes to {} too", out.display()))
    };
    assert!([(2, 1), (1, 2)].into_iter().any(names_both), "{said}");
    assert_log(&nodes, &out, "start");
    docker(&nodes, "service update -d -q --replicas 1 --force db");
    assert_log(&nodes, &out, "start end start");
}

#[test]
fn a_slot_whose_data_has_moved_since_a_backup_waits_after_the_restore() {
    let _turn = turn();
    let nodes = swarm(3, 1);
    let [out, folder] = ["out", "backup"].map(|name| nodes.bed.folder(name).unwrap());
    let [first, second] = [1, 2].map(|at| format!("node.hostname=={}", nodes.nodes[at].host.name));
    create(&nodes, &format!("--name db --label mesh.volumes=wait --constraint {first}"), &out, SLOW_TO_STOP);
    nodes.until_running(0, "db", 1).unwrap();
    // With `move`, and in its restart delay: the backup has its next task as prepared.
    let other = nodes.bed.folder("other").unwrap();
    let delayed = format!(
        "--name delayed -l mesh.volumes=move --mount src=delayed,dst=/data --restart-delay 8s --constraint {first}"
    );
    create(&nodes, &delayed, &other, "test -e /data/file && exec sleep 999; echo >/data/file");
    let states = |nodes: &Nodes| docker(nodes, "service ps --no-trunc delayed --format {{.CurrentState}}:{{.Error}}");
    // A slow machine may miss the delay, and then backs up a running task.
    let has_successor = |all: String| all.contains("Complete") && (all.contains("Ready") || all.contains("Running"));
    nodes.until("it is prepared", |nodes| Ok(has_successor(states(nodes)))).unwrap();
    let file = folder.join("file").display().to_string();
    nodes.nodes[0].meshctl(&["swarm", "backup", &file]).unwrap();
    docker(&nodes, "service rm delayed");
    let moves = format!("--constraint-rm {first} --constraint-add {second} --label-add mesh.volumes=move");
    docker(&nodes, &format!("service update -d -q {moves} db"));
    assert_log(&nodes, &out, "start end start");
    // The first node forgets the task of the backup.
    docker(&nodes, "swarm update --task-history-limit 0");
    docker(&nodes, "service update -d -q --label-add mesh.volumes=wait db");
    nodes.until("its container is gone", |nodes| Ok(nodes.docker(1, &["ps", "-aq"])?.is_empty())).unwrap();

    docker(&nodes, "swarm leave --force");
    let address = nodes.nodes[0].host.ip4.to_string();
    nodes.nodes[0].meshctl(&["swarm", "restore", &file, "--advertise-addr", &address]).unwrap();
    let waits = |nodes: &Nodes| Ok(docker(nodes, "service ps --no-trunc db").contains("waits after a restore"));
    nodes.until_safe("it waits", waits).unwrap();
    // It also fails until the workers have the new gossip key.
    let said = nodes.nodes[0].meshctl_command(&["doctor"]).unwrap().attempt().unwrap();
    assert!(said.stdout.contains("db.1: waits after a restore"), "{said}");
    assert_log(&nodes, &out, "start end start end");
    let force = ["service", "update", "-d", "-q", "--no-resolve-image", "--force", "db"];
    nodes.until("all nodes answer", |nodes| nodes.docker(0, &force).map(|_| true)).unwrap();
    assert_log(&nodes, &out, "start end start end start");
    let is_noticed = |line: &str| line.starts_with("Running") && line.contains("placed as a restored backup says");
    nodes.until("the other has a notice", |nodes| Ok(states(nodes).lines().any(is_noticed))).unwrap();
}

/// Moves a database from node2, which `lose` takes away, to node3. Then restores an earlier backup. Returns the folder of the log too.
fn restored_after_a_move(lose: impl FnOnce(&mut Nodes)) -> (Nodes, PathBuf) {
    let mut nodes = swarm(3, 1);
    let [out, folder] = ["out", "backup"].map(|name| nodes.bed.folder(name).unwrap());
    let file = folder.join("file").display().to_string();
    docker(&nodes, "node update --availability pause node3");
    // The slot leaves its volume after twelve periods.
    docker(&nodes, "swarm update --dispatcher-heartbeat 1s");
    let options = "--name db -l mesh.volumes=wait --mount src=data,dst=/data --constraint node.role==worker";
    let script = SLOW_TO_STOP.replace("echo start", "date >/data/file; echo $NODE");
    create(&nodes, &format!("{options} -e NODE={{{{.Node.Hostname}}}}"), &out, &script);
    nodes.until_running(0, "db", 1).unwrap();
    assert_log(&nodes, &out, "node2");
    docker(&nodes, "node update --availability active node3");
    nodes.nodes[0].meshctl(&["swarm", "backup", &file]).unwrap();
    lose(&mut nodes);
    docker(&nodes, "service update -d -q --label-add mesh.volumes=move db");
    assert_log(&nodes, &out, "node2 node3");

    docker(&nodes, "swarm leave --force");
    let address = nodes.nodes[0].host.ip4.to_string();
    nodes.nodes[0].meshctl(&["swarm", "restore", &file, "--advertise-addr", &address]).unwrap();
    nodes.until_safe("the later task has ended", |nodes| Ok(nodes.docker(2, &["ps", "-q"])?.is_empty())).unwrap();
    (nodes, out)
}

#[test]
fn a_task_that_has_outlasted_its_successor_stops_after_a_restore_and_the_user_chooses_a_copy() {
    let _turn = turn();
    let (nodes, out) = restored_after_a_move(|nodes| nodes.nodes[1].unplug(&nodes.bed).unwrap());
    nodes.nodes[1].plug(&nodes.bed).unwrap();
    assert_log(&nodes, &out, "node2 node3 end end");
    let force = "service update -d -q --no-resolve-image --force db";
    let refusal = nodes.nodes[0].refused(&Vec::from_iter(force.split(' '))).unwrap();
    assert!(refusal.contains("volume data has diverged"), "{refusal}");
    docker(&nodes, &format!("{force} --constraint-add node.hostname!=node2"));
    assert_log(&nodes, &out, "node2 node3 end end node3");
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn the_log_of_a_manager_that_has_missed_a_move_counts_as_a_backup() {
    let _turn = turn();
    let mut nodes = swarm(4, 3);
    let out = nodes.bed.folder("out").unwrap();
    let options = "--name db -l mesh.volumes=wait --mount src=data,dst=/data -e NODE={{.Node.Hostname}}";
    let script = SLOW_TO_STOP.replace("echo start", "date >/data/file; echo $NODE");
    create(&nodes, &format!("{options} --constraint node.hostname==node2"), &out, &script);
    nodes.until_running(1, "db", 1).unwrap();
    // The home is recorded after the start, and a read waits for all earlier writes.
    docker(&nodes, "node update --label-add seen=1 node2");
    nodes.docker(1, &["node", "ls"]).unwrap();
    nodes.nodes[1].unplug(&nodes.bed).unwrap();
    let elsewhere = "--constraint-rm node.hostname==node2 --constraint-add node.hostname==node4";
    docker(&nodes, &format!("service update -d -q --label-add mesh.volumes=move {elsewhere} db"));
    assert_log(&nodes, &out, "node2 node4");
    [0, 2].into_iter().for_each(|at| nodes.nodes[at].power_off(&nodes.bed).unwrap());

    let survivor = &nodes.nodes[1];
    survivor.plug(&nodes.bed).unwrap();
    let listed = survivor.meshctl_command(&["service", "ls"]).unwrap().run().unwrap();
    assert_eq!(listed.stderr.matches("may be outdated").count(), 1, "{listed}");
    nodes.docker(1, &["swarm", "init", "--force-new-cluster"]).unwrap();
    assert_log(&nodes, &out, "node2 node4 end end");
    let force = "service update -d -q --no-resolve-image --force db".split(' ');
    let refusal = survivor.refused(&Vec::from_iter(force.clone())).unwrap();
    let absent = format!("backup: {}, {}.", nodes.nodes[0].host.ip4, nodes.nodes[2].host.ip4);
    assert!(refusal.contains(&absent), "{refusal}");
    nodes.docker(1, &Vec::from_iter(force.chain(elsewhere.split(' ')))).unwrap();
    assert_log(&nodes, &out, "node2 node4 end end node4");
}

#[test]
fn the_late_boot_of_a_former_home_does_not_make_its_copy_the_latest() {
    let _turn = turn();
    let (mut nodes, out) = restored_after_a_move(|nodes| nodes.nodes[1].power_off(&nodes.bed).unwrap());
    nodes.nodes[1].plug(&nodes.bed).unwrap();
    nodes.nodes[1].start().unwrap();
    let force = ["service", "update", "-d", "-q", "--no-resolve-image", "--force", "db"];
    nodes.until("all nodes answer", |nodes| nodes.docker(0, &force).map(|_| true)).unwrap();
    assert_log(&nodes, &out, "node2 node3 end node3");
}

#[test]
fn a_leave_gives_tasks_their_grace_period_and_a_slot_follows_the_task_that_a_restore_has_forgotten() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    let [out, own, folder] = ["out", "own", "backup"].map(|name| nodes.bed.folder(name).unwrap());
    let file = folder.join("file").display().to_string();
    // The scheduler would choose the manager.
    docker(&nodes, &format!("service create -d -q --name other --constraint node.role==worker {IMAGE}"));
    nodes.until_running(0, "other", 1).unwrap();
    nodes.nodes[0].meshctl(&["swarm", "backup", &file]).unwrap();
    let options = "--name db -l mesh.volumes=wait --mount src=data,dst=/data --stop-grace-period 5m";
    let held = SLOW_TO_STOP.replace("sleep 2", "until test -e /out/go; do sleep 1; done");
    create(&nodes, &format!("{options} --constraint node.role==worker"), &out, &held);
    create(&nodes, "--name local --constraint node.role==manager", &own, SLOW_TO_STOP);
    [&out, &own].into_iter().for_each(|folder| assert_log(&nodes, folder, "start"));

    docker(&nodes, "swarm leave --force");
    assert_log(&nodes, &own, "start end");
    let address = nodes.nodes[0].host.ip4.to_string();
    nodes.nodes[0].meshctl(&["swarm", "restore", &file, "--advertise-addr", &address]).unwrap();
    let is_listed = |nodes: &Nodes| Ok(nodes.nodes[0].meshctl(&["volume", "ls"])?.contains("in use"));
    nodes.until("the worker answers", is_listed).unwrap();
    let is_ready = |nodes: &Nodes| Ok(docker(nodes, "node ls --format {{.Status}}").lines().all(|it| it == "Ready"));
    nodes.until("it is ready", is_ready).unwrap();
    create(&nodes, options, &out, &held);
    let waits = |nodes: &Nodes| Ok(docker(nodes, "service ps --no-trunc db").contains("waits for task"));
    nodes.until_safe("it waits beside the old task", waits).unwrap();
    std::fs::write(out.join("go"), "").unwrap();
    assert_log(&nodes, &out, "start end start");
}

#[test]
fn a_service_that_keeps_data_finds_the_volume_that_a_container_has_filled_last() {
    let _turn = turn();
    let nodes = swarm(3, 1);
    // The scheduler would choose the busiest node last.
    let busy = format!("node.hostname=={}", nodes.nodes[1].host.name);
    docker(&nodes, &format!("service create -d -q --name other --constraint {busy} {IMAGE}"));
    for (at, text) in [(2, "old"), (1, "new")] {
        let script = format!("echo {text} >/data/file");
        nodes.docker(at, &["run", "--rm", "-v", "data:/data", "--entrypoint", "sh", IMAGE, "-c", &script]).unwrap();
    }
    let reads = |at: usize, text: &str| {
        nodes.until_running(0, "db", 1).unwrap();
        let container = nodes.docker(at, &["ps", "-q", "-f", "label=com.docker.swarm.service.name=db"]).unwrap();
        assert_eq!(nodes.docker(at, &["exec", &container, "sh", "-c", "cat /data/file"]).unwrap(), text);
    };
    let create = |options: &str| {
        format!("service create -d -q --name db -l mesh.volumes=wait --mount src=data,dst=/data{options} {IMAGE}")
    };
    let on = |at: usize| format!("node.hostname=={}", nodes.nodes[at].host.name);
    docker(&nodes, &create(""));
    reads(1, "new");
    let said = nodes.nodes[0].meshctl_command(&["doctor"]).unwrap().attempt().unwrap();
    let stray = format!("db does not use the data that volume data has on node {}", nodes.nodes[2].host.name);
    assert_eq!((said.stdout.matches("does not use").count(), said.stdout.contains(&stray)), (1, true), "{said}");

    // The copy that the managers know is removed.
    docker(&nodes, "service rm db");
    nodes.until("the volume is free", |nodes| nodes.docker(1, &["volume", "rm", "data"]).map(|_| true)).unwrap();
    let refusal = nodes.nodes[0].refused(&create("").split(' ').collect::<Vec<_>>()).unwrap();
    assert!(refusal.contains("has a copy"), "{refusal}");
    docker(&nodes, &create(&format!(" --constraint {}", on(2))));
    reads(2, "old");

    // The data is moved by hand while the service has no task.
    docker(&nodes, "service scale -d db=0");
    nodes.until("its task has ended", |nodes| Ok(nodes.docker(2, &["ps", "-q"])?.is_empty())).unwrap();
    std::fs::remove_file(super::volume_moves::data(&nodes, 2, "data").join("file")).unwrap();
    nodes
        .docker(0, &["run", "--rm", "-v", "data:/data", "--entrypoint", "sh", IMAGE, "-c", "echo moved >/data/file"])
        .unwrap();
    docker(
        &nodes,
        &format!("service update -d -q --replicas 1 --constraint-rm {} --constraint-add {} db", on(2), on(0)),
    );
    reads(0, "moved");

    nodes.docker(1, &["run", "-d", "--name", "tool", "-v", "data:/data", IMAGE]).unwrap();
    let says = |nodes: &Nodes| Ok(nodes.nodes[0].command(&["service", "update", "-d", "db"]).run()?.stderr);
    nodes.until("it warns", |nodes| says(nodes).map(|said| said.contains("container tool on node"))).unwrap();
}

#[test]
fn a_stopping_task_keeps_a_network_that_was_removed() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    let (old, new) = (nodes.bed.folder("old").unwrap(), nodes.bed.folder("new").unwrap());
    // The successor takes the same name, subnet and address, on the same node.
    let deploy = |out: &Path| {
        docker(&nodes, "network create -d overlay --subnet 10.9.0.0/24 net");
        let script = format!(
            "try() {{ ping -c1 -W5 {} >/dev/null && echo reached || echo lost; }}; exec >/out/log; \
             trap 'until [ -e /out/go ]; do sleep 0.1; done; try; exit' TERM; try; sleep 999 & wait",
            nodes.bed.clients[0].ip4
        );
        let name = out.file_name().unwrap().display();
        let options = format!("--name {name} --network net --stop-grace-period 5m --constraint node.role==worker");
        create(&nodes, &options, out, &script);
        assert_log(&nodes, out, "reached");
    };
    deploy(&old);
    docker(&nodes, &format!("service rm {}", old.file_name().unwrap().display()));
    docker(&nodes, "network rm net");
    assert!(!docker(&nodes, "network ls --format {{.Name}}").lines().any(|name| name == "net"));
    deploy(&new);
    std::fs::write(old.join("go"), "").unwrap();
    assert_log(&nodes, &old, "reached reached");
}

#[test]
fn a_service_without_tasks_is_warned_that_it_leaves_its_volume() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let warns = |line: &str, volume: &str| {
        let said = nodes.nodes[0].command(&line.split(' ').collect::<Vec<_>>()).run().unwrap().stderr;
        assert!(said.contains(&format!("no longer mounts {volume},")), "{line}: {said}");
    };
    let create = |volume| format!("service create -d --name db --mount src={volume},dst=/data {IMAGE}");
    docker(&nodes, "volume create one");
    let data = PathBuf::from(docker(&nodes, "volume inspect -f {{.Mountpoint}} one"));
    std::fs::write(data.join("file"), "").unwrap();
    docker(&nodes, &create("one"));
    nodes.until_running(0, "db", 1).unwrap();
    docker(&nodes, "service scale -d db=0");
    nodes.until("its task is gone", |nodes| Ok(docker(nodes, "service ps -q db").is_empty())).unwrap();
    warns("service update -d --mount-add src=two,dst=/data db", "one");
    let moves = ["service", "update", "-d", "--mount-rm", "/data", "--mount-add", "src=two,dst=/typo", "db"];
    let said = nodes.nodes[0].command(&moves).run().unwrap().stderr;
    assert!(said.contains("now mounts two at /typo: a program that looks for its data at /data"), "{said}");
    docker(&nodes, "service rm db");
    // No task has had the second.
    warns(&create("three"), "one");
}

#[test]
fn a_program_that_is_stopped_while_it_starts_gets_its_signal_once() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let program = r#"trap "echo term" TERM; sleep 999 & wait; sleep 1; echo end"#;
    let late = format!("echo start; sleep 5; {program}");
    // An entry point takes the signal, and then becomes another program.
    let replaced = format!("cp /bin/sh /sh; trap : TERM; echo start; sleep 999 & wait; exec /sh -c '{program}'");
    for (name, script) in [("late", late), ("replaced", replaced)] {
        let out = nodes.bed.folder(name).unwrap();
        create(&nodes, &format!("--name {name} --stop-grace-period 5m"), &out, &format!("exec >/out/log; {script}"));
        assert_log(&nodes, &out, "start");
        docker(&nodes, &format!("service rm {name}"));
        assert_log(&nodes, &out, "start term end");
    }
}
