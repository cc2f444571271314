//! `meshctl stack` compared with `docker stack`: both create the same objects, and a second deploy changes nothing.

use std::path::Path;

use super::session::{IMAGES, three_nodes};
use super::{Outcome, docker, require_docker, run};
use harness::cli_output::normalise;
use harness::swarm::Served;
use mesh_daemon::model::id::VolumeId;
use mesh_daemon::model::meta::Meta;
use mesh_daemon::model::volume::Volume;

const FILES: [(&str, &str); 3] = [
    ("seed.yml", include_str!("scenarios/seed.yml")),
    ("stack2.yml", include_str!("scenarios/stack2.yml")),
    ("rich.yml", include_str!("scenarios/rich.yml")),
];

fn words(line: &str) -> Vec<String> {
    line.split(' ').map(str::to_owned).collect()
}

fn must(outcome: &Outcome, what: &str) -> String {
    assert_eq!(outcome.code, 0, "{what}: {}{}", outcome.out, outcome.err);
    outcome.out.clone()
}

/// A swarm, with what the rich file takes for granted.
pub(super) fn swarm(folder: &Path) -> Served {
    let served = Served::new(folder).unwrap();
    *served.cluster.images.lock().unwrap() =
        IMAGES.iter().map(|(name, digest)| ((*name).to_owned(), (*digest).to_owned())).collect();
    three_nodes(&served);
    for line in ["network create -d overlay outside", "secret create given-secret -"] {
        must(&docker(&served, folder, &words(line), Some("pw")), line);
    }
    let store = served.cluster.store().unwrap();
    let external = Volume {
        standby: None,
        id: VolumeId::from_u128(1),
        meta: Meta::default(),
        source: "made-before".to_owned(),
        node: store.view().nodes().named("node2").unwrap().id,
        hostname: "node2".to_owned(),
        claims: Vec::new(),
    };
    served.block_on(store.update(|tx| tx.create(external.clone()))).unwrap().unwrap();
    served
}

/// All that a stack made, ids by name.
pub(super) fn made(served: &Served, folder: &Path) -> String {
    let mut all = String::new();
    for (kind, shown) in [
        (
            "network",
            "{{.Name}} {{.Driver}} {{.Internal}} {{.Attachable}} {{json .Labels}} {{json .Options}} {{json .IPAM}}",
        ),
        ("secret", "{{json .Spec}}"),
        ("config", "{{json .Spec}}"),
        ("service", "{{json .Spec}}"),
    ] {
        let listed = must(&docker(served, folder, &words(&format!("{kind} ls --format {{{{.Name}}}}")), None), kind);
        let mut names: Vec<_> = listed.lines().map(str::to_owned).collect();
        names.sort();
        for name in names {
            let mut argv = words(&format!("{kind} inspect -f"));
            argv.extend([shown.to_owned(), name.clone()]);
            all += &must(&docker(served, folder, &argv, None), &name);
        }
    }
    // Only meshctl records that a stack has the keys of Compose.
    all = all.replace(",\"mesh.compose-keys\":\"all\"", "");
    // One member a line, so that a difference is short.
    normalise(&all.replace(",\"", ",\n\"").replace("\":", "\": "))
}

#[test]
fn meshctl_makes_of_a_file_what_docker_makes() {
    require_docker();
    let folder = tempfile::tempdir().unwrap();
    for (name, text) in FILES.into_iter().chain([
        ("app.sec", "pw"),
        ("app.cfg", "hello=1\n"),
        ("rich.env", "# variables\nFROM_FILE=yes\n  A=overridden\nHOME\nNOWHERE\n"),
    ]) {
        std::fs::write(folder.path().join(name), text).unwrap();
    }
    let meshctl = harness::program("meshctl").unwrap();
    for (file, _) in FILES {
        let deploy = words(&format!("stack deploy --detach=true -c {file} s"));
        let (theirs, ours) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (theirs, ours) = (swarm(theirs.path()), swarm(ours.path()));
        must(&docker(&theirs, folder.path(), &deploy, None), file);
        must(&run(&meshctl, &ours, folder.path(), &deploy, None), file);
        let (by_docker, by_meshctl) = (made(&theirs, folder.path()), made(&ours, folder.path()));
        assert!(by_docker == by_meshctl, "{file}:\n{}", super::difference(&by_docker, &by_meshctl));

        // Again: every service but a job stays the version that it is, whoever made it.
        for served in [&ours, &theirs] {
            let versions = "service ls -f mode=replicated -f mode=global --format {{.ID}}";
            let ids = must(&docker(served, folder.path(), &words(versions), None), versions);
            let look = words(&format!("service inspect -f {{{{.Version.Index}}}} {}", ids.replace('\n', " ").trim()));
            let before = must(&docker(served, folder.path(), &look, None), file);
            let said = must(&run(&meshctl, served, folder.path(), &deploy, None), file);
            let is_right =
                |line: &str| line.starts_with("Unchanged service s_") == ids.lines().any(|id| line.contains(id));
            assert!(said.lines().all(is_right), "{file}: {said}");
            assert_eq!(must(&docker(served, folder.path(), &look, None), file), before, "{file}");
        }

        // What `stack config` prints is the same stack, to docker as well.
        let config = must(&run(&meshctl, &ours, folder.path(), &words(&format!("stack config -c {file}")), None), file);
        std::fs::write(folder.path().join("printed.yml"), &config).unwrap();
        let again = words("stack deploy --detach=true -c printed.yml s");
        must(&docker(&theirs, folder.path(), &again, None), &config);
        let from_printed = made(&theirs, folder.path());
        assert!(by_docker == from_printed, "{file}:\n{}", super::difference(&by_docker, &from_printed));
    }
}

