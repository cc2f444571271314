//! From code to cluster and back: a real sshd, a real builder, no registry.

use std::collections::BTreeSet;
use std::path::PathBuf;

use harness::clients::ask;
use harness::nodes::{NodeOptions, Nodes};
use harness::workstation::{Workstation, noise};
use harness::{Testbed, Transport};

use super::slots::docker;
use super::{CONVERGE_TIMEOUT, IMAGE, image_with, plan, swarm, swarm_on, turn};

const PORT: u16 = 8080;
const STACK: &str = "services:
  web:
    build: .
    image: shop
    ports: ['8080:7000']
    secrets: [key]
    deploy:
      mode: global
      update_config: {parallelism: 0, order: start-first, monitor: 1s}
      restart_policy: {delay: 100ms}
secrets:
  key: {file: key}
";
const DEPLOY: &str = "meshctl stack deploy --build --detach=false -c stack.yml shop";

/// Both outputs of a command that must succeed.
#[track_caller]
pub(super) fn say(laptop: &Workstation, line: &str) -> String {
    let output = laptop.command(line).unwrap().run().unwrap();
    output.stdout + &output.stderr
}

/// Both outputs of a command that must fail.
#[track_caller]
pub(super) fn refused(laptop: &Workstation, line: &str) -> String {
    let output = laptop.command(line).unwrap().attempt().unwrap();
    assert_eq!(output.status.code(), Some(1), "{output}");
    output.stdout + &output.stderr
}

#[track_caller]
pub(super) fn assert_has(text: &str, parts: &[&str]) {
    assert!(parts.iter().all(|part| text.contains(part)), "not all of {parts:?} in:\n{text}");
}

#[track_caller]
fn until_version(nodes: &Nodes, version: &str) {
    let names = || -> anyhow::Result<BTreeSet<_>> {
        (0..30)
            .map(|_| Ok(ask(&nodes.bed.clients[0].ns, Transport::Tcp, nodes.nodes[0].host.ip4, PORT)?.name))
            .collect()
    };
    nodes.until(version, |_| Ok(names()? == [version.to_owned()].into())).unwrap();
}

/// The ids of the tasks that are meant to run.
#[track_caller]
pub(super) fn tasks(nodes: &Nodes, service: &str) -> String {
    docker(nodes, &format!("service ps -q --filter desired-state=running {service}"))
}

/// The blobs of pushed images that a node has, the largest first.
fn blobs(nodes: &Nodes, at: usize) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(nodes.nodes[at].root().join("pushed/blobs/sha256")).into_iter().flatten();
    let mut paths: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    paths.sort_by_key(|path| std::cmp::Reverse(path.metadata().map_or(0, |file| file.len())));
    paths
}

