//! A change that cannot work stops nothing that works.

use harness::Testbed;
use harness::nodes::{NodeOptions, Nodes};

use super::{IMAGE, identities, image, plan, swarm, swarm_on, turn};
use crate::registry::{Registry, USER};

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[track_caller]
fn docker(nodes: &Nodes, node: usize, line: &str) -> String {
    nodes.docker(node, &words(line)).unwrap()
}

/// Runs meshctl on the manager, and checks whether it succeeds and what it says.
#[track_caller]
fn meshctl(nodes: &Nodes, line: &str, succeeds: bool, says: &str) {
    let output = nodes.nodes[0].meshctl_command(&words(line)).unwrap().attempt().unwrap();
    let said = format!("{}{}", output.stdout, output.stderr);
    assert!(output.status.success() == succeeds && said.contains(says), "meshctl {line}: {said}");
}

/// Both CLIs fail with this reason.
#[track_caller]
fn refused(nodes: &Nodes, line: &str, reason: &str) {
    let said = nodes.nodes[0].refused(&words(line)).unwrap();
    assert!(said.contains(reason), "docker {line}: {said}");
    meshctl(nodes, line, false, reason);
}

fn inspect(nodes: &Nodes, service: &str, field: &str) -> String {
    docker(nodes, 0, &format!("service inspect -f {{{{{field}}}}} {service}"))
}

#[test]
fn a_spec_that_no_node_runs_and_the_removal_of_what_a_rollback_needs_are_refused() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let folder = nodes.bed.folder("payloads").unwrap();
    for (kind, name, text) in [
        ("secret", "key", "a"),
        ("secret", "leaky", "{{ hunter2"),
        ("config", "good", r#"{{ secret "key" }}"#),
        ("config", "bad", "{{ .Message }}"),
    ] {
        std::fs::write(folder.join(name), text).unwrap();
        docker(&nodes, 0, &format!("{kind} create --template-driver golang {name} {}", folder.join(name).display()));
    }
    docker(&nodes, 0, "network create -d overlay back");
    let options = "--secret key --config good --network back --log-driver json-file --log-opt max-size=1.5m";
    docker(&nodes, 0, &format!("service create -dq --no-resolve-image --name db {options} {IMAGE}"));
    nodes.until_running(0, "db", 1).unwrap();
    let before = identities(&nodes, 0, "db");
    for (change, reason) in [
        ("--env-add F={{.Message}}", "template: \".Message\""),
        ("--config-add bad", "template: config bad: \".Message\""),
        ("--secret-rm key", "config good: the task has no secret with the target \"key\""),
        ("--secret-add leaky", "template: secret leaky cannot be expanded"),
        ("--log-driver json-file --log-opt max-size=much", "max-size \"much\""),
        ("--log-driver gelf", "\"gelf\" is not supported"),
    ] {
        refused(&nodes, &format!("service update -d {change} db"), reason);
    }
    assert_eq!(identities(&nodes, 0, "db"), before);

    let removals = ["secret rm key", "config rm good", "network rm back"];
    docker(&nodes, 0, "service update -dq --secret-rm key --config-rm good --network-rm back --entrypoint /none db");
    for state in ["", "paused"] {
        let state_now = || docker(&nodes, 0, "service inspect db");
        nodes.until("the update has got that far", |_| Ok(state_now().contains(state))).unwrap();
        removals.iter().for_each(|line| refused(&nodes, line, "service db, whose update may roll back to it"));
    }
    docker(&nodes, 0, "service update -dq --entrypoint /whoami --update-monitor 100ms db");
    removals.iter().for_each(|line| drop(docker(&nodes, 0, line)));
    check_warnings(&nodes);
}

fn check_warnings(nodes: &Nodes) {
    for (order, mount, warns) in [
        ("update", "src=data,dst=/d", true),
        ("rollback", "src=data,dst=/d", true),
        ("update", "src=data,dst=/d,ro", false),
        ("update", "src=d-{{.Task.ID}},dst=/d", false),
        ("update", "dst=/d", false),
    ] {
        let line = format!(
            "service create -d --no-resolve-image --replicas 0 --{order}-order start-first --mount {mount} {IMAGE}"
        );
        for command in [nodes.nodes[0].command(&words(&line)), nodes.nodes[0].meshctl_command(&words(&line)).unwrap()] {
            let said = command.run().unwrap().stderr;
            assert_eq!(said.contains(&format!("{order} order start-first")), warns, "{line}: {said}");
        }
    }
    let disk = "--mount src=first,dst=/d,volume-opt=type=ext4,volume-opt=device=/dev/other";
    docker(nodes, 0, &format!("service create -d --no-resolve-image --replicas 0 {disk} {IMAGE}"));
    let same_disk = disk.replace("first", "second");
    let cases = [
        (same_disk.as_str(), "writes to /dev/other too: on nodes that share it"),
        ("--mount src=sd,dst=/d,volume-opt=type=ext4,volume-opt=device=/dev/sdzz --replicas 0", "/dev/disk/by-uuid"),
        ("--mount dst=/d", "mesh.volumes has no effect"),
        ("--mount src=d,dst=/d,volume-opt=type=ext4,volume-opt=device=/dev/none --replicas 2", "mount /dev/none"),
        ("--mount src=data,dst=/d --mode global", "is global"),
        ("--mount src=data,dst=/d --replicas 2", "name it data-{{.Task.Slot}}"),
        ("--mount src=data,dst=/d", "writes to data too"),
        ("--mount src=other,dst=/d --replicas 2 --replicas-max-per-node 1", ""),
        ("--mount src=data-{{.Task.Slot}},dst=/d --replicas 2", ""),
    ];
    // A service that returned under one name would be warned of the volume that it had.
    for (at, (more, warning)) in cases.into_iter().enumerate() {
        let line = format!("service create -d --no-resolve-image --name own{at} -l mesh.volumes=wait {more} {IMAGE}");
        let said = nodes.nodes[0].command(&words(&line)).run().unwrap().stderr;
        assert!(said.contains(warning) && said.contains("WARNING") != warning.is_empty(), "{line}: {said}");
        docker(nodes, 0, &format!("service rm own{at}"));
    }
}

