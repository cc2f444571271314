//! meshctl exits with 0 only if the file is applied and works.

use std::fs;

use harness::nodes::Nodes;

use super::deployment::assert_has;
use super::slots::docker;
use super::{IMAGE, swarm, turn};

/// Runs meshctl without a terminal, and returns whether it has succeeded and both outputs. `IMAGE` in the file stands for the image.
fn meshctl(nodes: &Nodes, line: &str, file: &str) -> (bool, String) {
    let command = nodes.nodes[0].meshctl_command(&Vec::from_iter(line.split_whitespace())).unwrap();
    let output = command
        .input(file.replace("IMAGE", &format!("image: '{IMAGE}', stop_signal: KILL")).as_bytes())
        .attempt()
        .unwrap();
    (output.status.success(), output.stdout + &output.stderr)
}

/// Deploys the stack `s`, and checks the exit code and parts of the output.
#[track_caller]
fn deploy(nodes: &Nodes, flags: &str, file: &str, succeeds: bool, parts: &[&str]) {
    let (has_succeeded, said) = meshctl(nodes, &format!("stack deploy --resolve-image=never {flags} -c - s"), file);
    assert_eq!(has_succeeded, succeeds, "{file}\n{said}");
    assert_has(&said, parts);
}

fn script(text: &str) -> String {
    format!("IMAGE, entrypoint: [sh, -c, '{text}']")
}

#[test]
fn a_failed_release_names_what_it_leaves_and_a_rollback_takes_that_back_at_its_own_pace() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let file = |version: u8, web: &str| {
        let web =
            format!("web: {{{}, deploy: {{update_config: {{monitor: 1s, failure_action: rollback}}}}}}", script(web));
        let pace = format!(
            "update_config: {{monitor: 1s, delay: {}}}, rollback_config: {{monitor: 1s}}",
            ["1h", "0s"][usize::from(version > 1)]
        );
        format!("services: {{{web}, worker: {{IMAGE, environment: [V={version}], deploy: {{replicas: 2, {pace}}}}}}}")
    };
    deploy(&nodes, "", &file(1, "exec /whoami"), true, &["has converged"]);
    for _attempt in 0..2 {
        deploy(&nodes, "", &file(2, "exit 1"), false, &["keep the new release: s_worker. `meshctl stack rollback s`"]);
    }
    assert_has(&meshctl(&nodes, "doctor", "").1, &["keep its release: s_worker", "meshctl stack rollback s"]);
    let (has_succeeded, said) = meshctl(&nodes, "stack rollback --wait-timeout 30 s", "");
    assert!(has_succeeded && said.contains("back to revision 1"), "{said}");
    assert!(!meshctl(&nodes, "doctor", "").1.contains("keep its release"));
}

#[test]
fn an_exit_with_0_completes_a_one_shot_service_and_fails_a_server() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let once = "restart: on-failure, deploy: {update_config: {monitor: 2s}}";
    let file = |seed: &str, worker: &str| {
        format!("services: {{seed: {{{}, {once}}}, worker: {{{}, {once}}}}}", script(seed), script(worker))
    };
    deploy(&nodes, "", &file("true", "exec /whoami"), true, &["Service s_seed converged"]);
    deploy(&nodes, "", &file("true; true", "exec /whoami"), true, &["Updating service s_seed"]);
    for _attempt in 0..2 {
        deploy(&nodes, "", &file("true; true", "true"), false, &["service s_worker failed"]);
    }
    let create = format!("service create --no-resolve-image --restart-condition none --entrypoint sh {IMAGE} -c true");
    assert!(meshctl(&nodes, &create, "").0);
    assert!(!meshctl(&nodes, &create.replace("create", "create -p 8080:80"), "").0);
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn the_next_release_of_a_one_shot_service_is_watched_too() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let file = |text: &str| format!("services: {{seed: {{{}, restart: 'no'}}}}", script(text));
    deploy(&nodes, "", &file("true"), true, &[]);
    deploy(&nodes, "", &file("sleep 2; exit 1"), false, &["non-zero exit (1)"]);
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_service_that_others_need_fails_without_a_task() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let (client, nowhere) = (
        "web: {IMAGE, depends_on: {db: {condition: service_healthy}}}",
        "placement: {constraints: [node.labels.x==y]}",
    );
    let exits = format!("db: {{{}, restart: on-failure}}, {client}", script("true"));
    let job = format!("job: {{IMAGE, deploy: {{mode: replicated-job, labels: [mesh.schedule=@daily], {nowhere}}}}}");
    for (services, why) in [
        (exits, "another service needs it healthy"),
        (format!("db: {{IMAGE, deploy: {{mode: global, {nowhere}}}}}, {client}"), "no node meets its constraints"),
        (
            format!("edge: {{IMAGE, ports: ['80:80'], deploy: {{mode: global, {nowhere}}}}}"),
            "no node meets its constraints",
        ),
        (job, "no node meets its constraints"),
    ] {
        deploy(&nodes, "", &format!("services: {{{services}}}"), false, &[why]);
        docker(&nodes, &format!("service rm {}", docker(&nodes, "service ls -q").replace('\n', " ")));
    }
    let agent = format!("services: {{agent: {{IMAGE, deploy: {{mode: global, {nowhere}}}}}}}");
    deploy(&nodes, "", &agent, true, &["has no tasks"]);
}