#[test]
fn a_laptop_ships_a_change_and_takes_a_broken_one_back() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    let mut laptop = Workstation::new(&nodes.bed, &nodes.bed.clients[0], &nodes.nodes[0]).unwrap();
    laptop.use_ssh(&nodes.nodes[0]).unwrap();
    for (name, content) in
        [("stack.yml", STACK.into()), ("key", "one".into()), ("base", noise(4 << 20).unwrap()), ("code", "1".into())]
    {
        laptop.write(name, content).unwrap();
    }
    laptop.write_dockerfile(&["base", "code"], &["--name", "v1"]).unwrap();
    assert_has(&say(&laptop, DEPLOY), &["Creating secret shop_key\n", "Stack shop has converged (revision 1)"]);
    assert_eq!(laptop.logins().unwrap(), 1);
    until_version(&nodes, "v1");
    let before = tasks(&nodes, "shop_web");
    assert_has(&say(&laptop, DEPLOY), &["Unchanged service shop_web", "(revision 1)"]);
    assert_eq!(tasks(&nodes, "shop_web"), before);

    ["code", "key"].into_iter().for_each(|name| laptop.write(name, "2").unwrap());
    laptop.write_dockerfile(&["base", "code"], &["--name", "v2"]).unwrap();
    let plan = say(&laptop, &format!("{DEPLOY} --dry-run"));
    assert_has(&plan, &["+ secret shop_key.v2", "~ service shop_web", "-> \"shop:latest@(new image)\""]);
    assert_eq!(
        (
            say(&laptop, "meshctl secret ls -q").lines().count(),
            say(&laptop, "meshctl image ls --pushed -q").lines().count()
        ),
        (1, 1)
    );
    let before = laptop.sent_bytes().unwrap();
    say(&laptop, DEPLOY);
    assert!(laptop.sent_bytes().unwrap() - before < 1 << 20, "the unchanged layers were sent");
    until_version(&nodes, "v2");

    laptop.write_dockerfile(&["base", "code"], &["--name", "refused"]).unwrap();
    laptop.write("stack.yml", format!("{STACK}networks: {{default: {{external: true, name: nope}}}}")).unwrap();
    let images = say(&laptop, "meshctl image ls --pushed -q");
    assert_has(&refused(&laptop, DEPLOY), &["nope"]);
    assert_eq!(say(&laptop, "meshctl image ls --pushed -q"), images);
    laptop.write("stack.yml", STACK).unwrap();
    laptop.write("Dockerfile", "FROM scratch\nCOPY absent /\n").unwrap();
    assert_has(&refused(&laptop, DEPLOY), &["buildah has failed to build shop:latest"]);
    laptop.write_dockerfile(&["base", "code"], &["--nmae", "v3"]).unwrap();
    let said = refused(&laptop, &format!("{DEPLOY} --rollback-on-failure"));
    assert_has(
        &said,
        &[
            "service shop_web failed: ",
            "non-zero exit",
            "    | ",
            "--nmae",
            "Revision 3 of stack shop has failed, and was rolled back to 2",
        ],
    );
    until_version(&nodes, "v2");
    assert_has(
        &say(&laptop, "meshctl stack deploy --dry-run -c stack.yml shop"),
        &["the image of revision 3 again, which was rolled back"],
    );
    check_history(&nodes, &laptop);
}

