//! A deployment that renames a service fails as harmlessly as one that updates it.

use harness::nodes::Nodes;

use super::deployment::{assert_has, tasks};
use super::{IMAGE, swarm, turn};

/// Both outputs of a watched deployment with `--prune`.
fn deploy(nodes: &Nodes, flags: &[&str], file: &str) -> String {
    let line = [&["stack", "deploy", "--resolve-image=never", "--prune", "--detach=false", "-c", "-", "s"], flags];
    let output = nodes.nodes[0].meshctl_command(&line.concat()).unwrap().input(file.as_bytes()).attempt().unwrap();
    output.stdout + &output.stderr
}

fn database(key: &str, volume: &str, node: &str) -> String {
    let deploy = format!("{{labels: {{mesh.volumes: wait}}, placement: {{constraints: [node.hostname=={node}]}}}}");
    let program = "entrypoint: [sh, -c, 'date >/data/file; exec /whoami'], stop_grace_period: 1s";
    let db = format!("{{image: '{IMAGE}', volumes: ['data:/data'], {program}, deploy: {deploy}}}");
    format!("services: {{{key}: {db}}}\nvolumes: {{data: {{name: {volume}}}}}")
}

/// A client waits for a migration, which ends with the status `exit`. Its host name stands for its reference to the server.
fn shop(server: &str, client: &str, exit: u8) -> String {
    let common = format!("image: '{IMAGE}', stop_grace_period: 1s, deploy: {{update_config: {{monitor: 1s}}}}");
    let once = "deploy: {restart_policy: {condition: none}}";
    let job = format!("job: {{image: '{IMAGE}', entrypoint: [sh, -c, 'exit {exit}'], {once}}}");
    let needs = "ports: ['8080:7000'], depends_on: {job: {condition: service_completed_successfully}}";
    format!("services: {{{job}, {server}: {{{common}}}, {client}: {{{common}, hostname: {server}, {needs}}}}}")
}

#[test]
fn a_database_is_not_pruned_for_a_successor_that_would_lack_its_data() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    assert_has(&deploy(&nodes, &[], &database("db", "own", "node1")), &["has converged (revision 1)"]);
    let import =
        ["run", "--rm", "--network=none", "-v", "new:/data", "--entrypoint=sh", IMAGE, "-c", "date >/data/file"];
    nodes.docker(1, &import).unwrap();
    let before = tasks(&nodes, "s_db");
    for (volume, node, refusal) in [
        ("new", "node1", "s_pg cannot be created: volume new has data on node node2"),
        ("own", "node2", "s_db runs with its data on node node1, and s_pg would not start there"),
    ] {
        for flags in [&["--dry-run"][..], &[]] {
            assert_has(&deploy(&nodes, flags, &database("pg", volume, node)), &[refusal]);
            assert_eq!(tasks(&nodes, "s_db"), before);
        }
    }
    let said = deploy(&nodes, &[], &database("pg", "own", "node1"));
    assert_has(&said, &["Removing service s_db", "has converged (revision 2)"]);
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_dependency_that_fits_no_node_fails_the_deployment_before_its_timeout() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let nowhere = "deploy: {placement: {constraints: [node.labels.db==ture]}, restart_policy";
    let said =
        deploy(&nodes, &["--wait-timeout=50"], &shop("db", "web", 0).replace("deploy: {restart_policy", nowhere));
    assert_has(&said, &["dependency s_job failed: no suitable node", "Not deployed: s_web"]);
}