/// A swarm of two nodes, and a registry with `db:1` to which the manager's user is logged in.
fn beside_a_registry() -> (Nodes, Registry) {
    let bed = Testbed::new(&plan(2)).unwrap_or_else(|error| panic!("{error:#}"));
    let folder = bed.folder("registry").unwrap();
    let registry = Registry::start_on(&bed.clients[0], &folder);
    image().unwrap().write_dir(&folder.join("layout")).unwrap();
    registry.push(&folder.join("layout"), "db:1");
    let arguments = vec![format!("--insecure-registry={}", registry.address)];
    let nodes = swarm_on(bed, 1, |_| NodeOptions { arguments: arguments.clone(), ..NodeOptions::default() });
    docker(&nodes, 0, &format!("login -u {} -p {} {}", USER.0, USER.1, registry.address));
    (nodes, registry)
}

#[test]
fn a_missing_tag_is_refused_and_a_repeated_deployment_keeps_the_previous_spec() {
    const IMAGE_FIELD: &str = ".Spec.TaskTemplate.ContainerSpec.Image";
    let _turn = turn();
    let (nodes, registry) = beside_a_registry();
    let (db, file) = (format!("{}/db", registry.address), nodes.bed.folder("stack").unwrap().join("stack.yml"));
    let write = |tag: &str, label: &str| {
        let text = format!("services: {{db: {{image: '{db}:{tag}', deploy: {{labels: {{release: {label}}}}}}}}}");
        std::fs::write(&file, text).unwrap();
    };
    let deploy = format!("stack deploy -d --with-registry-auth -c {} s", file.display());
    for release in ["first", "second"] {
        write("1", release);
        meshctl(&nodes, &deploy, true, "ing service s_db");
    }
    nodes.until_running(0, "s_db", 1).unwrap();
    let before = (identities(&nodes, 0, "s_db"), inspect(&nodes, "s_db", IMAGE_FIELD));
    meshctl(&nodes, &deploy, true, "Unchanged service s_db");
    assert_eq!(inspect(&nodes, "s_db", ".PreviousSpec.Labels.release"), "first");
    docker(&nodes, 0, &deploy);
    assert_eq!(inspect(&nodes, "s_db", ".PreviousSpec.Labels.release"), "first");
    docker(&nodes, 0, "service update -dq --with-registry-auth s_db");
    assert_eq!(inspect(&nodes, "s_db", ".PreviousSpec.Labels.release"), "second");

    let absent = format!("has no image \"{db}:typo\", and no node");
    write("typo", "third");
    meshctl(&nodes, &deploy, false, &absent);
    // The service's stored credentials count.
    meshctl(&nodes, &format!("service update -d --image {db}:typo s_db"), false, &absent);
    let create = "service create -d --replicas 0";
    meshctl(&nodes, &format!("{create} --with-registry-auth {db}:typo"), false, &absent);
    meshctl(&nodes, &format!("{create} --with-registry-auth --no-resolve-image {db}:typo"), true, "");
    docker(&nodes, 1, &format!("tag {IMAGE} {db}:loaded"));
    meshctl(&nodes, &format!("{create} --with-registry-auth {db}:loaded"), true, "has no image");
    let elsewhere = format!("{create} --with-registry-auth --constraint node.hostname==node1 {db}:loaded");
    meshctl(&nodes, &elsewhere, false, "and no node");

    // Credentials are stored although nothing else changes.
    meshctl(&nodes, &format!("{create} --name late {db}:1"), true, "refuses access");
    docker(&nodes, 0, "service update -dq --with-registry-auth late");
    assert_eq!(inspect(&nodes, "late", ".PreviousSpec"), "<nil>");
    docker(&nodes, 0, "service scale -d late=1");
    nodes.until_running(0, "late", 1).unwrap();
    docker(&nodes, 0, "service rm late");

    drop(registry);
    write("1", "second");
    meshctl(&nodes, &deploy, false, "has failed");
    meshctl(&nodes, &format!("{deploy} --resolve-image=changed"), true, "Unchanged service s_db");
    assert_eq!((identities(&nodes, 0, "s_db").0, inspect(&nodes, "s_db", IMAGE_FIELD)), (before.0.0, before.1));
}

#[test]
fn a_label_from_the_docker_cli_replaces_no_task_whose_mounts_it_sorts() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let mounts = "--mount src=b,dst=/b --mount src=a,dst=/a";
    meshctl(&nodes, &format!("service create -d --no-resolve-image --name db {mounts} {IMAGE}"), true, "");
    let template = || inspect(&nodes, "db", ".Spec.TaskTemplate.ContainerSpec.Mounts|json");
    let before = template();
    docker(&nodes, 0, "service update -d --label-add tier=back db");
    assert!(before.contains("/a") && before.find("/b") < before.find("/a"), "{before}");
    assert_eq!((template(), inspect(&nodes, "db", ".Spec.Labels.tier")), (before, "back".to_owned()));
}
