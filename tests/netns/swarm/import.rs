//! `meshctl import swarm` on swarms of real Docker Engines, with PostgreSQL under writes.

use std::collections::BTreeSet;
use std::fs;
use std::time::{Duration, Instant};

use harness::docker_swarm::{DockerSwarm, KEY, Writer};
use harness::postgres::{IMAGE, LIBRARIES};
use nix::sys::signal::Signal;

use super::turns;

const CREATE: &str = "service create -d -q --no-resolve-image";
const PATIENCE: Duration = Duration::from_mins(5);

fn mesh(swarm: &DockerSwarm, line: &str) -> String {
    swarm.nodes.nodes[0].meshctl(&Vec::from_iter(line.split(' '))).unwrap()
}

#[track_caller]
fn import(swarm: &DockerSwarm, options: &str) -> String {
    let (begun, output) = (Instant::now(), swarm.import(options).unwrap().run());
    let output = output.unwrap_or_else(|error| panic!("{error:#}\n{}", swarm.nodes.nodes[0].log().unwrap())).stdout;
    println!("$ meshctl import swarm {options}\n{output}({:.1?})", begun.elapsed());
    output
}

#[track_caller]
fn assert_refused(swarm: &DockerSwarm, options: &str, texts: &[&str]) {
    let output = swarm.import(options).unwrap().attempt().unwrap();
    let said = format!("{}{}", output.stdout, output.stderr);
    assert!(!output.status.success() && texts.iter().all(|it| said.contains(it)), "{output}");
}

fn containers(swarm: &DockerSwarm) -> String {
    (0..swarm.engines.len()).map(|at| swarm.docker(at, "ps -q").unwrap()).collect()
}

fn witness(swarm: &DockerSwarm) -> String {
    format!("--mount type=bind,src={},dst=/witness", swarm.witness.display())
}

/// The stack, a job, and a service that writes to a directory of its host. Returns the node of the database.
fn populate(swarm: &DockerSwarm) -> usize {
    swarm.deploy_shop().unwrap();
    let (witness, notes) = (witness(swarm), swarm.nodes.bed.folder("notes").unwrap());
    let job = format!(
        "{CREATE} --name job --mode replicated-job {witness} --entrypoint sh {IMAGE} -c 'echo run >>/witness/jobs'"
    );
    let notes = format!("--mount type=bind,src={},dst=/data --mount {LIBRARIES} {witness}", notes.display());
    swarm.docker(0, &job).and(swarm.docker(0, &format!("{CREATE} --name notes {notes} {IMAGE} notes"))).unwrap();
    swarm.until_converged().unwrap();
    let home = swarm.docker(0, "service ps --format {{.Node}} shop_db").unwrap();
    swarm.engines.iter().position(|it| it.host.name == home).unwrap()
}

#[track_caller]
fn assert_intact(swarm: &DockerSwarm, writer: Writer) {
    let written = writer.end().unwrap();
    swarm.until("the database answers", || swarm.rows().map(|_| true)).unwrap();
    let lost = written.rows.difference(&swarm.rows().unwrap()).count();
    println!("{} rows were committed, and the longest outage was {:?}", written.rows.len(), written.outage);
    assert_eq!(lost, 0, "of {} rows", written.rows.len());
    assert_one_writer(swarm);
    assert_eq!(fs::read_to_string(swarm.witness.join("jobs")).unwrap(), "run\n");
}

#[track_caller]
fn assert_one_writer(swarm: &DockerSwarm) {
    let logs = || Vec::from_iter(swarm.nodes.nodes.iter().map(|node| node.log().unwrap())).join("\n");
    assert_eq!(fs::read_to_string(swarm.witness.join("overlaps")).ok(), None, "{}", logs());
}

/// Does to Docker what people and pipelines do that have not heard of the import.
fn forget_the_import(swarm: &DockerSwarm) {
    swarm.docker(0, &format!("stack deploy --resolve-image never -c {} shop", swarm.stack_file())).unwrap();
    swarm.docker(0, "service scale -d notes=1").unwrap();
    for at in 0..swarm.engines.len() {
        swarm.docker(at, "container prune -f").unwrap();
        swarm.docker(at, "volume prune -f").unwrap();
        for line in
            ["volume rm shop_data".to_owned(), format!("run --rm -v shop_data:/data --entrypoint sh {IMAGE} -c true")]
        {
            assert!(!swarm.command(at, &line).attempt().unwrap().status.success(), "{line}");
        }
    }
    let has_no_node =
        || Ok(swarm.docker(0, "service ps --no-trunc shop_db notes")?.matches("no suitable node").count() == 2);
    swarm.until("Docker places no task", has_no_node).unwrap();
    assert_eq!(containers(swarm), "");
}