#[test]
fn a_crash_on_a_new_volume_does_not_roll_a_database_back_to_the_former_one() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let docker = |line: &str| super::slots::docker(&nodes, line);
    let options = "-l mesh.volumes=wait --update-failure-action rollback --update-monitor 5m --restart-delay 1s";
    docker(&format!("service create -d -q --no-resolve-image --name db {options} --mount src=old,dst=/data {IMAGE}"));
    nodes.until_running(0, "db", 1).unwrap();
    docker("service update -d -q --no-resolve-image --mount-add src=new,dst=/data db");
    let on_new = || docker("ps -q -f volume=new");
    nodes.until("it runs on the new volume", |_| Ok(!on_new().is_empty())).unwrap();
    docker(&format!("kill {}", on_new()));
    let is_paused = |_: &Nodes| Ok(docker("service inspect db").contains("not rolled back to the older data in old"));
    nodes.until_safe("the update pauses", is_paused).unwrap();
    nodes.until_safe("it runs there again", |_| Ok(!on_new().is_empty())).unwrap();
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn doctor_advises_against_a_rollback_to_the_former_volume() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let docker = |line: &str| super::slots::docker(&nodes, line);
    docker(&format!(
        "service create -d -q --no-resolve-image --name db -l mesh.volumes=wait --mount src=old,dst=/data {IMAGE}"
    ));
    nodes.until_running(0, "db", 1).unwrap();
    docker("service update -d -q --no-resolve-image --mount-add src=new,dst=/data --args=--no-such-option db");
    let doctor = || nodes.nodes[0].meshctl_command(&["doctor"])?.attempt();
    nodes.until("doctor warns", |_| Ok(doctor()?.stdout.contains("a rollback would return to old"))).unwrap();
}

#[test]
fn a_rollback_gives_a_database_its_former_volume_only_by_number() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let refusal = "revision 1 mounts volume old instead of new";
    let source = || {
        let service = nodes.ask(0, "/services/s_db").unwrap();
        service["Spec"]["TaskTemplate"]["ContainerSpec"]["Mounts"][0]["Source"].clone()
    };
    assert_has(&deploy(&nodes, &[], &database("db", "old", "node1")), &["has converged (revision 1)"]);
    let broken = database("db", "new", "node1").replace("[sh,", "[absent,");
    assert_has(&deploy(&nodes, &["--rollback-on-failure"], &broken), &[refusal]);
    let plain = nodes.nodes[0].meshctl_command(&["stack", "rollback", "-d", "s"]).unwrap().attempt().unwrap();
    assert_has(&plain.stderr, &[refusal]);
    assert_eq!(source(), "new");
    nodes.nodes[0].meshctl(&["stack", "rollback", "-d", "s", "1"]).unwrap();
    assert_eq!(source(), "old");
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_rollback_repeats_no_pause_from_before_a_renaming() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    assert_has(&deploy(&nodes, &[], &database("db", "own", "node1")), &["has converged"]);
    nodes.docker(0, &["service", "scale", "-d", "s_db=0"]).unwrap();
    assert_has(&deploy(&nodes, &[], &database("pg", "own", "node1")), &["has converged"]);
    nodes.nodes[0].meshctl(&["stack", "rollback", "-d", "s"]).unwrap();
    assert_eq!(nodes.ask(0, "/services/s_db").unwrap()["Spec"]["Mode"]["Replicated"]["Replicas"], 1);
}