#[test]
fn a_crash_loop_is_seen_without_a_task_history() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    docker(&nodes, "swarm update --task-history-limit 0");
    let file = format!("services: {{a: {{{}, deploy: {{restart_policy: {{delay: 100ms}}}}}}}}", script("sleep 1"));
    let (has_succeeded, said) = meshctl(&nodes, "stack deploy --resolve-image=never --wait-timeout 50 -c - s", &file);
    assert!(!has_succeeded && said.contains("service s_a failed") && !said.contains("--wait-timeout"), "{said}");
}

#[test]
fn a_migration_runs_for_each_release_and_to_its_end() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let out = nodes.bed.folder("out").unwrap();
    let file = |release: u8, label: u8| {
        let check = "healthcheck: {test: [CMD, sh, -c, exit 1], interval: 100ms, retries: 1}";
        let steps =
            script("echo begun >>/out/log; sleep 2; while [ -e /out/hold ]; do sleep 1; done; echo done >>/out/log");
        let labels = format!("labels: {{mesh.discovery-seconds: {label}}}");
        let job = format!("job: {{{steps}, {check}, volumes: ['{}:/out'], deploy: {{{labels}}}}}", out.display());
        let needs = "depends_on: {job: {condition: service_completed_successfully}}";
        let web = format!(
            "web: {{IMAGE, environment: [V={release}], {needs}, deploy: {{{labels}, update_config: {{monitor: 1s}}}}}}"
        );
        format!("services: {{{job}, {web}}}")
    };
    let count = |word: &str| fs::read_to_string(out.join("log")).unwrap().matches(word).count();
    for (release, label, runs) in [(1, 0, 1), (1, 0, 1), (1, 1, 1), (2, 1, 2)] {
        deploy(&nodes, "", &file(release, label), true, &[]);
        assert_eq!([count("begun"), count("done")], [runs; 2], "{release} {label}");
    }
    fs::write(out.join("hold"), "").unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            deploy(
                &nodes,
                "",
                &file(3, 1),
                false,
                &["dependency s_job failed: it is scaled to 0", "Not deployed: s_web"],
            )
        });
        nodes.until("it has begun", |_| Ok(count("begun") == 3)).unwrap();
        nodes.nodes[0].meshctl(&["service", "scale", "-d", "s_job=0"]).unwrap();
    });
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_scheduled_job_stays_paused_and_does_not_run_for_a_label() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let file = |labels: &str| {
        format!("services: {{job: {{{}, deploy: {{mode: replicated-job, labels: {{{labels}}}}}}}}}", script("true"))
    };
    let yearly = file("mesh.schedule: '@yearly'");
    deploy(&nodes, "", &yearly, true, &[]);
    nodes.nodes[0].meshctl(&["service", "scale", "s_job=0"]).unwrap();
    deploy(&nodes, "--keep-replicas", &yearly, true, &["Unchanged service s_job"]);
    deploy(&nodes, "", &yearly, true, &["goes from 0 replicas to 1"]);
    deploy(&nodes, "", &file(""), true, &["Updating service s_job"]);
    assert_eq!(docker(&nodes, "service ps -q s_job"), "");
    assert_has(&meshctl(&nodes, "service update --force s_job", "").1, &["job complete"]);
    assert_eq!(docker(&nodes, "service ps -q s_job").lines().count(), 1);
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_scheduled_job_without_an_address_has_not_converged() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let job = |number| {
        format!("j{number}: {{IMAGE, deploy: {{mode: replicated-job, labels: {{mesh.schedule: '@yearly'}}}}}}, ")
    };
    let network = "networks: {default: {ipam: {config: [subnet: 10.9.0.0/29]}}}";
    let file = format!("services: {{{}}}\n{network}", String::from_iter((0..8).map(job)));
    deploy(&nodes, "--wait-timeout 3", &file, false, &["could not find an available IP"]);
}

#[test]
fn what_would_not_be_in_force_is_refused_before_anything_changes() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    let file = |more: &str| format!("services: {{a: {{IMAGE, volumes: ['data:/data']}}}}\n{more}");
    deploy(&nodes, "-d", &file("volumes: {data: }"), true, &[]);
    let before = docker(&nodes, "service inspect -f {{.Version.Index}} s_a");
    let included = nodes.bed.folder("stack").unwrap().join("db.yml");
    fs::write(&included, "volumes: {data: {name: db-data}}").unwrap();
    for (more, refusal) in [
        ("volumes: {data: }\nnetworks: {default: {internal: true}}", "another setting of `internal`"),
        ("volumes: {data: }\nnetworks: {default: {attachable: true}}", "another setting of `attachable`"),
        (
            "volumes: {data: }\nnetworks: {default: {ipam: {config: [subnet: 10.88.0.0/24]}}}",
            "another setting of `subnet`",
        ),
        ("volumes: {data: {external: true, name: given}}", "\"given\" is declared as external, but no node has it"),
        (
            &format!("volumes: {{data: }}\ninclude: [{}]", included.display()),
            "volume data is deployed as s_data, and is now db-data",
        ),
    ] {
        deploy(&nodes, "", &file(more), false, &[refusal]);
    }
    assert_eq!(docker(&nodes, "service inspect -f {{.Version.Index}} s_a"), before);
    nodes.docker(1, &["volume", "create", "given"]).unwrap();
    deploy(&nodes, "--dry-run", &file("volumes: {data: {external: true, name: given}}"), true, &[]);
}
