//! An invalid request gets an error message and leaves no partial state.

use std::fmt::Write as _;

use super::session::three_nodes;
use super::{Outcome, require_docker, run};
use harness::swarm::Served;

struct Swarm {
    folder: tempfile::TempDir,
    served: Served,
}

impl Swarm {
    fn new() -> Self {
        require_docker();
        let folder = tempfile::tempdir().unwrap();
        let served = Served::new(folder.path()).unwrap();
        three_nodes(&served);
        Self { folder, served }
    }

    fn run(&self, program: &str, line: &str) -> Outcome {
        let program = if program == "meshctl" { harness::program(program).unwrap() } else { program.into() };
        let argv: Vec<_> = line.split(' ').map(str::to_owned).collect();
        run(&program, &self.served, self.folder.path(), &argv, None)
    }

    fn must(&self, line: &str) -> String {
        let outcome = self.run("docker", line);
        assert_eq!(outcome.code, 0, "{line}: {}", outcome.err);
        outcome.out
    }

    /// How many objects there are, of all kinds, and in which version the store is.
    /// What users made, as they asked for it: what the swarm makes of it by itself meanwhile is left out.
    fn objects(&self) -> Vec<String> {
        let view = self.served.cluster.store().unwrap().view();
        let services = view.services().iter().map(|service| format!("{:?}", service.spec));
        let networks = view.networks().iter().map(|network| format!("{:?}", network.spec));
        let secrets = view.secrets().iter().map(|secret| format!("{:?}", secret.spec));
        let configs = view.configs().iter().map(|config| format!("{:?}", config.spec));
        services.chain(networks).chain(secrets).chain(configs).collect()
    }
}

#[test]
fn what_is_refused_is_named_and_leaves_nothing() {
    let swarm = Swarm::new();
    let file = |name: &str, bytes: &[u8]| std::fs::write(swarm.folder.path().join(name), bytes).unwrap();
    file("huge", &vec![b'x'; 1_100_000]);
    file("secret", &vec![b'x'; 500 * 1024]);
    file("binary", &(0..=255).cycle().take(70_000).collect::<Vec<u8>>());
    swarm.must("config create binary binary");
    swarm.must("network create -d overlay --subnet 10.60.0.0/24 net");
    swarm.must("service create -d --no-resolve-image --name web -p 8080:80 web");
    let before = swarm.objects();
    for (line, said) in [
        ("config create huge huge", "config data must be larger than 0 and less than 1024000 bytes"),
        ("secret create secret secret", "secret data must be larger than 0 and less than 512000 bytes"),
        ("config create binary binary", "config binary already exists"),
        ("network create -d overlay net", "network with name net already exists"),
        (
            "network create -d overlay --subnet 10.60.0.128/25 half",
            "Pool overlaps with other one on this address space: 10.60.0.128/25",
        ),
        ("service create -d --no-resolve-image --name web web", "name conflicts with an existing object"),
        (
            "service create -d --no-resolve-image --name other -p 8080:90 web",
            "port '8080' is already in use by service 'web'",
        ),
        (
            "service create -d --no-resolve-image --name other --constraint node.role=worker web",
            "constraint expected one operator",
        ),
        ("service create -d --no-resolve-image --name other --network nosuch web", "network nosuch not found"),
        ("service create -d --no-resolve-image --name other --limit-memory 1m web", "Must be at least 4MiB"),
        ("service update -d --image UPPER:: web", "is not a valid repository/tag"),
        ("service rollback -d web", "does not have a previous spec"),
        ("config rm nosuch", "nosuch"),
    ] {
        let outcome = swarm.run("docker", line);
        assert!(outcome.code != 0 && outcome.err.contains(said), "{line}: {} {}", outcome.code, outcome.err);
        assert_eq!(swarm.objects(), before, "{line}");
    }
    // Bytes come back as they were, whatever they are.
    let shown: Vec<mesh_daemon::api::types::Payload> =
        serde_json::from_str(&swarm.run("meshctl", "config inspect binary").out).unwrap();
    let bytes = mesh_daemon::api::types::base64::decode(&shown[0].spec.data).unwrap();
    assert_eq!(bytes, std::fs::read(swarm.folder.path().join("binary")).unwrap());
}