#[test]
fn services_of_a_stack_swap_their_ports() {
    require_docker();
    let folder = tempfile::tempdir().unwrap();
    let served = swarm(folder.path());
    let meshctl = harness::program("meshctl").unwrap();
    let say = |line: &str, stdin: &str| must(&run(&meshctl, &served, folder.path(), &words(line), Some(stdin)), line);
    for (a, b) in [(9001, 9002), (9002, 9001), (9001, 9003)] {
        let file = format!("services: {{a: {{image: web, ports: ['{a}:80']}}, b: {{image: web, ports: ['{b}:80']}}}}");
        say("stack deploy -d --resolve-image=never -c - s", &file);
        for (service, port) in [("s_a", a), ("s_b", b)] {
            let shown: serde_json::Value =
                serde_json::from_str(&say(&format!("service inspect {service}"), "")).unwrap();
            assert_eq!(shown[0]["Spec"]["EndpointSpec"]["Ports"][0]["PublishedPort"], port, "{service}");
        }
    }
    let file = "services: {a: {image: web}, j: {image: web, deploy: {placement: {constraints: [node.labels.no==where]}}}, \
        b: {image: web, ports: ['9001:80'], depends_on: {j: {condition: service_completed_successfully}}}}";
    let deploy = words("stack deploy -d --resolve-image=never --wait-timeout 1 -c - s");
    let failed = run(&meshctl, &served, folder.path(), &deploy, Some(file));
    assert!(failed.code != 0 && failed.err.contains("has not taken them: 9001/tcp"), "{}", failed.err);
}

#[test]
fn a_service_that_left_the_file_goes_with_prune_only() {
    require_docker();
    let folder = tempfile::tempdir().unwrap();
    let served = swarm(folder.path());
    let meshctl = harness::program("meshctl").unwrap();
    let say = |line: &str, stdin: &str| must(&run(&meshctl, &served, folder.path(), &words(line), Some(stdin)), line);
    say("stack deploy -d -c - s", "services:\n  a: {image: web}\n  b: {image: web}\n");
    let one = "services:\n  a: {image: web}\n";
    assert_eq!(say("stack deploy -d -c - s", one).lines().count(), 1);
    assert_eq!(say("stack services -q s", "").lines().count(), 2);
    assert!(say("stack deploy -d --prune -c - s", one).starts_with("Removing service s_b\nUnchanged service s_a"));
    assert_eq!(say("stack services -q s", "").lines().count(), 1);
    assert_eq!(say("stack rm s", ""), "Removing service s_a\nRemoving network s_default\n");
    assert_eq!(say("stack ls -o json", "").trim(), "[]");
}

#[test]
fn a_file_with_a_mistake_makes_nothing() {
    require_docker();
    let folder = tempfile::tempdir().unwrap();
    let served = swarm(folder.path());
    let meshctl = harness::program("meshctl").unwrap();
    let before = made(&served, folder.path());
    let head = "services:\n  good: {image: web, configs: [cfg]}\nconfigs: {cfg: {file: stack.yml}}\n";
    for (text, said) in [
        (
            "services:\n  web:\n    build: .\n".to_owned(),
            "stack.yml:2:3: invalid image reference for service web: no image specified",
        ),
        (head.replace("configs: [cfg]", "secrets: [none]"), "stack.yml:2:32: service good: undefined secret \"none\""),
        (
            head.replace("configs: [cfg]", "networks: [out]") + "networks: {out: {external: true}}\n",
            "stack.yml:4:12: network \"out\" is declared as external, but could not be found. You need to create a swarm-scoped network before the stack is deployed",
        ),
        (head.to_owned() + "secrets: {key: {external: true}}\nx-more: {}\n  bad", "stack.yml:"),
        (
            head.replace("configs: [cfg]", "secrets: [key]") + "secrets: {key: {external: true}}\n",
            "secret not found: key",
        ),
    ] {
        std::fs::write(folder.path().join("stack.yml"), &text).unwrap();
        let outcome = run(&meshctl, &served, folder.path(), &words("stack deploy -c stack.yml bad"), None);
        let last = outcome.err.lines().last().unwrap_or_default();
        assert!(outcome.code == 1 && last.starts_with(said), "{text}\n{}", outcome.err);
        assert_eq!(made(&served, folder.path()), before, "{text}");
    }
}