#[test]
fn a_service_stays_until_the_migration_of_its_successor_has_run() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    assert_has(&deploy(&nodes, &[], &shop("db", "web", 0)), &["has converged"]);
    let before = tasks(&nodes, "s_web");
    // Also beside a new service that does not wait.
    for server in ["db", "pg"] {
        assert_has(&deploy(&nodes, &[], &shop(server, "front", 1)), &["Not deployed: s_front"]);
        assert_eq!(tasks(&nodes, "s_web"), before);
    }
    assert_has(&deploy(&nodes, &[], &shop("db", "front", 0)), &["Removing service s_web", "has converged"]);
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_client_reaches_its_server_in_a_renamed_network_before_the_migration_has_run() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    assert_has(&deploy(&nodes, &[], &shop("db", "web", 0)), &["has converged"]);
    let networks = |name: &str| {
        let service = nodes.ask(0, &format!("/services/{name}")).unwrap();
        Vec::from_iter(
            service["Spec"]["TaskTemplate"]["Networks"].as_array().unwrap().iter().map(|it| it["Target"].clone()),
        )
    };
    for client in ["web", "front"] {
        let file = |exit| format!("{}\nnetworks: {{default: {{name: for-{client}}}}}", shop("db", client, exit));
        assert_has(&deploy(&nodes, &["--dry-run"], &file(0)), &["s_web first restarts in both"]);
        assert_has(&deploy(&nodes, &[], &file(1)), &["Not deployed"]);
        let is_moved = |nodes: &Nodes| Ok(nodes.ask(0, "/services/s_db")?["UpdateStatus"]["State"] == "completed");
        nodes.until("the server has moved", is_moved).unwrap();
        let container = nodes.docker(0, &["ps", "-q", "--filter", "name=s_web"]).unwrap();
        nodes.docker(0, &["exec", &container, "sh", "-c", "ping -c1 -w5 db"]).unwrap();
        assert_has(&deploy(&nodes, &[], &file(0)), &["has converged"]);
        assert_eq!(networks(&format!("s_{client}")), networks("s_db"));
    }
    let said = deploy(&nodes, &[], &shop("db", "front", 0));
    assert_has(&said, &["s_front first restarts in both", "has converged"]);
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_client_that_rolls_back_task_by_task_joins_the_former_network_first() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let file = shop("db", "web", 0).replace("1s}}, hostname", "1s}, replicas: 2}, hostname");
    assert_has(&deploy(&nodes, &[], &file), &["has converged"]);
    assert_has(&deploy(&nodes, &[], &(file + "\nnetworks: {default: {name: other}}")), &["has converged"]);
    let roll_back = |flag| nodes.nodes[0].meshctl_command(&["stack", "rollback", flag, "s"]).unwrap().run().unwrap();
    assert_has(&roll_back("--dry-run").stdout, &["s_web first restarts in both"]);
    let said = roll_back("--detach=false").stdout;
    assert_has(said.split_once("Updating service s_db").unwrap().0, &["Waiting for service s_web"]);
    for (name, counts) in [("s_db", [1, 1]), ("s_web", [2, 1])] {
        let service = nodes.ask(0, &format!("/services/{name}")).unwrap();
        let count = |spec: &str| service[spec]["TaskTemplate"]["Networks"].as_array().unwrap().len();
        assert_eq!(["PreviousSpec", "Spec"].map(count), counts, "{name}");
    }
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn no_rollback_chooses_half_a_deployment() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    // Without the failed job, all that runs is healthy.
    let leave_halfway = || {
        assert_has(&deploy(&nodes, &[], &shop("pg", "web", 1)), &["Not deployed: s_web"]);
        nodes.docker(0, &["service", "rm", "s_job"]).unwrap();
        nodes.docker(0, &["service", "update", "-d", "--label-add", "by=hand", "s_web"]).unwrap();
        nodes.until("it runs", |nodes| Ok(!nodes.docker(0, &["service", "ls"])?.contains("0/1"))).unwrap();
    };
    assert_has(&deploy(&nodes, &[], &shop("db", "web", 0)), &["has converged (revision 1)"]);
    leave_halfway();
    assert_has(&deploy(&nodes, &["--rollback-on-failure"], &shop("pg", "web", 2)), &["was rolled back to 1"]);
    leave_halfway();
    assert_has(&deploy(&nodes, &[], &shop("pg", "web", 0)), &["has converged"]);
    assert_has(&nodes.nodes[0].meshctl(&["stack", "rollback", "--dry-run", "s"]).unwrap(), &["+ service s_db"]);
}