fn check_history(nodes: &Nodes, laptop: &Workstation) {
    let history: serde_json::Value = serde_json::from_str(&say(laptop, "meshctl stack history shop -o json")).unwrap();
    let outcomes: Vec<_> =
        history.as_array().unwrap().iter().map(|revision| revision["Outcome"].as_str().unwrap()).collect();
    assert_eq!(outcomes, ["succeeded", "succeeded", "failed", "succeeded"]);
    assert_has(&say(laptop, "meshctl stack rollback --detach=false shop"), &["back to revision 1"]);
    until_version(nodes, "v1");
    assert_has(&say(laptop, "meshctl service inspect shop_web"), &["\"SecretName\": \"shop_key\""]);

    assert_eq!(say(laptop, "meshctl stack diff shop"), "No difference from revision 5\n");
    docker(nodes, "service update -d --env-add DB_PASSWORD=hunter2 --env-add MODE=test shop_web");
    let changes = ["+ ContainerSpec.Env.MODE: \"test\"", "+ ContainerSpec.Env.DB_PASSWORD: (hidden)"];
    assert_has(&say(laptop, "meshctl stack diff shop"), &changes);
    say(laptop, "meshctl secret rm shop_key.v2");
    assert_has(
        &refused(laptop, "meshctl stack rollback shop 2"),
        &["service shop_web: secret shop_key.v2 has been removed"],
    );

    let ping = laptop.command(&format!(
        "ssh root@{} docker --host unix://{} system dial-stdio",
        nodes.nodes[0].host.ip4,
        nodes.nodes[0].socket().display()
    ));
    assert_has(&ping.unwrap().input(b"GET /_ping HTTP/1.1\r\nHost: docker\r\n\r\n").run().unwrap().stdout, &["200 OK"]);
    say(laptop, "meshctl stack rm shop");
    assert_has(&refused(laptop, "meshctl stack history shop"), &["has no revisions"]);
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_pushed_image_outlasts_a_damaged_copy_and_the_manager_that_took_it() {
    let _turn = turn();
    let nodes = swarm(3, 1);
    let laptop = Workstation::new(&nodes.bed, &nodes.bed.clients[0], &nodes.nodes[0]).unwrap();
    image_with("shop:1", &["shop"])
        .unwrap()
        .write_tar(std::fs::File::create(laptop.project.join("shop.tar")).unwrap())
        .unwrap();
    let push = "meshctl image push --input shop.tar";
    assert_has(&say(&laptop, push), &["Pushed", "shop:1: digest: sha256:"]);
    assert!(!say(&laptop, push).contains("Pushed"));
    assert!(!nodes.docker(2, &["images"]).unwrap().contains("shop"), "no task uses it");

    std::fs::write(&blobs(&nodes, 0)[0], "damaged").unwrap();
    docker(
        &nodes,
        &format!("service create -d --no-resolve-image --name web --constraint node.hostname==node2 {IMAGE}"),
    );
    nodes.until_running(0, "web", 1).unwrap();
    let before = tasks(&nodes, "web");
    docker(&nodes, "service update -d --image shop:1 web");
    assert_has(&docker(&nodes, "service inspect web"), &["shop:1@sha256:"]);
    let is_named =
        |nodes: &Nodes| Ok(nodes.docker(0, &["service", "ps", "--no-trunc", "web"])?.contains("push it again"));
    nodes.until("the lost blob is named", is_named).unwrap();
    assert_eq!(tasks(&nodes, "web"), before, "the old task has made way for nothing");
    assert_has(&say(&laptop, push), &["Pushed"]);
    docker(&nodes, "service update -d --force web");
    nodes.until("the task is replaced", |nodes| Ok(!tasks(nodes, "web").contains(&before))).unwrap();
    nodes.until_running(0, "web", 1).unwrap();

    docker(&nodes, "node promote node2");
    docker(&nodes, "node demote node1");
    nodes.until_safe("the former manager has no blobs", |nodes| Ok(blobs(nodes, 0).is_empty())).unwrap();
    let create = "service create -d --no-resolve-image --name other --constraint node.hostname==node3 shop:1";
    nodes.until("node2 leads", |nodes| Ok(nodes.leader(1)? == 1)).unwrap();
    nodes.docker(1, &create.split(' ').collect::<Vec<_>>()).unwrap();
    nodes.until_running(1, "other", 1).unwrap();
}

#[test]
fn a_revision_has_the_digest_of_a_pushed_image_without_a_lookup_in_a_registry() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let laptop = Workstation::new(&nodes.bed, &nodes.bed.clients[0], &nodes.nodes[0]).unwrap();
    laptop.write("stack.yml", "services: {web: {image: docker.io/library/shop, deploy: {replicas: 0}}}").unwrap();
    let image = || docker(&nodes, "service inspect -f {{.Spec.TaskTemplate.ContainerSpec.Image}} shop_web");
    let [first, second] = ["one", "two"].map(|version| {
        let file = std::fs::File::create(laptop.project.join("shop.tar")).unwrap();
        image_with("shop:latest", &[version]).unwrap().write_tar(file).unwrap();
        say(&laptop, "meshctl image push --input shop.tar");
        say(&laptop, "meshctl stack deploy -d --resolve-image=never -c stack.yml shop");
        assert_has(&say(&laptop, "meshctl stack diff shop"), &["No difference"]);
        image()
    });
    assert_ne!(first, second);
    assert_has(&say(&laptop, "meshctl stack rollback -d shop"), &["back to revision 1"]);
    assert_eq!(image(), first);
}