#[test]
fn an_update_that_another_overtook_is_refused_whole() {
    let swarm = Swarm::new();
    swarm.must("service create -d --no-resolve-image --name web web");
    let id = swarm.must("service ls -q");
    let service = swarm.served.cluster.store().unwrap().view().services().iter().next().unwrap().clone();
    assert!(service.id.to_string().starts_with(id.trim()));
    let stale = service.spec_version.0 - 1;
    let body = r#"{"Name":"web","TaskTemplate":{"ContainerSpec":{"Image":"other"}}}"#;
    let argv = [
        "-s",
        "--unix-socket",
        &swarm.served.socket.display().to_string(),
        "-X",
        "POST",
        "-H",
        "Content-Type: application/json",
        "-d",
        body,
        &format!("http://mesh/services/{}/update?version={stale}", service.id),
    ]
    .map(str::to_owned);
    let said = run("curl".as_ref(), &swarm.served, swarm.folder.path(), &argv, None);
    assert!(said.out.contains("update out of sequence"), "{}", said.out);
    let now = swarm.served.cluster.store().unwrap().view().services().iter().next().unwrap().clone();
    assert_eq!(now.spec, service.spec);
}

#[test]
fn a_file_of_ten_thousand_services_with_one_mistake_says_which_line() {
    let swarm = Swarm::new();
    let before = swarm.objects();
    let mut text = String::from("services:\n");
    for number in 0..10_000 {
        let image = if number == 9_000 { "imagee" } else { "image" };
        let _ = writeln!(text, "  s{number}:\n    {image}: web");
    }
    std::fs::write(swarm.folder.path().join("large.yml"), text).unwrap();
    let outcome = swarm.run("meshctl", "stack deploy -d -c large.yml large");
    let said = "large.yml:18003:5: services.s9000 Additional property imagee is not allowed: did you mean \"image\"?\n";
    assert_eq!((outcome.code, outcome.err.as_str()), (1, said));
    assert_eq!(swarm.objects(), before);
}

#[test]
fn a_port_label_on_the_container_is_refused() {
    let line = "service create -d --no-resolve-image -p 80:80 --container-label mesh.port.80.allow=10.0.0.0/8 web";
    let created = Swarm::new().run("docker", line);
    assert!(created.code == 1 && created.err.contains("has no effect on a container"), "{}", created.err);
}

#[test]
fn a_port_in_host_mode_on_internal_networks_is_said_not_to_answer() {
    let swarm = Swarm::new();
    swarm.must("network create -d overlay --internal back");
    let create =
        |more| swarm.run("docker", &format!("service create -d --no-resolve-image -p mode=host,target=80 {more}"));
    assert!(create("--network back web").err.contains("ports in host mode will not answer"));
    assert!(!create("web").err.contains("will not answer"));
}

#[test]
fn a_stack_whose_network_would_not_become_internal_or_encrypted_is_refused() {
    let swarm = Swarm::new();
    let deploy = |settings: &str| {
        let file = format!("networks: {{back: {{{settings}}}}}\nservices: {{a: {{image: web, networks: [back]}}}}\n");
        std::fs::write(swarm.folder.path().join("stack.yml"), file).unwrap();
        let deployed = swarm.run("meshctl", "stack deploy --detach --resolve-image never -c stack.yml shop");
        let named = |setting: &&str| deployed.err.contains(&format!("exists with another setting of `{setting}`"));
        (deployed.code, ["internal", "attachable", "encrypted"].into_iter().filter(named).collect::<Vec<_>>())
    };
    for _ in 0..2 {
        assert_eq!(deploy("attachable: true"), (0, vec![]));
    }
    let confined = "attachable: true, internal: true, driver_opts: {encrypted: ''}";
    assert_eq!(deploy(confined), (1, vec!["internal", "encrypted"]));
}

#[test]
fn a_stack_that_needs_the_removed_ingress_network_changes_nothing() {
    let swarm = Swarm::new();
    swarm.must("network create -d overlay --internal back");
    let argv = ["network", "rm", "ingress"].map(str::to_owned);
    let removed = run("docker".as_ref(), &swarm.served, swarm.folder.path(), &argv, Some("y\n"));
    assert_eq!(removed.code, 0, "{}", removed.err);
    let file = "networks: {back: {external: true}}\nservices:\n  a: {image: web, networks: [back]}\n  \
        b: {image: web, networks: [back], ports: ['80:80']}\n";
    std::fs::write(swarm.folder.path().join("stack.yml"), file).unwrap();
    let (before, deployed) = (swarm.objects(), swarm.run("meshctl", "stack deploy -d -c stack.yml shop"));
    assert!(deployed.err.contains("no ingress network is present"), "{}", deployed.err);
    assert_eq!(swarm.objects(), before);
}
