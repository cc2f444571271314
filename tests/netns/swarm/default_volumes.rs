//! Without any label, a replica never starts without its data, and nothing splits or deletes that.

use std::fs;

use harness::nodes::Nodes;

use super::slots::docker;
use super::volume_moves::{assert_said, copy_by_hand, create, data, meshctl, node_of, until_logged};
use super::{IMAGE, swarm, turn};

/// Creates a service with this script, and waits for its first task on the worker.
#[track_caller]
fn start_on_worker(nodes: &Nodes, name: &str, mount: &str, script: &str) {
    docker(nodes, "node update --availability pause node1");
    let line = format!(
        "service create -d -q --no-resolve-image --restart-delay 1s --name {name} --entrypoint sh --mount {mount}"
    );
    nodes.docker(0, &Vec::from_iter(line.split(' ').chain([IMAGE, "-c", script]))).unwrap();
    assert_eq!(node_of(nodes, name), "node2");
    docker(nodes, "node update --availability active node1");
}

#[track_caller]
fn until_says(nodes: &Nodes, service: &str, text: &str) {
    let says = |nodes: &Nodes| Ok(docker(nodes, &format!("service ps --no-trunc {service}")).contains(text));
    nodes.until_safe(&format!("{service}: {text}"), says).unwrap();
}

#[track_caller]
fn until_runs_on(nodes: &Nodes, service: &str, node: &str) {
    let is_there = |nodes: &Nodes| Ok(nodes.running(0, service)?.iter().map(|(_, at)| at).eq([node]));
    nodes.until(&format!("{service} runs on {node}"), is_there).unwrap();
}

#[test]
fn a_replica_waits_for_the_files_that_it_has_written_and_others_move() {
    let _turn = turn();
    let mut nodes = swarm(2, 1);
    let [rows, settings] = ["rows", "settings"].map(|name| nodes.bed.folder(name).unwrap());
    fs::write(settings.join("file"), "of the host").unwrap();
    let bind = |folder: &std::path::Path| format!("type=bind,src={},dst=/data", folder.display());
    let writes = "echo row >>/data/rows; exec /whoami";
    start_on_worker(&nodes, "db", "src=rows,dst=/data", writes);
    start_on_worker(&nodes, "bound", &bind(&rows), writes);
    start_on_worker(&nodes, "redis", "src=keys,dst=/data", "trap 'echo row >>/data/rows; exit' TERM; sleep 999 & wait");
    start_on_worker(&nodes, "empty", "src=unused,dst=/data", "exec /whoami");
    start_on_worker(&nodes, "reader", &bind(&settings), "cat /data/file; exec /whoami");
    let keepers = ["db", "bound", "redis"];

    // The drain of an orderly reboot.
    nodes.nodes[1].meshctl(&["node", "drain"]).unwrap();
    ["empty", "reader"].into_iter().for_each(|service| until_runs_on(&nodes, service, "node1"));
    keepers.into_iter().for_each(|service| until_says(&nodes, service, "waits for node node2, which has its data"));
    assert_said(&meshctl(&nodes, "doctor"), false, "db.1: waits for node node2");

    let (machine, bed) = (&mut nodes.nodes[1], &nodes.bed);
    machine.power_off(bed).unwrap();
    let way_out = "the node is down; bring that node back, or give its data up with `meshctl volume choose";
    keepers.into_iter().for_each(|service| until_says(&nodes, service, way_out));
    let (machine, bed) = (&mut nodes.nodes[1], &nodes.bed);
    machine.plug(bed).unwrap();
    machine.start().unwrap();
    keepers.into_iter().for_each(|service| until_runs_on(&nodes, service, "node2"));

    docker(&nodes, "service update -q --no-resolve-image --update-monitor 1s --force bound");
    assert_eq!(node_of(&nodes, "bound"), "node2");
    let count = |file: std::path::PathBuf| fs::read_to_string(file).unwrap().lines().count();
    let files = [data(&nodes, 1, "rows"), rows, data(&nodes, 1, "keys")].map(|folder| count(folder.join("rows")));
    assert_eq!(files, [2, 3, 1]);
    assert!(!docker(&nodes, "service ps --no-trunc empty reader").contains("data"), "they have lost nothing");
}

#[test]
fn files_that_are_gone_when_their_task_ends_have_not_vanished() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    start_on_worker(&nodes, "spool", "src=spool,dst=/data", "echo >/data/letter; exec /whoami");
    let letter = data(&nodes, 1, "spool").join("letter");
    fs::remove_file(&letter).unwrap();
    nodes.nodes[1].kill_tasks().unwrap();
    nodes.until("it runs again", |_| Ok(letter.exists())).unwrap();
    assert!(!docker(&nodes, "service ps --no-trunc spool").contains("its data"));
}