#[test]
fn a_push_needs_room_on_a_majority_of_the_managers() {
    let _turn = turn();
    let nodes = swarm_on(Testbed::new(&plan(2)).unwrap(), 2, |_| NodeOptions {
        root_disk: Some(256),
        ..NodeOptions::default()
    });
    let laptop = Workstation::new(&nodes.bed, &nodes.bed.clients[0], &nodes.nodes[0]).unwrap();
    image_with("shop:1", &["shop"])
        .unwrap()
        .write_tar(std::fs::File::create(laptop.project.join("shop.tar")).unwrap())
        .unwrap();
    let push = "meshctl image push --input shop.tar";
    for (full, said) in [(0, "No space left on device"), (1, "1 of 2 managers have the blobs")] {
        let refusal = harness::disk::while_full(&nodes.nodes[full].root(), || Ok(refused(&laptop, push)));
        assert_has(&refusal.unwrap(), &[said, "No space left on device"]);
    }
    nodes.until("the push succeeds", |_| laptop.command(push)?.run().map(|_| true)).unwrap();
    assert_eq!((blobs(&nodes, 0).len(), blobs(&nodes, 1).len()), (3, 3));
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_deployment_that_is_interrupted_or_loses_its_daemon_gives_no_verdict() {
    let _turn = turn();
    let mut nodes = swarm(1, 1);
    let laptop = Workstation::new(&nodes.bed, &nodes.bed.clients[0], &nodes.nodes[0]).unwrap();
    laptop
        .write(
            "stack.yml",
            format!("services: {{web: {{image: '{IMAGE}', healthcheck: {{test: 'false', start_period: 1h}}}}}}"),
        )
        .unwrap();
    let watch = || {
        let line = "meshctl stack deploy --resolve-image=never --rollback-on-failure -c stack.yml shop";
        let mut deployment = laptop.command(line).unwrap().spawn().unwrap();
        deployment.wait_line("0 out of 1 tasks", CONVERGE_TIMEOUT).unwrap();
        deployment
    };
    let deployment = watch();
    deployment.signal(nix::sys::signal::Signal::SIGINT).unwrap();
    assert_eq!(deployment.wait(CONVERGE_TIMEOUT).unwrap().status.code(), Some(130));
    assert_has(&say(&laptop, "meshctl stack history shop"), &["unfinished"]);
    let deployment = watch();
    nodes.nodes[0].kill().unwrap();
    let output = deployment.wait(CONVERGE_TIMEOUT).unwrap();
    assert!(
        output.status.code() == Some(1) && output.stderr.contains("is unknown. The deployment goes on in the swarm"),
        "{output}"
    );
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn no_rollback_returns_to_half_of_a_first_deployment() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let laptop = Workstation::new(&nodes.bed, &nodes.bed.clients[0], &nodes.nodes[0]).unwrap();
    let stack = format!(
        "services:
  db: {{image: '{IMAGE}'}}
  migrate: {{image: '{IMAGE}', entrypoint: [sh, -c, sleep 10], deploy: {{mode: replicated-job}}}}
  web: {{image: '{IMAGE}', depends_on: {{migrate: {{condition: service_completed_successfully}}}}}}"
    );
    laptop.write("stack.yml", stack).unwrap();
    let line = "meshctl stack deploy --resolve-image=never --detach=false -c stack.yml shop";
    let deployment = laptop.command(line).unwrap().spawn().unwrap();
    let services = |nodes: &Nodes| docker(nodes, "service ls");
    nodes.until("the migration has begun", |nodes| Ok(services(nodes).lines().count() == 3)).unwrap();
    say(&laptop, "meshctl stack cancel shop");
    assert_has(&deployment.wait(CONVERGE_TIMEOUT).unwrap().stderr, &["Not deployed: shop_web", "is cancelled"]);
    nodes.until("it has ended", |nodes| Ok(services(nodes).contains("1/1 completed"))).unwrap();
    assert!(!services(&nodes).contains("shop_web"));
    say(&laptop, line);
    assert_has(&refused(&laptop, "meshctl stack rollback shop"), &["no earlier revision that worked"]);
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_deployment_notices_a_global_outage_and_resumes_a_paused_update() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let folder = nodes.bed.folder("parent").unwrap().join("late");
    let deploy = |more: &str, placement: &str| {
        let deploy = format!("deploy: {{mode: global, update_config: {{monitor: 2s}}, placement: {{{placement}}}}}");
        let file = format!("services: {{web: {{image: '{IMAGE}', {more}{deploy}}}}}");
        let line = ["stack", "deploy", "--detach=false", "--resolve-image=never", "-c", "-", "s"];
        let output = nodes.nodes[0].meshctl_command(&line).unwrap().input(file.as_bytes()).attempt().unwrap();
        output.stdout + &output.stderr
    };
    assert_has(&deploy("", "constraints: [node.role==worker]"), &["s_web has no tasks", "has converged"]);
    assert_has(&deploy("", ""), &["has converged"]);
    let mount = format!("volumes: ['{}:/x'], ", folder.display());
    assert_has(&deploy(&mount, ""), &["does not exist on this node", "has failed"]);
    std::fs::create_dir(&folder).unwrap();
    assert_has(&deploy(&mount, ""), &["has converged"]);
    for _attempt in 0..2 {
        assert_has(&deploy(&mount, "constraints: [node.role==wroker]"), &["has lost all its tasks", "has failed"]);
    }
}

#[test]
fn a_rollback_ends_the_retries_of_the_job_that_it_takes_back() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    for (script, is_detached) in [("exit 0", false), ("exit 2", true)] {
        let job = format!("{{image: '{IMAGE}', entrypoint: [sh, -c, {script}], deploy: {{mode: replicated-job}}}}");
        let file = format!("services: {{job: {job}, web: {{image: '{IMAGE}', labels: {{a: {script}}}}}}}");
        let line = ["stack", "deploy", &format!("--detach={is_detached}"), "--resolve-image=never", "-c", "-", "s"];
        nodes.nodes[0].meshctl_command(&line).unwrap().input(file.as_bytes()).run().unwrap();
    }
    nodes.until("the job fails", |nodes| Ok(docker(nodes, "service ps s_job").contains("non-zero exit (2)"))).unwrap();
    assert_has(&nodes.nodes[0].meshctl(&["stack", "rollback", "-d", "s", "1"]).unwrap(), &["Removing service s_job"]);
}

