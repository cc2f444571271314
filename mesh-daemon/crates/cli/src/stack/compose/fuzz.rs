//! Fuzz targets for Compose files and their variables.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use mesh_fuzz::Target;

use super::super::desired::DesiredStack;
use super::super::namespace::Namespace;
use super::{Diagnostics, Environment, Node, Source, interpolation, load, spanned};
use crate::types::ServiceSpec;

/// Separates the files of one input.
const NEXT_FILE: &str = "\n===\n";

const SEEDS: &[&str] = &[
    include_str!("../compose_config.yml"),
    r#"version: "3.9"
x-base: &base {image: "web:${TAG:-1}", user: 01000, init: yes}
services:
  a:
    <<: *base
    command: sh -c 'echo $$HOME' # comment
    environment: [A=1, TAG, "B=${NONE-x}"]
    ports: ["8000-8001:80", 90, "53:53/udp", {target: 443, published: 8443, mode: host}]
    volumes: ["data:/d:ro,nocopy", "./x:/x:rslave", /anonymous, "~/y:/y"]
    extra_hosts: {db: [10.0.0.1, "::1"]}
    tmpfs: /run:size=1m,mode=1777
    restart: on-failure:3
volumes: {data: {external: {name: other}}}
"#,
    r#"services:
  a:
    image: a
    healthcheck: {test: "true", interval: 1m30s, retries: 3}
    logging: {driver: local, options: {max-file: 3}}
    cap_add: [net_admin]
    sysctls: [a.b=1]
    stop_grace_period: 1.5s
    deploy:
      replicas: 2
      labels: [a=b, c]
      placement: {constraints: [node.role == worker], preferences: [spread: node.labels.rack]}
      resources: {limits: {cpus: "1.5", memory: 512M}, reservations: {generic_resources: [discrete_resource_spec: {kind: gpu, value: 2}]}}
      restart_policy: {condition: on-failure, delay: 5s, max_attempts: 3}
      update_config: {parallelism: 0, max_failure_ratio: 0.25, order: start-first}
"#,
    "services:
  a: {image: a, container_name: x, devices: [/dev/a], pid: host, cpuset: 0-1, cpu_quota: 5000, volumes: [/a:/a],
      ports: ['127.0.0.1:80:80', '10.0.0.1:81:80'], mem_limit: 8m, memswap_limit: 9m, platform: arm64}
  b: {extends: a, links: ['a:y'], volumes_from: ['a:ro'], network_mode: none, restart: 'no', entrypoint: []}
",
    "services:
  a: {image: a, ports: ['80:80'], dns: 10.0.0.1, networks: [n], configs: [c], depends_on: [b]}
  b: {image: b, profiles: [debug], labels: {x: 1}}
networks: {n: {ipam: {config: [subnet: 10.1.0.0/24]}}}
configs: {c: {content: text}}
===
services:
  a: {ports: !override ['81:80'], dns: !reset null, networks: {n: {aliases: [x]}}, ulimits: {nofile: 9}}
",
];

fn environment() -> Environment {
    [("TAG", "2"), ("TOK", "t$"), ("EMPTY", ""), ("HOME", "/home/u")].map(|(k, v)| (k.to_owned(), v.to_owned())).into()
}

/// Files are refused with a message, or what `stack config` prints of them has the same services.
#[test]
fn compose_file() {
    let folder = tempfile::tempdir().unwrap();
    // The largest number of ports that a file may expand to takes most of it.
    Target::new(SEEDS).mutations(300).max_heap_bytes(512 << 20).run_text(move |text| {
        let files = Vec::from_iter(text.split(NEXT_FILE));
        if files.iter().any(|text| {
            spanned::parse("", text, &Default::default()).is_ok_and(|document| names_a_file(&document.root))
        }) {
            return;
        }
        match convert(&files, folder.path()) {
            Ok((services, printed)) => {
                let again = convert(&[&printed], folder.path()).map(|(services, _)| services);
                assert_eq!(again, Ok(services), "{printed}");
            }
            Err(message) => assert!(!message.is_empty()),
        }
    });
}

/// Whether loading could read a file of this machine. The target `env_file` covers their content.
fn names_a_file(node: &Node) -> bool {
    let is_file = |key: &str| ["file", "env_file", "label_file", "include", "security_opt"].contains(&key);
    let entry = |(key, value): (&String, &Node)| is_file(key) || names_a_file(value);
    node.map().into_iter().flatten().any(entry) || node.items().iter().any(names_a_file)
}

/// The services of a stack, and the stack as YAML.
fn convert(files: &[&str], folder: &Path) -> Result<(BTreeMap<String, ServiceSpec>, String), String> {
    let sources =
        Vec::from_iter(files.iter().map(|text| Source { name: "a.yml".to_owned(), text: (*text).to_owned() }));
    let mut stack =
        load(&sources, folder, environment(), &[], super::Builds::Ignore).map_err(|error| error.to_string())?;
    let printed = serde_saphyr::to_string(&stack.tree).unwrap();
    stack.diagnostics.take_warnings();
    super::keys::warn_of_lost_options(&stack);
    if !stack.diagnostics.take_warnings().is_empty() {
        return Err("the printed file differs".to_owned());
    }
    let nodes = vec![mesh_model::permission::Permissions { is_privileged: true, devices: Vec::new() }];
    super::keys::settle(&mut stack, &super::keys::Deployed { is_mesh: true, nodes, ..Default::default() });
    let desired = DesiredStack::new(&stack, &Namespace::new("s").unwrap())?;
    let services = desired.services.into_iter().map(|(key, service)| (key, service.spec)).collect();
    Ok((services, printed))
}

/// No value grows beyond its bound.
#[test]
fn dotenv() {
    Target::new(["# c\nexport A=1 # c\nB=\"x\\n$A\"\r\nC='$B\ny'\nD: ${TAG:-d}$B$B\nE"]).run_text(|text| {
        let mut found = Environment::new();
        super::dotenv::add(text, &environment(), &mut found);
        assert!(found.values().all(|value| value.len() <= 4096.max(text.len())));
    });
}

/// A text is replaced or reported, grows by the values of its variables at most, and stays as it is if escaped.
#[test]
fn interpolation() {
    let seeds = ["a $TAG ${TOK}b $$c", "${NONE:-${EMPTY:-${TAG}}/a}", "${TAG:+-v$HOME}${EMPTY+c}", "${NONE:?why}"];
    let (root, environment) = (spanned::parse("a.yml", "text", &Default::default()).unwrap().root, environment());
    let put = move |text: &str| {
        let (mut node, diagnostics) = (root.with_text(text), Diagnostics::default());
        let context = super::context::LoadContext {
            folder: Path::new("/"),
            environment: &environment,
            unread: &Environment::new(),
            diagnostics: &diagnostics,
            doubts: &Default::default(),
            budget: &Default::default(),
            ports: &0.into(),
        };
        interpolation::put(&mut node, "key", &context, &mut BTreeSet::new());
        assert_eq!(node.text().is_some(), diagnostics.check().is_ok());
        node.text().map(str::to_owned)
    };
    Target::new(seeds).run_text(move |text| {
        assert!(put(text).unwrap_or_default().len() <= 2 * text.len());
        assert_eq!(put(&text.replace('$', "$$")).as_deref(), Some(text));
    });
}
