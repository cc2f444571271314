//! Tasks behave as under Docker, or better: some seeds of the twin test, and what users of Swarm have reported.

use std::process::Command;

use harness::nodes::Nodes;

use super::{IMAGE, swarm, turn};

/// Runs the docker CLI with the words of `line`, and then `script` for a shell in the image.
#[track_caller]
fn with_script(nodes: &Nodes, line: &str, script: &str) -> String {
    nodes.docker(0, &line.split(' ').chain(["--entrypoint", "sh", IMAGE, "-c", script]).collect::<Vec<_>>()).unwrap()
}

#[track_caller]
fn docker(nodes: &Nodes, line: &str) -> String {
    nodes.docker(0, &line.split(' ').collect::<Vec<_>>()).unwrap()
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn generated_services_see_the_same_as_on_a_real_swarm() {
    let _turn = turn();
    let twin = Command::new(env!("CARGO_BIN_EXE_twin")).args(["1", "14"]).output().unwrap();
    let [said, error] = [twin.stdout, twin.stderr].map(|text| String::from_utf8_lossy(&text).into_owned());
    assert!(twin.status.success(), "{said}{error}");
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn what_users_have_reported_of_swarm_does_not_happen() {
    let _turn = turn();
    let mut nodes = swarm(1, 1);
    execs_and_health_checks_end_with_their_command(&nodes);
    an_exit_fails_no_health_check(&nodes);
    a_program_finds_itself_at_once(&nodes);
    a_kill_for_memory_is_told(&nodes);
    a_job_runs_with_every_update_and_its_failure_ends_the_wait(&nodes);
    logs_are_whole_and_in_order(&nodes);
    a_new_port_completes_an_update(&nodes);
    a_stack_finds_its_own_service(&nodes);
    a_waiting_task_outlasts_a_reboot(&mut nodes);
}

fn execs_and_health_checks_end_with_their_command(nodes: &Nodes) {
    let check = "run -d --init --health-interval 200ms --health-timeout 1s --health-retries 1 --health-cmd";
    with_script(nodes, &format!("{check} sleep\t600& --name box"), "sleep 999");
    with_script(nodes, &format!("{check} echo\tsaid;sleep\t601&wait --health-interval 1s --name late"), "sleep 999");
    let health = |name: &str| docker(nodes, &format!("inspect -f {{{{json\t.State.Health}}}} {name}"));
    nodes.until("one is healthy", |_| Ok(health("box").contains("\"healthy\""))).unwrap();
    nodes.until("one has timed out", |_| Ok(health("late").contains("timeout (1 s): said"))).unwrap();
    nodes.until("its child has ended", |_| Ok(!docker(nodes, "top late").contains("601"))).unwrap();
    let exec = |script| nodes.docker(0, &["exec", "box", "sh", "-c", script]).unwrap();
    assert_eq!(exec("sleep 600 & echo started"), "started");
    assert_eq!(exec("(while :; do echo more >&2; done) & seq 100000").lines().count(), 100_000);
    docker(nodes, "rm -f box late");
}

/// Each task exits while a probe runs, which the kernel then kills.
fn an_exit_fails_no_health_check(nodes: &Nodes) {
    let job = "service create -d -q --name brief --mode replicated-job --replicas 6 --restart-condition none";
    let check = "--health-interval 100ms --health-retries 1 --health-cmd >/probed;sleep\t20";
    with_script(nodes, &format!("{job} {check}"), "until [ -e /probed ]; do sleep 0.1; done");
    let states = || docker(nodes, "service ps brief --format {{.CurrentState}}\t{{.Error}}");
    let count = |state| states().matches(state).count();
    nodes.until("all have ended", |_| Ok(count("Complete") + count("Failed") == 6)).unwrap();
    assert_eq!(count("Complete"), 6, "{}", states());
}

fn a_program_finds_itself_at_once(nodes: &Nodes) {
    docker(nodes, "network create -d overlay --attachable own");
    let service = "service create -d -q --name solo --network own --network name=own,alias=me --endpoint-mode dnsrr --restart-condition none";
    // It never listens, so for 5 s it has no record.
    let options = "-p mode=host,target=80 --mount src=etc,dst=/etc,ro";
    with_script(
        nodes,
        &format!("{service} {options}"),
        "for n in solo tasks.solo me.own; do ping -c1 $n || exit; done",
    );
    let state = || docker(nodes, "service ps --no-trunc --format {{.CurrentState}}{{.Error}} solo");
    nodes.until("it has ended", |_| Ok(["Complete", "Failed"].iter().any(|it| state().starts_with(it)))).unwrap();
    assert!(state().starts_with("Complete"), "{}", state());
    with_script(nodes, "run --rm --network own --name one --network-alias al", "ping -c1 al && ping -c1 one.own");
    assert_eq!(with_script(nodes, "run --rm --network host", "hostname"), docker(nodes, "info -f {{.Name}}"));
}

fn a_kill_for_memory_is_told(nodes: &Nodes) {
    let script = "tail /dev/zero; until [ -e /again ]; do sleep 0.1; done; exec tail /dev/zero";
    with_script(nodes, "service create -d -q --name hog --limit-memory 16M --restart-condition none", script);
    let events = || docker(nodes, "events --since 5m --until 0s -f event=oom -f event=die --format {{.Action}}");
    nodes.until("the child's is told", |_| Ok(events().ends_with("oom"))).unwrap();
    let container = docker(nodes, "ps -q -f name=^hog");
    assert_eq!(docker(nodes, &format!("inspect -f {{{{.State.OOMKilled}}}} {container}")), "true");
    let _cut_short = nodes.docker(0, &["exec", &container, "sh", "-c", ">/again"]);
    nodes.until("the task's is told", |_| Ok(events().ends_with("oom\noom\ndie"))).unwrap();
    let (_, metrics) = harness::api::request(&nodes.nodes[0].socket(), "GET", "/metrics", &().into()).unwrap();
    assert!(String::from_utf8_lossy(&metrics).contains("mesh_container_oom_kills_total{service=\"hog\"} 2"));
}

fn a_job_runs_with_every_update_and_its_failure_ends_the_wait(nodes: &Nodes) {
    let folder = nodes.bed.folder("jobs").unwrap();
    let (file, log) = (folder.join("stack.yml"), folder.join("log"));
    let job = format!("entrypoint: [sh, -c, 'echo >>/out/log'], volumes: ['{}:/out']", folder.display());
    let text =
        format!("version: '3.9'\nservices:\n  flush: {{image: '{IMAGE}', {job}, deploy: {{mode: replicated-job}}}}");
    std::fs::write(&file, text).unwrap();
    let deploy = ["stack", "deploy", "--resolve-image", "never", "-c", file.to_str().unwrap(), "jobs"];
    for runs in 1..=4 {
        if runs < 4 { nodes.docker(0, &deploy) } else { nodes.nodes[0].meshctl(&deploy) }.unwrap();
        nodes.until("it has run again", |_| Ok(std::fs::read(&log)?.len() == runs)).unwrap();
    }
    let line =
        format!("service create --name bad --mode replicated-job --restart-condition none --entrypoint nc {IMAGE}");
    let output = nodes.nodes[0].meshctl_command(&line.split(' ').collect::<Vec<_>>()).unwrap().attempt().unwrap();
    assert!(
        output.status.code() == Some(1) && output.stderr.contains("job failed: task: non-zero exit (1)"),
        "{output}"
    );
}

fn logs_are_whole_and_in_order(nodes: &Nodes) {
    let script = "for i in 1 2 3; do echo $i; sleep 0.5; done; head -c 40000 /dev/zero | tr '\\0' x; echo; sleep 999";
    with_script(nodes, "service create -d -q --name wide --replicas 2 --init", script);
    let logs = || docker(nodes, "service logs -t --raw wide");
    nodes.until_safe("all is written", |_| Ok(logs().matches('x').count() == 80_000)).unwrap();
    let times: Vec<_> = logs().lines().map(|line| line.split(' ').map(str::to_owned).collect::<Vec<_>>()).collect();
    assert!(times.len() == 8 && times.iter().all(|words| words.len() == 2) && times.is_sorted());
}

fn a_new_port_completes_an_update(nodes: &Nodes) {
    let tasks = nodes.until_running(0, "wide", 2).unwrap();
    docker(nodes, "service update -d -q --publish-add 8090:80 wide");
    nodes
        .until("it has completed", |_| Ok(docker(nodes, "service inspect wide").contains("update completed")))
        .unwrap();
    assert_eq!(nodes.until_running(0, "wide", 2).unwrap(), tasks);
}

fn a_stack_finds_its_own_service(nodes: &Nodes) {
    docker(nodes, "network create -d overlay proxy");
    for stack in ["blog", "shop"] {
        let options = format!("--label com.docker.stack.namespace={stack} --network name=proxy,alias=db");
        docker(nodes, &format!("service create -d -q --name {stack}_db {options} {IMAGE}"));
        nodes.until_running(0, &format!("{stack}_db"), 1).unwrap();
    }
    for stack in ["blog", "shop"] {
        let container = docker(nodes, &format!("ps -q -f name={stack}_db"));
        let script = |name| format!("nslookup -type=a {name}. | grep '^Address: 10'");
        let addresses = |name| nodes.docker(0, &["exec", &container, "sh", "-c", &script(name)]);
        nodes
            .until_safe("db is its own", |_| Ok(addresses("db".to_owned())? == addresses(format!("{stack}_db"))?))
            .unwrap();
    }
}

fn a_waiting_task_outlasts_a_reboot(nodes: &mut Nodes) {
    docker(nodes, "service rm wide");
    with_script(nodes, "service create -d -q --name periodic --restart-delay 10s", "true");
    let states = |nodes: &Nodes| nodes.docker(0, &["service", "ps", "periodic", "--format", "{{.CurrentState}}"]);
    nodes
        .until("the next is ready", |nodes| {
            Ok(states(nodes)?.contains("Complete") && states(nodes)?.starts_with("Ready"))
        })
        .unwrap();
    let node = &mut nodes.nodes[0];
    node.kill_all().unwrap();
    for mounted in node.mounts().unwrap() {
        nix::mount::umount2(&mounted, nix::mount::MntFlags::MNT_DETACH).unwrap();
    }
    node.start().unwrap();
    nodes.until("it has run", |nodes| Ok(states(nodes)?.matches("Complete").count() >= 2)).unwrap();
    assert!(!states(nodes).unwrap().contains("Failed"));
}