#[test]
fn a_service_that_fails_while_another_starts_fails_the_deployment() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let once = "deploy: {restart_policy: {condition: none}, update_config: {monitor: 1s}}";
    let fast = format!("{{image: '{IMAGE}', entrypoint: [sh, -c, 'sleep 4; exit 1'], {once}}}");
    let slow = format!("{{image: '{IMAGE}', healthcheck: {{test: [CMD, sh, -c, exit 1], start_period: 5m}}}}");
    let line = ["stack", "deploy", "--detach=false", "--resolve-image=never", "-c", "-", "s"];
    let file = format!("services: {{fast: {fast}, slow: {slow}}}");
    let output = nodes.nodes[0].meshctl_command(&line).unwrap().input(file.as_bytes()).attempt().unwrap();
    assert_has(&output.stderr, &["service s_fast failed", "Stack s has failed"]);
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_rollback_leaves_a_job_that_is_under_way() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    for job in [String::new(), format!("job: {{image: '{IMAGE}', deploy: {{mode: replicated-job}}}}")] {
        let file = format!("services: {{web: {{image: '{IMAGE}', labels: {{a: {}}}}}, {job}}}", job.len());
        let line = ["stack", "deploy", "-d", "--resolve-image=never", "-c", "-", "s"];
        nodes.nodes[0].meshctl_command(&line).unwrap().input(file.as_bytes()).run().unwrap();
    }
    let runs = |nodes: &Nodes| Ok(docker(nodes, "service ps s_job").contains("Running"));
    nodes.until("the job runs", runs).unwrap();
    let output = nodes.nodes[0].meshctl_command(&["stack", "rollback", "-d", "s", "1"]).unwrap().run().unwrap();
    assert_has(&output.stderr, &["Job s_job is under way"]);
    assert!(runs(&nodes).unwrap());
}

/// Deploys a stack from a text, and returns both outputs.
fn deploy_text(nodes: &Nodes, services: &str) -> String {
    let line = ["stack", "deploy", "--resolve-image=never", "--rollback-on-failure", "-c", "-", "s"];
    let file = format!("services: {{{services}}}");
    let output = nodes.nodes[0].meshctl_command(&line).unwrap().input(file.as_bytes()).attempt().unwrap();
    output.stdout + &output.stderr
}