#[test]
fn a_rollback_replaces_no_database_by_one_whose_volume_is_gone() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    assert_has(&deploy(&nodes, &[], &database("db", "old", "node1")), &["has converged"]);
    assert_has(&deploy(&nodes, &[], &database("pg", "new", "node1")), &["has converged"]);
    nodes.until("the volume is removed", |nodes| Ok(nodes.docker(0, &["volume", "rm", "old"]).is_ok())).unwrap();
    let (before, line) = (tasks(&nodes, "s_pg"), ["stack", "rollback", "--detach=false", "s", "1"]);
    let refused = nodes.nodes[0].meshctl_command(&line).unwrap().attempt().unwrap();
    assert_has(&refused.stderr, &["s_db: no node that answers has volume old"]);
    assert_eq!(tasks(&nodes, "s_pg"), before);
    nodes.docker(0, &["volume", "create", "old"]).unwrap();
    nodes.nodes[0].meshctl(&line).unwrap();
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn rules_allow_a_renamed_client_for_as_long_as_it_stays() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let file = |client: &str, allowed: &str, exit| {
        let rule = format!("labels: {{mesh.allow-from: {allowed}}}");
        let services = shop("db", client, exit).replacen("update_config", &format!("{rule}, update_config"), 1);
        format!("{services}\nnetworks: {{default: {{{rule}}}}}")
    };
    let assert_rules = |allowed: &str| {
        assert_eq!(nodes.ask(0, "/services/s_db").unwrap()["Spec"]["Labels"]["mesh.allow-from"], allowed);
        assert_eq!(nodes.ask(0, "/networks/s_default").unwrap()["Labels"]["mesh.allow-from"], allowed);
    };
    assert_has(&deploy(&nodes, &[], &file("web", "s_web", 0)), &["has converged"]);
    let before = tasks(&nodes, "s_db");
    assert_has(&deploy(&nodes, &["--rollback-on-failure"], &file("front", "s_front", 1)), &["was rolled back to 1"]);
    assert_rules("s_web");
    assert_has(&deploy(&nodes, &[], &file("front", "s_front", 1)), &["Not deployed: s_front"]);
    // The client that would need the wider rule was never created.
    assert_rules("s_web");
    assert_has(&deploy(&nodes, &["--rollback-on-failure"], &file("front", "s_front", 1)), &["was rolled back"]);
    assert_eq!(nodes.ask(0, "/services/s_db").unwrap()["Spec"]["Labels"]["mesh.allow-from"], "s_web");
    assert_has(&deploy(&nodes, &[], &file("front", "s_front", 0)), &["has converged"]);
    assert_rules("s_front");
    assert_eq!(nodes.ask(0, "/services/s_db").unwrap()["PreviousSpec"]["Labels"]["mesh.allow-from"], "s_front");
    let refused = nodes.nodes[0].meshctl_command(&["stack", "rollback", "-d", "s"]).unwrap().attempt().unwrap();
    assert_has(&refused.stderr, &["network s_default: mesh.allow-from allows s_front but not s_web"]);
    assert_eq!(tasks(&nodes, "s_db"), before);
    assert_has(&deploy(&nodes, &[], &file("app", "s_front", 0)), &["names s_front, which is pruned"]);
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_service_that_awaits_its_migration_admits_a_renamed_proxy() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let file = |proxy: &str, exit| {
        let rule = format!("1s}}, labels: {{mesh.allow-from: s_{proxy}}}}}, hostname");
        shop(proxy, "web", exit).replace("1s}}, hostname", &rule)
    };
    let rule = || nodes.ask(0, "/services/s_web").unwrap()["Spec"]["Labels"]["mesh.allow-from"].clone();
    assert_has(&deploy(&nodes, &[], &file("proxy", 0)), &["has converged"]);
    let before = tasks(&nodes, "s_web");
    assert_has(&deploy(&nodes, &["--rollback-on-failure"], &file("edge", 1)), &["was rolled back to 1"]);
    assert_eq!(rule(), "s_proxy");
    assert_has(&deploy(&nodes, &[], &file("edge", 1)), &["Not deployed: s_web"]);
    assert_eq!((rule(), tasks(&nodes, "s_web")), ("s_edge".into(), before));
    assert!(!nodes.docker(0, &["service", "ls"]).unwrap().contains("s_proxy"), "the rule still needs it");
    assert_has(&deploy(&nodes, &[], &file("edge", 0)), &["has converged"]);
    assert_eq!(rule(), "s_edge");
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_rollback_during_a_migration_undoes_that_deployment_alone() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    assert_has(&deploy(&nodes, &[], &shop("db", "web", 0)), &["has converged (revision 1)"]);
    assert_has(&deploy(&nodes, &[], &shop("pg", "web", 0)), &["has converged (revision 2)"]);
    let (before, gate) = (tasks(&nodes, "s_web"), nodes.bed.folder("gate").unwrap());
    let job = format!("'touch /g/begun; until [ -e /g/go ]; do sleep 0.2; done'], volumes: ['{}:/g']", gate.display());
    let file = shop("pg", "front", 0).replace("'exit 0']", &job);
    std::thread::scope(|scope| {
        let deployment = scope.spawn(|| deploy(&nodes, &[], &file));
        nodes.until("the migration runs", |_| Ok(gate.join("begun").exists())).unwrap();
        let said = nodes.nodes[0].meshctl_command(&["stack", "rollback", "-d", "s"]).unwrap().run();
        std::fs::write(gate.join("go"), "").unwrap();
        assert_has(&said.map(|it| it.stdout + &it.stderr).unwrap(), &["back to revision 2", "s_job is under way"]);
        assert_has(
            &deployment.join().unwrap(),
            &["another deployment of the stack has begun", "Not deployed: s_front"],
        );
    });
    assert_eq!(tasks(&nodes, "s_web"), before);
}
