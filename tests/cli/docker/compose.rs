//! `docker compose config` judges `extends`, `include` and variables: what it makes of the files means the same to meshctl as the files.

use std::path::{Path, PathBuf};
use std::process::Command;

const COMMON: [(&str, &str); 8] = [
    (
        "lib/base.yml",
        "services:
  root: {image: root, cap_add: [NET_ADMIN], dns: [192.0.2.1], labels: [a=root], env_file: root.env}
  base:
    extends: root
    image: base:${TAG:-1}
    command: [serve, base]
    environment: {KEPT: base, REPLACED: base}
    volumes: ['./data:/data', './conf:/conf:ro']
    ports: ['80:80']
    healthcheck: {test: [CMD, check], interval: 5s}
    deploy: {replicas: 2, resources: {limits: {memory: 64m}}, labels: {b: base}}
  unrelated: {image: never}",
    ),
    ("lib/root.env", "FROM_FILE=root\nREPLACED=file\n"),
    ("own.env", "FROM_FILE=own\n"),
    (
        "db/compose.yml",
        "include: [cache/compose.yml]
services:
  db: {image: 'db:${DB_TAG}', environment: ['OUTER=${OUTER}'], volumes: ['rows:/rows', './init:/init'], networks: [back]}
volumes: {rows: }
networks: {back: {internal: true}}",
    ),
    ("db/.env", "DB_TAG=16\nOUTER=inner\n"),
    ("db/other.env", "DB_TAG=17\n"),
    ("db/override.yml", "services: {db: {environment: {MORE: '1'}, volumes: ['./other:/init']}}"),
    ("db/cache/compose.yml", "services: {cache: {extends: {file: ../../lib/base.yml, service: root}, volumes: ['./c:/c']}}"),
];

const FILES: [&str; 7] = [
    "services: {a: {extends: {file: lib/base.yml, service: base}}}",
    "services:
  a:
    extends: {file: lib/base.yml, service: base}
    command: own
    env_file: own.env
    environment: [REPLACED=own, NEW=1]
    volumes: ['./mine:/data']
    ports: ['81:80', '80:80']
    cap_add: [NET_ADMIN, SYS_TIME]
    dns: 192.0.2.2
    labels: {c: own}
    healthcheck: {retries: 2}
    deploy: {resources: {limits: {cpus: '0.5'}}}",
    "services: {a: {extends: {file: lib/base.yml, service: base}, ports: !reset [], volumes: !override ['/x:/x']}}",
    "services: {c: {extends: b, user: c}, b: {extends: {service: a}, environment: [B=1]}, a: {image: a, user: a}}",
    "include: [db/compose.yml]\nservices: {app: {image: app, networks: [back], volumes: ['rows:/rows:ro']}}",
    "include: [{path: [db/compose.yml, db/override.yml], env_file: db/other.env}]",
    "include: [{path: db/cache/compose.yml, project_directory: db/cache}]",
];

/// What a program prints, or why it refuses the file.
fn print(program: &Path, folder: &Path, arguments: &str) -> Result<String, String> {
    let mut command = Command::new(program);
    command
        .args(arguments.split(' '))
        .current_dir(folder)
        .env_clear()
        .env("HOME", folder)
        .env("OUTER", "outer")
        .env("EMPTY", "");
    let output = command.output().unwrap();
    assert!(output.status.success() || !output.stderr.is_empty(), "{arguments} has failed without a word");
    let [out, err] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    if output.status.success() { Ok(out) } else { Err(err) }
}

/// Compose spells the default target of a secret out, and has its own order of hosts and files, which no task notices.
fn without_spelling(made: &str) -> String {
    let mut made = made.replace("\"Name\": \"/run/secrets/", "\"Name\": \"");
    for (start, separator, end) in
        [("\"Hosts\": [", ",\n", "]"), ("\"Secrets\": [{", "},{", "}]"), ("\"Configs\": [{", "},{", "}]")]
    {
        let mut parts = made.split(start);
        let mut sorted = parts.next().unwrap().to_owned();
        for (list, rest) in parts.map(|part| part.split_once(end).unwrap()) {
            let mut items = Vec::from_iter(list.split(separator));
            items.sort_unstable();
            items.dedup();
            sorted += &[start, &items.join(separator), end, rest].concat();
        }
        made = sorted;
    }
    made
}

/// A project in a folder of its own.
struct Project {
    folder: tempfile::TempDir,
    compose: PathBuf,
    meshctl: PathBuf,
}

impl Project {
    /// None on a machine without Compose.
    fn new() -> Option<Self> {
        let compose = super::versions::of_conda("docker-compose/bin/docker-compose")?;
        Some(Self { folder: tempfile::tempdir().unwrap(), compose, meshctl: harness::program("meshctl").unwrap() })
    }

    fn write(&self, name: &str, text: &str) {
        let path = self.folder.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }

    fn theirs(&self) -> Result<String, String> {
        print(&self.compose, self.folder.path(), "--all-resources -p s -f compose.yml config")
    }

    /// The objects that meshctl makes of a file.
    fn created(&self, file: &str) -> String {
        let directory = tempfile::tempdir().unwrap();
        let served = super::stacks::swarm(directory.path());
        let deploy = format!("-H unix://{} stack deploy -d --resolve-image=never -c {file} s", served.socket.display());
        print(&self.meshctl, self.folder.path(), &deploy).unwrap();
        super::stacks::made(&served, self.folder.path())
    }

    /// `what` names the case.
    fn compare(&self, what: &str) {
        self.write("resolved.yml", &self.theirs().unwrap_or_else(|why| panic!("{what}: {why}")));
        let (theirs, ours) = (self.created("resolved.yml"), self.created("compose.yml"));
        // Only Compose creates the source of a bind in short syntax, whichever file has it.
        let theirs = theirs.replace(",\n\"BindOptions\": {\"CreateMountpoint\": true}", "");
        let [theirs, ours] = [theirs, ours].map(|made| without_spelling(&made));
        assert!(theirs == ours, "{what}:\n{}", super::difference(&theirs, &ours));
    }
}

#[test]
fn generated_files_mean_what_compose_makes_of_them() {
    let Some(project) = Project::new() else { return };
    let first = std::env::var("MESH_SEED").map_or(0, |seed| seed.parse().unwrap());
    let count = std::env::var("MESH_SEEDS").map_or(4, |count| count.parse().unwrap());
    for seed in first..first + count {
        let files = super::compose_generator::files(seed);
        files.iter().for_each(|(name, text)| project.write(name, text));
        project.compare(&format!(
            "MESH_SEED={seed}: {}",
            String::from_iter(files.map(|(name, text)| format!("\n# {name}\n{text}")))
        ));
    }
}

#[test]
fn extends_and_include_mean_what_compose_makes_of_them() {
    let Some(project) = Project::new() else { return };
    COMMON.iter().for_each(|(name, text)| project.write(name, text));
    for file in FILES {
        project.write("compose.yml", file);
        project.compare(file);
    }
    for file in [
        "services: {a: {image: a, extends: b}, b: {extends: a}}",
        "services: {a: {extends: {file: lib/base.yml, service: absent}}}",
        "include: [compose.yml]",
        "include: [absent.yml]",
    ] {
        project.write("compose.yml", file);
        let ours = print(&project.meshctl, project.folder.path(), "stack config -c compose.yml");
        assert!(project.theirs().is_err() && ours.is_err(), "{file}");
    }
}