#[test]
fn a_failed_migration_stays_failed_and_costs_no_later_change() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let deploy = |exit: u8| {
        let once = "deploy: {restart_policy: {condition: none}}";
        let job = format!("job: {{image: '{IMAGE}', entrypoint: [sh, -c, 'exit {exit}'], {once}}}");
        let needs = "depends_on: {job: {condition: service_completed_successfully}}";
        deploy_text(
            &nodes,
            &format!("{job}, web: {{image: '{IMAGE}', {needs}, deploy: {{update_config: {{monitor: 1s}}}}}}"),
        )
    };
    assert_has(&deploy(0), &["has converged (revision 1)"]);
    assert_has(&deploy(1), &["Revision 2 of stack s has failed, and was rolled back to 1"]);
    let history = nodes.nodes[0].meshctl(&["stack", "history", "s"]).unwrap();
    assert!(history.lines().count() == 4 && history.lines().nth(2).unwrap().contains("failed"), "{history}");
    docker(&nodes, "service update -q --env-add HOTFIX=1 s_web");
    assert_has(&deploy(2), &["was rolled back to 4"]);
    assert!(nodes.ask(0, "/services/s_web").unwrap()["Spec"].to_string().contains("HOTFIX"));
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_failed_deployment_undoes_no_earlier_change_because_another_service_waits() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let deploy = |more: &str| {
        let common = format!("image: '{IMAGE}', deploy: {{update_config: {{monitor: 1s}}}}");
        deploy_text(&nodes, &format!("web: {{{common}{more}}}, side: {{{common}}}"))
    };
    assert_has(&deploy(""), &["has converged (revision 1)"]);
    docker(&nodes, "service update -d --constraint-add node.role==worker s_side");
    docker(&nodes, "service update -q --env-add PASSWORD=new s_web");
    assert_has(&deploy(", entrypoint: [absent]"), &["Rolling stack s back to revision 2"]);
    assert!(nodes.ask(0, "/services/s_web").unwrap()["Spec"].to_string().contains("PASSWORD"));
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_deployment_that_resumes_an_update_is_judged_by_its_own_tasks() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let data = nodes.bed.folder("data").unwrap().display().to_string();
    let web = |more: &str| {
        let quick = "deploy: {update_config: {monitor: 1s}, restart_policy: {delay: 1s}}";
        format!("web: {{image: '{IMAGE}', volumes: ['{data}:/data'{more}], {quick}}}")
    };
    assert_has(&deploy_text(&nodes, &web("")), &["has converged"]);
    let source = nodes.nodes[0].root().join("source");
    let broken = web(&format!(", '{}:/source'", source.display()));
    let line = ["stack", "deploy", "--resolve-image=never", "--detach=false", "-c", "-", "s"];
    let first = nodes.nodes[0].meshctl_command(&line).unwrap().input(format!("services: {{{broken}}}").as_bytes());
    assert_has(&first.attempt().unwrap().stderr, &["has failed (revision 2)"]);
    // The rejected task changes once more after its restart delay.
    std::thread::sleep(std::time::Duration::from_secs(3));
    std::fs::create_dir(source).unwrap();
    assert_has(&deploy_text(&nodes, &broken), &["has converged (revision 2)"]);
}

/// Runs `meshctl stack`, with a stack whose database has further keys. Returns both outputs.
fn stack_with_database(nodes: &Nodes, command: &str, more: &str) -> String {
    let deploy = "deploy: {labels: {mesh.volumes: wait}, update_config: {monitor: 2s, failure_action: rollback}}";
    let db = format!("db: {{image: '{IMAGE}', volumes: ['data:/data'], {more}{deploy}}}");
    let file =
        format!("services: {{{db}, web: {{image: '{IMAGE}', deploy: {{replicas: 0}}}}}}\nvolumes: {{data: {{}}}}");
    let line = format!("stack {command} --resolve-image=never -c - s");
    let command = nodes.nodes[0].meshctl_command(&Vec::from_iter(line.split(' '))).unwrap();
    let output = command.input(file.as_bytes()).attempt().unwrap();
    output.stdout + &output.stderr
}