#[test]
fn all_that_the_daemon_would_refuse_is_reported_before_any_change() {
    require_docker();
    let folder = tempfile::tempdir().unwrap();
    let served = swarm(folder.path());
    let meshctl = harness::program("meshctl").unwrap();
    let deploy = words("stack deploy -d --prune --resolve-image=never -c - s");
    let say = |file: &str| run(&meshctl, &served, folder.path(), &deploy, Some(file));
    must(&say("services: {a: {image: web}, old: {image: web}}\nsecrets: {key: {content: one}}"), "deploy");
    let lines = [
        ("  a: {image: web, deploy: {mode: global}}", "remove it first with `meshctl service rm s_a`"),
        ("  b: {image: web, deploy: {placement: {constraints: [foo]}}}", "constraint expected one operator"),
        ("  c: {image: web, ports: ['2377:80'], networks: [n]}", "in use by the swarm itself"),
        ("  d: {image: web, cap_drop: [NETRAW]}", "unknown capability \"CAP_NETRAW\""),
        ("  e: {image: web, ulimits: {nofiles: 9}}", "unknown ulimit \"nofiles\""),
        ("networks: {n: {ipam: {config: [{subnet: 10.1.1.1/8}]}}}", "invalid subnet"),
        ("secrets: {key: {content: two, name: given-secret}}", "new content needs a new name"),
        ("configs: {empty: {content: ''}}", "must be larger than 0"),
    ];
    let refused = say(&format!("services:\n{}", lines.map(|(line, _)| line).join("\n")));
    assert_eq!(
        (refused.code, refused.out.as_str(), refused.err.lines().count()),
        (1, "", lines.len()),
        "{}",
        refused.err
    );
    for ((number, line), (_, error)) in (2..).zip(refused.err.lines()).zip(lines) {
        assert!(line.starts_with(&format!("stdin:{number}:")) && line.contains(error), "{line}");
    }
    let refused = docker(&served, folder.path(), &words("service create -d --no-resolve-image --cap-add NO web"), None);
    assert!(refused.code == 1 && refused.err.contains("unknown capability"), "{}", refused.err);
    for name in ["a", "new"] {
        let file = format!("services: {{{name}: {{image: web, healthcheck: {{test: [ready]}}}}}}");
        let refused = docker(&served, folder.path(), &words("stack deploy --resolve-image=never -c - s"), Some(&file));
        assert!(refused.err.contains("must start with CMD, CMD-SHELL or NONE"), "{}", refused.err);
    }
}

#[test]
fn changed_secrets_roll_out_and_go_with_the_last_revision_that_has_them() {
    let folder = tempfile::tempdir().unwrap();
    let served = swarm(folder.path());
    let meshctl = harness::program("meshctl").unwrap();
    let say = |line: &str, stdin: Option<&str>| run(&meshctl, &served, folder.path(), &words(line), stdin);
    let deploy = |options: &str, content: u32| {
        let file =
            format!("services: {{a: {{image: web, secrets: [key]}}}}\nsecrets: {{key: {{content: v{content}}}}}");
        let outcome = say(&format!("stack deploy -d --resolve-image=never {options}-c - s"), Some(&file));
        must(&outcome, "deploy");
        outcome
    };
    assert!((1..=10).all(|content| !deploy("", content).out.contains("Removing")));
    let said = deploy("", 11).out;
    assert!(said.contains("Creating secret s_key.v11\n") && said.contains("Updating service s_a"), "{said}");
    assert!(deploy("", 12).out.contains("Removing secret s_key"));
    assert!(!deploy("", 5).out.contains("Creating"), "that version exists");
    assert!(must(&say("service inspect s_a", None), "inspect").contains("s_key.v5"));

    must(&say("service scale -d s_a=3", None), "scale");
    assert!(deploy("--keep-replicas ", 5).out.contains("Unchanged service s_a"));
    assert!(deploy("", 5).err.contains("Service s_a goes from 3 replicas to 1"));
}

#[test]
fn an_added_secret_replaces_the_one_at_its_target() {
    require_docker();
    let folder = tempfile::tempdir().unwrap();
    let served = swarm(folder.path());
    let meshctl = harness::program("meshctl").unwrap();
    let say = |line: &str, stdin| must(&run(&meshctl, &served, folder.path(), &words(line), stdin), line);
    say("secret create next -", Some("pw"));
    say("service create -d --no-resolve-image --name a --secret given-secret web", None);
    say("service update -d --secret-add src=next,target=/run/secrets/given-secret a", None);
    let service: serde_json::Value = serde_json::from_str(&say("service inspect a", None)).unwrap();
    let secrets = service[0]["Spec"]["TaskTemplate"]["ContainerSpec"]["Secrets"].as_array().unwrap();
    assert!(secrets.len() == 1 && secrets[0]["SecretName"] == "next", "{secrets:?}");
}
