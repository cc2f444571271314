//! `meshctl stack deploy` with conditions in `depends_on`, on a node with real containers.

use harness::Plan;
use harness::nodes::Nodes;

use super::containers::{docker, shell};

/// Each step appends to a log on the node. The migration fails while the file `broken` exists.
const STACK: &str = r#"
name: shop
x-step: &step
  image: shell:1
  entrypoint: [/bin/sh, -c]
  stop_signal: SIGKILL
  volumes: [{type: bind, source: ./state, target: /state, bind: {create_host_path: true}}]
services:
  db:
    <<: *step
    command: [sleep 999]
    healthcheck: {test: "test -e /up || { echo db >>/state/log; echo >/up; false; }", interval: 100ms}
  migrate:
    <<: *step
    command: ["cat /version >>/state/log; test ! -e /state/broken"]
    configs: [version]
    depends_on: {db: {condition: service_healthy}}
  app:
    <<: *step
    command: ["echo app$V >>/state/log; sleep 999"]
    networks: [node]
    depends_on: {migrate: {condition: service_completed_successfully}}
configs: {version: {content: "migrate$V\n"}}
networks: {node: {external: true, name: host}}
"#;

#[test]
fn a_job_that_others_wait_for_runs_first_and_once() {
    super::docker::require_docker();
    let nodes = Nodes::start(&Plan { nodes: 1, clients: 0, ..Plan::default() }, &shell()).unwrap();
    nodes.form(1).unwrap();
    let (node, folder) = (&nodes.nodes[0], nodes.bed.folder("stack").unwrap());
    let file = folder.join("stack.yml");
    std::fs::write(&file, STACK).unwrap();
    let deploy = |version: &str, code: i32, log: &str| {
        let arguments = ["stack", "deploy", "-d", "--resolve-image=never", "-c", file.to_str().unwrap()];
        let output = node.meshctl_command(&arguments).unwrap().env("V", version).attempt().unwrap();
        assert_eq!(output.status.code(), Some(code), "{output}");
        let read = || std::fs::read_to_string(folder.join("state/log")).unwrap().trim().replace('\n', " ");
        nodes.until(log, |_| Ok(read().len() >= log.len())).unwrap();
        assert_eq!(read(), log, "{output}");
        output
    };
    deploy("1", 0, "db migrate1 app1");
    let again = deploy("1", 0, "db migrate1 app1");
    assert!(again.stdout.lines().all(|line| line.starts_with("Unchanged service")), "{again}");

    std::fs::write(folder.join("state/broken"), "").unwrap();
    let failed = deploy("2", 1, "db migrate1 app1 migrate2");
    assert!(failed.stderr.contains("dependency shop_migrate failed: task: non-zero exit (1)"), "{failed}");
    assert!(failed.stderr.ends_with("Not deployed: shop_app\n"), "{failed}");
    assert!(!docker(node, "service inspect shop_app").contains("app2"));

    std::fs::remove_file(folder.join("state/broken")).unwrap();
    deploy("2", 0, "db migrate1 app1 migrate2 migrate2 app2");
}

#[test]
fn a_dry_run_warns_of_what_the_deployment_would_lose() {
    super::docker::require_docker();
    let nodes = Nodes::start(&Plan { nodes: 1, clients: 0, ..Plan::default() }, &shell()).unwrap();
    nodes.form(1).unwrap();
    let file = nodes.bed.folder("stack").unwrap().join("stack.yml");
    let deploy = |flag: &str, volume: &str, deploy: &str| {
        let db = format!(
            "image: 'shell:1', entrypoint: [sh, -c, 'echo >/data/file; sleep 999'], ports: ['80:80'], volumes: ['{volume}:/data'], deploy: {deploy}"
        );
        std::fs::write(&file, format!("services: {{db: {{{db}}}}}\nvolumes: {{{volume}: {{}}}}")).unwrap();
        let arguments = ["stack", "deploy", "--resolve-image=never", flag, "-c", file.to_str().unwrap(), "s"];
        nodes.nodes[0].meshctl_command(&arguments).unwrap().attempt().unwrap()
    };
    let labels =
        "{labels: {mesh.volumes: wait, mesh.allow-from: '', mesh.egress.ban: 192.0.2.9, mesh.port.80.bind: eth0}}";
    let lost = "loses its label mesh.allow-from= and mesh.egress.ban=192.0.2.9 and mesh.port.80.bind=eth0";
    assert!(deploy("--detach=false", "old", labels).status.success());
    let plan = deploy("--dry-run", "new", "{update_config: {order: start-first}}");
    for part in ["no longer mounts s_old", "corrupts a database", lost] {
        assert!(plan.status.success() && plan.stderr.contains(part), "{part}: {plan}");
    }
    for (bans, is_lost) in [("192.0.2.8", true), ("192.0.2.8, 192.0.2.9", false)] {
        let plan = deploy("--dry-run", "old", &format!("{{labels: {{mesh.egress.ban: '{bans}'}}}}"));
        assert_eq!(plan.stderr.contains("mesh.egress.ban=192.0.2.9"), is_lost, "{plan}");
    }
    let refused = deploy("--detach", "old", "{labels: {mesh.volumes: wait}, update_config: {order: start-first}}");
    assert!(!refused.status.success() && refused.stderr.contains("allows one writer"), "{refused}");
    for (volume, is_left) in [("old", false), ("new", true)] {
        let renamed =
            format!("services: {{pg: {{image: 'shell:1', volumes: ['{volume}:/data']}}}}\nvolumes: {{{volume}: {{}}}}");
        std::fs::write(&file, renamed).unwrap();
        let arguments =
            ["stack", "deploy", "--resolve-image=never", "--prune", "--dry-run", "-c", file.to_str().unwrap(), "s"];
        let said = nodes.nodes[0].meshctl_command(&arguments).unwrap().run().unwrap().stderr;
        assert!(said.contains("gets the data of volume s_old") == is_left && !said.contains("corrupt"), "{said}");
    }
}