#[test]
fn a_backup_does_not_save_a_volume_that_has_lost_its_files() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    start_on_worker(&nodes, "web", "src=uploads,dst=/data", "echo >/data/file; exec /whoami");
    let scale = |count: u8| docker(&nodes, &format!("service scale -d web={count}"));
    let until_stopped =
        || nodes.until("it has no task", |nodes| Ok(docker(nodes, "service ps -q web").is_empty())).unwrap();
    scale(0);
    until_stopped();
    fs::remove_file(data(&nodes, 1, "uploads").join("file")).unwrap();
    scale(1);
    until_says(&nodes, "web", "waits for its data");
    nodes.until("it is recorded", |nodes| Ok(nodes.nodes[0].meshctl(&["volume", "ls"])?.contains("missing"))).unwrap();
    scale(0);
    until_stopped();
    create(&nodes, "backup", "--mode replicated-job --mount src=uploads,dst=/data,ro");
    until_says(&nodes, "backup", "service web misses the files of volume uploads");
}

#[test]
fn a_member_leaves_a_removed_node_while_another_serves() {
    let _turn = turn();
    let mut nodes = swarm(2, 1);
    create(&nodes, "member", "--replicas 2 --mount src=part-{{.Task.Slot}},dst=/data");
    nodes.until_running(0, "member", 2).unwrap();
    let has_files =
        |nodes: &Nodes| Ok(nodes.ask(0, "/mesh/volumes?recorded=1")?.to_string().matches("[\"member\"]").count() == 2);
    nodes.until("the managers know of both copies", has_files).unwrap();
    nodes.nodes[1].kill_all().unwrap();
    until_says(&nodes, "member", "waits for node node2, which has its data: the node is down;");
    docker(&nodes, "node rm node2");
    nodes.until_running(0, "member", 2).unwrap();
    until_says(&nodes, "member", "data stayed on node node2");
}

#[test]
fn a_lone_replica_with_files_is_scaled_only_if_that_is_meant() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    for (name, volume) in [("db", "rows"), ("member", "part-{{.Task.Slot}}")] {
        let first = copy_by_hand(&nodes, 1, &volume.replace("{{.Task.Slot}}", "1"));
        create(&nodes, name, &format!("--mount src={volume},dst=/data"));
        until_logged(&nodes, &first, &format!("+{name}"));
        node_of(&nodes, name);
    }
    let refusal = nodes.nodes[0].refused(&["service", "scale", "-d", "db=2"]).unwrap();
    assert!(
        refusal.contains("its one replica has files in rows") && refusal.contains("rows-{{.Task.Slot}}"),
        "{refusal}"
    );
    assert_eq!(docker(&nodes, "service inspect -f {{.Spec.Mode.Replicated.Replicas}} db"), "1");
    docker(&nodes, "service scale -d member=2");
    docker(&nodes, "service update -d -q --no-resolve-image --label-add mesh.volumes=move --replicas 2 db");
    for service in ["db", "member"] {
        nodes.until_running(0, service, 2).unwrap();
    }
}

/// A database, an application with uploads, a job that saves both, and replicas that serve what another job has prepared.
fn shop() -> String {
    let service = |script: &str, rest: &str| format!("{{image: '{IMAGE}', entrypoint: [sh, -c, '{script}'], {rest}}}");
    let keeper = |volume: &str| service("echo >/data/file; exec /whoami", &format!("volumes: ['{volume}:/data']"));
    let job = "deploy: {mode: replicated-job}";
    let saves = "until cp /rows/file /dumps/rows && cp /uploads/file /dumps/uploads; do sleep 1; done";
    let services = [
        ("db", keeper("rows")),
        ("app", keeper("uploads")),
        ("save", service(saves, &format!("volumes: ['rows:/rows:ro', 'uploads:/uploads:ro', 'dumps:/dumps'], {job}"))),
        ("collect", service("echo >/static/file", &format!("volumes: ['static:/static'], {job}"))),
        ("web", service("exec /whoami", "volumes: ['static:/static:ro'], deploy: {replicas: 2}")),
    ];
    let services = String::from_iter(services.map(|(name, service)| format!("  {name}: {service}\n")));
    format!("version: '3.8'\nservices:\n{services}volumes: {{rows: {{}}, uploads: {{}}, dumps: {{}}, static: {{}}}}\n")
}