#[test]
fn a_rollback_chooses_the_last_revision_that_has_run() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let deploy = |more| stack_with_database(&nodes, "deploy --detach=false", more);
    let rollback = |flag| nodes.nodes[0].meshctl(&["stack", "rollback", flag, "s"]).unwrap();
    let broken = "entrypoint: [absent], ";
    assert_has(&deploy("hostname: first, "), &["has converged (revision 1)"]);
    assert_has(&deploy(""), &["has converged (revision 2)"]);
    assert_has(&deploy(broken), &["its update was rolled back"]);
    assert_has(&rollback("--detach=false"), &["back to revision 2"]);

    // The database still has the status of its rollback.
    docker(&nodes, "service update -d --env-add HOTFIX=1 s_web");
    assert_has(&deploy(""), &["has converged (revision 6)"]);
    assert_has(&rollback("--dry-run"), &["back to revision 5"]);

    docker(&nodes, "node update --availability drain node1");
    for more in [broken, "hostname: last, "] {
        assert_has(&stack_with_database(&nodes, "deploy --detach=true", more), &["Updating service s_db"]);
        let waits = |nodes: &Nodes| {
            let current = docker(nodes, "service ps --no-trunc --filter _up-to-date=true s_db");
            Ok(current.contains("waits for node"))
        };
        nodes.until_safe("the database waits", waits).unwrap();
    }
    assert_has(&rollback("--dry-run"), &["back to revision 6"]);
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_rollback_that_the_service_has_begun_itself_succeeds_after_a_forced_update() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let deploy = |more| stack_with_database(&nodes, "deploy --detach=false --rollback-on-failure", more);
    assert_has(&deploy(""), &["has converged (revision 1)"]);
    // It also spells empty fields of the spec in another way.
    docker(&nodes, "service update --force --quiet s_db");
    assert_has(&deploy("entrypoint: [absent], "), &["has failed, and was rolled back to 1"]);
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_rollback_skips_an_unwatched_revision_that_the_swarm_has_undone() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let submit = |more| stack_with_database(&nodes, "deploy --detach=true", more);
    let target = || nodes.nodes[0].meshctl(&["stack", "rollback", "--dry-run", "s"]).unwrap();
    let until = |line: &str, text: &str| nodes.until(text, |nodes| Ok(docker(nodes, line).contains(text))).unwrap();
    assert_has(&stack_with_database(&nodes, "deploy --detach=false", ""), &["has converged (revision 1)"]);
    submit("entrypoint: [absent], ");
    until("service inspect s_db", "rollback_completed");
    assert_has(&target(), &["back to revision 1"]);
    submit("");
    let history = nodes.nodes[0].meshctl(&["stack", "history", "s"]).unwrap();
    assert_has(history.lines().nth(2).unwrap(), &["failed"]);

    // Neither the status of that rollback nor the wait for a node counts against another service's change.
    docker(&nodes, "node update --availability drain node1");
    until("service ps --no-trunc s_db", "waits for node");
    docker(&nodes, "service update -d --env-add HOTFIX=1 s_web");
    submit("");
    assert_has(&target(), &["back to revision 4", "HOTFIX"]);
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_rollback_repeats_a_pause_only_by_its_number() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let deploy = |more| stack_with_database(&nodes, "deploy --detach=false", more);
    let state =
        "service inspect -f {{.Spec.Mode.Replicated.Replicas}},{{.Spec.TaskTemplate.ContainerSpec.Hostname}} s_db";
    assert_has(&deploy("hostname: old, "), &["has converged (revision 1)"]);
    docker(&nodes, "service scale -d s_db=0");
    assert_has(&deploy("hostname: new, "), &["has converged (revision 3)"]);
    for (line, expected) in [("stack rollback --detach=false s", "1,old"), ("stack rollback s 2", "0,old")] {
        nodes.nodes[0].meshctl(&Vec::from_iter(line.split(' '))).unwrap();
        assert_eq!(docker(&nodes, state), expected);
    }
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_deployment_ends_if_no_leader_records_its_revision() {
    let _turn = turn();
    let mut nodes = swarm(2, 2);
    let web = |name: &str| format!("web: {{image: '{IMAGE}', hostname: {name}, deploy: {{replicas: 0}}}}");
    assert_has(&deploy_text(&nodes, &web("old")), &["has converged"]);
    nodes.nodes[1].kill().unwrap();
    let said = deploy_text(&nodes, &web("new"));
    assert!(said.contains("record the revision") && !said.contains("Updating"), "{said}");
}

#[test]
fn a_database_keeps_running_if_a_file_has_lost_its_mount() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let mut laptop = Workstation::new(&nodes.bed, &nodes.bed.clients[0], &nodes.nodes[0]).unwrap();
    laptop.use_ssh(&nodes.nodes[0]).unwrap();
    laptop.write_dockerfile(&[], &[]).unwrap();
    laptop.write("Dockerfile", say(&laptop, "cat Dockerfile") + "\nVOLUME /data\n").unwrap();
    let write = |mounts: &str| {
        let db = format!("{{build: ., volumes: [{mounts}], deploy: {{labels: {{mesh.volumes: wait}}}}}}");
        laptop.write("stack.yml", format!("services: {{db: {db}}}\nvolumes: {{data: {{}}}}")).unwrap();
    };
    write("'data:/data'");
    say(&laptop, DEPLOY);
    let before = docker(&nodes, "ps -q");
    write("");
    assert_has(&refused(&laptop, DEPLOY), &["the image keeps its data in the VOLUME /data"]);
    assert_eq!(docker(&nodes, "ps -q"), before);
}