fn check_what_came_across(swarm: &DockerSwarm, home: usize) {
    let roles = swarm.nodes.docker(0, &["node", "ls", "--format", "{{.ManagerStatus}}"]).unwrap();
    assert_eq!(roles.lines().count(), 2, "{roles}");
    assert_eq!(swarm.nodes.running(0, "shop_db").unwrap()[0].1, swarm.engines[home].host.name);
    assert_eq!(swarm.nodes.running(0, "shop_agent").unwrap().len(), 3);
    let inside = |task, script| swarm.nodes.docker(0, &["exec", task, "sh", "-c", script]).unwrap();
    let key = Vec::from_iter(KEY.iter().map(|it| format!(" {it:02x}"))).concat();
    assert_eq!(inside("shop_app.1", "od -An -tx1 /run/secrets/key; cat /settings"), format!("{key}\ncolour = blue"));
    inside("shop_proxy.1", "test -S /var/run/docker.sock");
    for (engine, node) in swarm.engines.iter().zip(&swarm.nodes.nodes) {
        let search = engine.host.ns.command([
            "grep",
            "-rlD",
            "skip",
            "sesame-7f3a",
            &engine.root().display().to_string(),
            &node.root().display().to_string(),
        ]);
        let is_in_memory = |file| engine.host.ns.run(["stat", "-fc", "%T", file]).unwrap().stdout.trim() == "tmpfs";
        let found = search.attempt().unwrap().stdout;
        assert!(found.lines().all(is_in_memory) && !node.log().unwrap().contains("sesame"), "{found}");
    }
    assert_eq!(swarm.nodes.ask(0, "/mesh/stacks/shop/revisions").unwrap()[0]["Description"], "import");
    assert_eq!(mesh(swarm, "image ls --pushed -q").lines().count(), 1);
    let tasks = || {
        let all = swarm.nodes.ask(0, "/tasks").unwrap();
        BTreeSet::from_iter(all.as_array().unwrap().iter().map(|it| format!("{} {}", it["ID"], it["DesiredState"])))
    };
    let before = tasks();
    mesh(swarm, &format!("stack deploy --detach=false -c {} shop", swarm.stack_file()));
    assert_eq!(tasks(), before);
    swarm.nodes.docker(0, &["stack", "deploy", "-c", &swarm.stack_file(), "shop"]).unwrap();
    mesh(swarm, &format!("stack deploy --detach=false -c {} shop", swarm.stack_file()));
    assert_eq!(tasks(), before);
}

#[test]
fn a_swarm_is_imported_given_back_and_imported_for_good_without_losing_a_row() {
    let _turns = turns::<2>();
    let swarm = DockerSwarm::start(3, 2).unwrap();
    let home = populate(&swarm);
    // A stale copy on the other node, and the mount that dockerd makes of its root on a real host.
    swarm
        .docker(3 - home, &format!("run --rm -v shop_data:/data --entrypoint sh {IMAGE} -c 'touch /data/stale'"))
        .unwrap();
    let root = swarm.engines[home].root();
    assert!(std::process::Command::new("mount").arg("--bind").args([&root, &root]).status().unwrap().success());
    let (writer, before) = (swarm.write(), containers(&swarm));

    let plan = import(&swarm, "--dry-run");
    assert!(plan.contains("services: shop_agent, shop_app, shop_db, shop_proxy\n    volumes: shop_data"), "{plan}");
    assert_refused(&swarm, "", &["add --yes"]);
    assert_eq!(containers(&swarm), before);
    assert_eq!(swarm.nodes.ask(0, "/info").unwrap()["Swarm"]["LocalNodeState"], "inactive");

    import(&swarm, "--yes");
    let data = swarm.nodes.nodes[home].root().join("containers/volumes/shop_data/_data");
    assert!(data.is_dir() && !data.is_symlink());
    check_what_came_across(&swarm, home);
    forget_the_import(&swarm);
    assert_intact(&swarm, writer);

    let writer = swarm.write();
    assert!(import(&swarm, "--undo --yes").contains("Service shop_db has got the constraint node.id=="));
    assert_eq!(mesh(&swarm, "service ls -q"), "");
    assert!(!root.join("volumes/shop_data/_data").is_symlink());
    assert_intact(&swarm, writer);

    swarm.until("Docker's update has ended", || swarm.import("--dry-run")?.run().map(|_| true)).unwrap();
    let writer = swarm.write();
    import(&swarm, "--yes");
    assert_refused(&swarm, "--finish", &["add --yes"]);
    import(&swarm, "--finish --yes");
    for at in 0..3 {
        assert_eq!(swarm.docker(at, "info -f {{.Swarm.LocalNodeState}}").unwrap(), "inactive");
        let former = swarm.engines[at].root().join("volumes/shop_data/_data");
        assert!(!former.is_symlink() && fs::read_dir(former).into_iter().flatten().count() == 0);
    }
    assert_refused(&swarm, "--undo --yes", &["there is no import"]);
    assert_intact(&swarm, writer);
}