#[test]
fn volumes_that_are_needed_together_are_created_together() {
    let _turn = turn();
    let nodes = swarm(3, 1);
    let deploy = ["stack", "deploy", "--resolve-image=never", "-c", "-"];
    let by_meshctl = nodes.nodes[0].meshctl_command(&[&deploy[..], &["one"]].concat()).unwrap();
    let by_docker = nodes.nodes[0].command(&[&deploy[..], &["two"]].concat());
    for (stack, command) in [("one", by_meshctl), ("two", by_docker)] {
        command.input(shop().as_bytes()).run().unwrap();
        let at = |node: &str| usize::from(node.as_bytes()[4] - b'1');
        let has = |node: &str, volume: &str, file: &str| {
            let path = nodes
                .docker(at(node), &["volume", "inspect", "-f", "{{.Mountpoint}}", &format!("{stack}_{volume}")])?;
            Ok(std::path::Path::new(&path).join(file).exists())
        };
        let home = node_of(&nodes, &format!("{stack}_db"));
        assert_eq!(node_of(&nodes, &format!("{stack}_app")), home);
        nodes.until("the job has saved both", |_| has(&home, "dumps", "uploads")).unwrap();
        for (_, node) in nodes.until_running(0, &format!("{stack}_web"), 2).unwrap() {
            nodes.until("the replica has the job's file", |_| has(&node, "static", "file")).unwrap();
        }
    }
}

#[test]
fn a_job_whose_data_is_apart_fails_and_names_the_move() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    let job = "service create -d -q --no-resolve-image --mode replicated-job --restart-condition none --entrypoint sh \
               --mount src=rows,dst=/rows,ro --mount src=uploads,dst=/uploads,ro";
    let create_job = |name: &str, options: &str| {
        let line = format!("{job} --name {name} {options} {IMAGE} -c");
        let words = Vec::from_iter(line.split_whitespace().chain(["cat /rows/copied /uploads/copied"]));
        nodes.nodes[0].command(&words).attempt().unwrap()
    };
    assert_said(&create_job("nightly", "--label mesh.schedule=@yearly"), true, "");
    for (name, at, volume) in [("db", 0, "rows"), ("app", 1, "uploads")] {
        copy_by_hand(&nodes, at, volume);
        create(&nodes, name, &format!("--mount src={volume},dst=/data"));
        node_of(&nodes, name);
    }
    let remedy = "run `meshctl volume move uploads --to node1 --from node2`";
    assert_said(&create_job("once", ""), false, remedy);
    assert_said(&meshctl(&nodes, "service update -d --no-resolve-image --force nightly"), false, remedy);
    assert_said(&meshctl(&nodes, "volume move uploads --to node1 --from node2"), true, "is on node node1");
    assert_said(&create_job("once", ""), true, "");
    until_says(&nodes, "once", "Complete");
}

#[test]
fn nothing_deletes_the_latest_copy_of_a_service() {
    let _turn = turn();
    let mut nodes = swarm(2, 1);
    check_protection(&nodes);

    // A node that cannot ask keeps all that has a name.
    nodes.docker(1, &["volume", "create", "spare"]).unwrap();
    nodes.nodes[0].kill().unwrap();
    assert!(nodes.nodes[1].refused(&["volume", "rm", "spare"]).unwrap().contains("no manager can tell"));
    prune_all(&nodes);
    assert_eq!(nodes.docker(1, &["volume", "ls", "-q"]).unwrap(), "spare");
}

/// As `volume prune --all` on the worker, which older CLIs lack.
fn prune_all(nodes: &Nodes) {
    let prune = nodes.nodes[1].command(&["volume", "prune", "-f", "--filter", "all=true"]);
    prune.env("DOCKER_API_VERSION", "1.44").run().unwrap();
}

/// Also run with a Docker Engine on the second node.
pub(super) fn check_protection(nodes: &Nodes) {
    let first = copy_by_hand(nodes, 1, "kept");
    create(nodes, "keeper", "--mount src=kept,dst=/data");
    until_logged(nodes, &first, "+keeper");
    docker(nodes, "service scale -d keeper=0");
    nodes
        .until("its container is gone", |nodes| Ok(nodes.docker(1, &["ps", "-aq", "-f", "name=keeper"])?.is_empty()))
        .unwrap();
    nodes.docker(1, &["volume", "create", "unused"]).unwrap();
    let worker = &nodes.nodes[1];
    let in_use = "volume is in use by service keeper";
    assert!(worker.refused(&["volume", "rm", "-f", "kept"]).unwrap().contains(in_use));
    assert_said(&meshctl(nodes, "volume rm --node node2 kept"), false, in_use);
    // Up to this version a plain prune takes named volumes too.
    let pruned = worker.command(&["volume", "prune", "-f"]).env("DOCKER_API_VERSION", "1.41").run().unwrap();
    assert!(pruned.stdout.contains("unused"), "{pruned}");
    prune_all(nodes);
    worker.docker(&["system", "prune", "--volumes", "-f"]).unwrap();
    assert!(first.join("copied").exists());

    // The copy that the service has left goes only by its name.
    assert_said(&meshctl(nodes, "volume choose keeper --node node1"), true, "");
    prune_all(nodes);
    assert!(first.join("copied").exists());
    worker.docker(&["volume", "rm", "kept"]).unwrap();
    docker(nodes, "service rm keeper");
}