/// Deploys a stack whose service runs once, and returns its file.
fn deploy_one_shot(swarm: &DockerSwarm) -> String {
    let once = serde_json::json!({
        "image": IMAGE,
        "entrypoint": ["sh", "-c", "echo run >>/witness/once"],
        "volumes": [format!("{}:/witness", swarm.witness.display())],
        "deploy": {"endpoint_mode": "dnsrr", "restart_policy": {"condition": "none"}},
    });
    let file = swarm.nodes.bed.folder("seed").unwrap().join("seed.yml").display().to_string();
    fs::write(&file, serde_json::json!({"version": "3.8", "services": {"once": once}}).to_string()).unwrap();
    swarm.docker(0, &format!("stack deploy --resolve-image never -c {file} seed")).unwrap();
    swarm.until("it has run", || Ok(swarm.docker(0, "service ps seed_once")?.contains("Complete"))).unwrap();
    file
}

#[test]
fn an_import_refuses_before_it_stops_anything_and_gives_a_failing_group_back() {
    let _turns = turns::<1>();
    let swarm = DockerSwarm::start(1, 1).unwrap();
    let script = "'[ ! -e /witness/break ] && echo start >>/data/log && exec sleep 9999'";
    let options = format!("--restart-delay 200ms --stop-grace-period 0s --update-monitor 1s {}", witness(&swarm));
    let options = format!("{options} -p published=80,target=80,mode=host --mount src=log,dst=/data");
    swarm
        .docker(0, &format!("{CREATE} --name web {options} --mount dst=/scratch --entrypoint sh {IMAGE} -c {script}"))
        .unwrap();
    swarm.until_converged().unwrap();
    let seed = deploy_one_shot(&swarm);
    let (before, host) = (containers(&swarm), &swarm.engines[0].host.ns);
    host.run("iptables -I DOCKER-USER ! -s 10.0.0.0/8 -p tcp -j DROP".split(' ')).unwrap();
    assert_refused(&swarm, "--dry-run", &["may restrict port 80/tcp", "mesh.port.80.allow", "--accept 80/tcp"]);
    assert_refused(&swarm, "--yes", &["may restrict port 80/tcp"]);
    assert_eq!(containers(&swarm), before);

    fs::write(swarm.witness.join("break"), "").unwrap();
    let mut command = swarm.import("--yes --accept 80/tcp").unwrap().spawn().unwrap();
    command.wait_line("starting on Docker", PATIENCE).unwrap();
    fs::remove_file(swarm.witness.join("break")).unwrap();
    let output = command.wait(PATIENCE).unwrap();
    assert!(!output.status.success() && output.stderr.contains("service web failed"), "{output}");
    let log = || fs::read_to_string(swarm.engines[0].root().join("volumes/log/_data/log")).unwrap();
    swarm.until("Docker runs it on its data", || Ok(log() == "start\n".repeat(2))).unwrap();

    import(&swarm, "--yes --accept 80/tcp");
    mesh(&swarm, &format!("stack deploy --detach=false -c {seed} seed"));
    swarm.nodes.docker(0, &["service", "update", "-q", "--mount-add", "src=more,dst=/more", "web"]).unwrap();
    assert_refused(&swarm, "--undo --yes", &["web has other mounts", "service rollback", "--finish"]);
    swarm.command(0, "secret create late -").input(b"x").run().unwrap();
    assert_refused(&swarm, "--finish --yes", &["only Docker has secret late"]);
    swarm.nodes.docker(0, &["service", "rollback", "-q", "web"]).unwrap();
    let writes = || swarm.nodes.docker(0, &["exec", "web.1", "sh", "-c", "echo x >/scratch/x"]).map(|_| true);
    swarm.until("it has a file in its anonymous volume", writes).unwrap();
    assert_refused(&swarm, "--undo --yes", &["web has files in anonymous volumes", "--accept web"]);
    // Neither system's prune takes what the undo needs.
    swarm.docker(0, "system prune -af --volumes").unwrap();
    assert_eq!(swarm.docker(0, "image ls -q").unwrap(), "");
    mesh(&swarm, "service rm web");
    let is_gone = || Ok(swarm.nodes.docker(0, &["ps", "-aq"])?.trim().is_empty());
    swarm.until("mesh has no container", is_gone).unwrap();
    let pruned = swarm.nodes.docker(0, &["volume", "prune", "-f"]).unwrap();
    assert!(pruned.contains("more") && !pruned.contains("log"), "{pruned}");
    let refused = swarm.nodes.docker(0, &["volume", "rm", "log"]).unwrap_err();
    assert!(format!("{refused:#}").contains("import swarm --finish"), "{refused:#}");
    mesh(&swarm, &format!("service create -d --replicas 0 --name web2 -p 80:80 {IMAGE}"));
    assert_refused(&swarm, "--undo --yes", &["service web2 is not Docker's, and has port 80/tcp"]);
    mesh(&swarm, "service rm web2");
    import(&swarm, "--undo --yes");
    swarm.until("it has all five starts and this one", || Ok(log() == "start\n".repeat(6))).unwrap();
    assert_eq!(fs::read_to_string(swarm.witness.join("once")).unwrap(), "run\n");
    assert_eq!(swarm.docker(0, "service inspect -f {{.PreviousSpec.Mode.Replicated.Replicas}} web").unwrap(), "1");
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn an_undo_waits_for_the_writer_that_docker_still_stops() {
    let _turns = turns::<1>();
    let swarm = DockerSwarm::start(1, 1).unwrap();
    let mounts = format!("--mount src=notes,dst=/data --mount {LIBRARIES} {}", witness(&swarm));
    swarm.docker(0, &format!("{CREATE} --name notes --stop-grace-period 1m {mounts} {IMAGE} notes")).unwrap();
    swarm.until_converged().unwrap();
    fs::write(swarm.witness.join("stop-seconds"), "15").unwrap();
    let command = swarm.import("--yes").unwrap().spawn().unwrap();
    let replicas = || swarm.docker(0, "service inspect -f {{.Spec.Mode.Replicated.Replicas}} notes");
    swarm.until("Docker stops the task", || Ok(replicas()?.trim() == "0")).unwrap();
    import(&swarm, "--undo --yes");
    fs::write(swarm.witness.join("stop-seconds"), "0").unwrap();
    command.wait(PATIENCE).unwrap();
    swarm.until_converged().unwrap();
    assert_one_writer(&swarm);
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn an_undo_names_what_it_would_drop_and_outlasts_the_removal_of_a_service() {
    let _turns = turns::<1>();
    let swarm = DockerSwarm::start(2, 1).unwrap();
    let script = "'[ ! -e /witness/break ] && date >>/data/log && exec sleep 9999'";
    // Without a health check, Docker shows a failing task as running for a moment, and the undo may end before the removal.
    let health = "--health-cmd '[ ! -e /witness/break ]' --health-interval 1s";
    let options = format!("--stop-grace-period 0s --update-monitor 1s --mount src=log,dst=/data {health}");
    let witness = witness(&swarm);
    swarm
        .docker(0, &format!("{CREATE} --name web {options} {witness},ro --entrypoint sh {IMAGE} -c {script}"))
        .unwrap();
    swarm.until_converged().unwrap();
    import(&swarm, "--yes");

    mesh(&swarm, "service update --label-add mesh.volumes=move --env-add MODE=new --replicas 2 web");
    mesh(&swarm, "service update --label-rm mesh.volumes web");
    assert_refused(&swarm, "--undo --yes", &["web.2 has files on node", "service scale web=1"]);
    mesh(&swarm, "service scale web=1");
    swarm.nodes.docker(0, &["service", "update", "-q", "--args", "-c 'exec sleep 9999'", "web"]).unwrap();
    assert_refused(&swarm, "--undo --yes", &["web has other commands"]);
    swarm.nodes.docker(0, &["service", "rollback", "-q", "web"]).unwrap();

    fs::write(swarm.witness.join("break"), "").unwrap();
    let mut command = swarm.import("--undo --yes").unwrap().spawn().unwrap();
    command.wait_line("Service web returns to the environment", PATIENCE).unwrap();
    let has_failed = || Ok(swarm.docker(0, "service ps --no-trunc web")?.contains("non-zero exit (1)"));
    swarm.until("Docker's task fails", has_failed).unwrap();
    swarm.docker(0, "service rm web").unwrap();
    let output = command.wait(Duration::from_mins(1)).unwrap();
    assert!(output.status.success() && output.stdout.contains("web was removed from Docker"), "{output}");
    for engine in &swarm.engines {
        assert!(!engine.root().join("volumes/log/_data").is_symlink());
    }
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn an_undo_fails_while_a_service_crashes_soon_after_each_start() {
    let _turns = turns::<1>();
    let swarm = DockerSwarm::start(1, 1).unwrap();
    let script = "'[ ! -e /witness/break ] && exec sleep 9999; sleep 2; exit $(cat /witness/break)'";
    let options = format!("--restart-delay 200ms --stop-grace-period 0s --update-monitor 1s {},ro", witness(&swarm));
    swarm.docker(0, &format!("{CREATE} --name web {options} --entrypoint sh {IMAGE} -c {script}")).unwrap();
    swarm.until_converged().unwrap();
    import(&swarm, "--yes");

    // A server that exits with 0 serves nobody either.
    for exit_code in ["1", "0"] {
        fs::write(swarm.witness.join("break"), exit_code).unwrap();
        assert_refused(&swarm, "--undo --yes", &["web does not run"]);
    }
    // The present task still crashes, and its successor lasts.
    fs::remove_file(swarm.witness.join("break")).unwrap();
    import(&swarm, "--undo --yes");
}

/// Swarm gives up on a task that finds no node after its service was written again.
#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn an_undo_starts_a_service_whose_tasks_had_to_wait_for_a_node() {
    let _turns = turns::<1>();
    let swarm = DockerSwarm::start(1, 1).unwrap();
    let docker = |line: &str| swarm.docker(0, line).unwrap();
    let until_task = |error: &str| {
        let errors = || swarm.docker(0, "service ps --no-trunc -f desired-state=running web");
        swarm.until(error, || Ok(errors()?.contains(error))).unwrap();
    };
    docker("node update --label-add zone=a node1");
    let options = "--stop-grace-period 0s --update-monitor 1s --constraint node.labels.zone==a";
    docker(&format!("{CREATE} --name web {options} --entrypoint sh {IMAGE} -c 'exec sleep 9999'"));
    swarm.until_converged().unwrap();
    import(&swarm, "--yes");

    // A pipeline deploys twice to the drained node.
    docker("service scale -d web=1");
    until_task("not available for new tasks");
    docker("service update -d --no-resolve-image --label-add release=2 web");
    docker("node update --label-rm zone node1");

    let command = swarm.import("--undo --yes").unwrap().spawn().unwrap();
    until_task("constraints not satisfied");
    docker("node update --label-add zone=a node1");
    let output = command.wait(Duration::from_mins(1)).unwrap();
    assert!(output.status.success(), "{output}");
    assert_eq!(docker("service ls --format {{.Replicas}}"), "1/1");
    assert_eq!(docker("service inspect -f {{.PreviousSpec.Mode.Replicated.Replicas}} web"), "1");
}

/// As when the task of an interrupted import is still under way.
#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_node_that_joins_during_its_invitation_is_no_obstacle() {
    let _turns = turns::<1>();
    let swarm = DockerSwarm::start(2, 1).unwrap();
    swarm
        .docker(0, &format!("{CREATE} --name web --mode global --entrypoint sh {IMAGE} -c 'exec sleep 9999'"))
        .unwrap();
    swarm.until_converged().unwrap();
    let mut command = swarm.import("--yes").unwrap().spawn().unwrap();
    command.wait_line("Joining node", PATIENCE).unwrap();
    command.signal(Signal::SIGSTOP).unwrap();
    let token = swarm.nodes.docker(0, &["swarm", "join-token", "-q", "worker"]).unwrap();
    let [manager, own] = [0, 1].map(|at| swarm.nodes.nodes[at].host.ip4);
    let join = format!("swarm join --listen-addr 0.0.0.0:2378 --advertise-addr {own} --token {token} {manager}:2378");
    let joined = swarm.nodes.docker(1, &Vec::from_iter(join.split(' ')));
    command.signal(Signal::SIGCONT).unwrap();
    // On a busy machine the invitation may be first.
    assert!(joined.as_ref().err().is_none_or(|error| format!("{error:#}").contains("already")), "{joined:?}");
    let output = command.wait(PATIENCE).unwrap();
    assert!(output.status.success(), "{output}");
}

/// Ends a part by SIGKILL, and starts it again.
fn crash(swarm: &mut DockerSwarm, victim: &str, home: usize) {
    let (machines, bed) = (&mut swarm.nodes.nodes, &swarm.nodes.bed);
    match victim {
        "leader" => machines[0].kill().and_then(|()| machines[0].start()),
        "meshd" => machines[home].kill().and_then(|()| machines[home].start()),
        "manager" => swarm.engines[0].kill().and_then(|()| swarm.engines[0].resume()),
        "dockerd" => swarm.engines[home].kill().and_then(|()| swarm.engines[home].resume()),
        _ => machines[home].power_off(bed).and_then(|()| {
            swarm.engines[home].kill().and_then(|()| machines[home].plug(bed))?;
            swarm.engines[home].resume().and_then(|()| machines[home].start())
        }),
    }
    .unwrap();
}

#[test]
#[ignore = "takes ten minutes: `cargo xtask test netns --long`"]
fn an_import_and_its_undo_resume_after_a_crash_in_each_phase() {
    let _turns = turns::<3>();
    let mut swarm = DockerSwarm::start(3, 1).unwrap();
    let home = populate(&swarm);
    let writer = swarm.write();
    for step in ["Joining node", "Creating config", "Copying image"] {
        let mut command = swarm.import("--yes").unwrap().spawn().unwrap();
        command.wait_line(step, PATIENCE).unwrap();
        command.signal(Signal::SIGKILL).unwrap();
    }
    let rounds = [
        [("--yes", "taking"), ("--undo --yes", "removing")],
        [("--yes", "stopping"), ("--undo --yes", "returning")],
        [("--yes", "starting"), ("--undo --yes", "")],
    ];
    for victim in ["leader", "meshd", "manager", "dockerd", "host"] {
        for (options, phase) in rounds.concat() {
            println!("{victim} crashes in the phase {phase:?}");
            let command = swarm.import(options).unwrap().spawn().unwrap();
            if !phase.is_empty() {
                until_phase(&swarm, phase);
                command.signal(Signal::SIGKILL).unwrap();
                crash(&mut swarm, victim, home);
            }
            command.wait(PATIENCE).unwrap();
            // A group may be given back, and Docker may have yet to restart its tasks.
            swarm.until("it has resumed", || swarm.import(options)?.run().map(|_| true)).unwrap();
            swarm.until("the database answers", || swarm.rows().map(|_| true)).unwrap();
            assert_one_writer(&swarm);
        }
    }
    for phase in ["taking", "stopping", "starting"] {
        let command = swarm.import("--yes").unwrap().spawn().unwrap();
        until_phase(&swarm, phase);
        import(&swarm, "--undo --yes");
        command.wait(PATIENCE).unwrap();
        swarm.until_converged().unwrap();
        assert_one_writer(&swarm);
    }
    import(&swarm, "--yes");
    swarm.engines[home].kill().unwrap();
    let mut command = swarm.import("--finish --yes").unwrap().spawn().unwrap();
    command.wait_line("Retrying", PATIENCE).unwrap();
    crash(&mut swarm, "leader", home);
    swarm.engines[home].resume().unwrap();
    assert!(command.wait(PATIENCE).unwrap().status.success());
    assert_intact(&swarm, writer);
}

/// Returns once the stack has entered a phase. A short one may be over by then.
fn until_phase(swarm: &DockerSwarm, phase: &str) {
    let all = ["taking", "stopping", "starting", "moved", "removing", "returning", "returned"];
    let from = all.iter().position(|it| *it == phase).unwrap();
    let (wanted, begun) = (&all[from..if from < 4 { 4 } else { 7 }], Instant::now());
    loop {
        let import = swarm.nodes.ask(0, "/mesh/import").unwrap_or_default();
        let mut groups = import["Groups"].as_array().into_iter().flatten();
        if groups.any(|it| it["Name"] == "stack shop" && wanted.iter().any(|phase| it["Phase"] == *phase)) {
            return;
        }
        assert!(begun.elapsed() < PATIENCE, "no phase {phase}: {import}");
        std::thread::sleep(Duration::from_millis(5));
    }
}
