//! An import keeps the meaning of images. It works with either image store, so another `dockerd` may come first in `PATH`.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use harness::docker_swarm::DockerSwarm;
use serde_json::json;

use super::{image_with, turns};
use crate::registry::{Registry, USER};

/// The files without which an engine still runs its images, and cannot export their layers.
fn layer_sources(swarm: &DockerSwarm) -> BTreeSet<PathBuf> {
    let root = swarm.engines[0].root().display().to_string();
    let find = ["find", &root, "-name", "tar-split.json.gz", "-o", "-path", "*/blobs/sha256/*", "-size", "+100k"];
    swarm.engines[0].host.ns.run(find).unwrap().stdout.lines().map(PathBuf::from).collect()
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_pulled_tag_follows_its_registry_and_any_other_is_pushed() {
    let _turns = turns::<1>();
    let swarm = DockerSwarm::start(1, 1).unwrap();
    let (node, folder) = (&swarm.nodes.nodes[0], swarm.nodes.bed.folder("registry").unwrap());
    let registry = Registry::start_on(&swarm.nodes.bed.clients[0], &folder);
    let publish = |name: &str, file: &str| {
        let (image, layout) = (image_with("whoami:1", &[file]).unwrap(), folder.join(file));
        image.write_dir(&layout).unwrap();
        registry.push(&layout, &format!("team/{name}:1"));
        image.id().to_owned()
    };
    let auth = mesh_daemon::api::types::base64::encode(format!("{}:{}", USER.0, USER.1).as_bytes());
    let logins = json!({"auths": {&registry.address: {"auth": auth}}}).to_string();
    fs::write(folder.join("config.json"), &logins).unwrap();
    let docker = |line: String| swarm.docker(0, &format!("--config {} {line}", folder.display())).unwrap();
    let image = |name: &str| format!("{}/team/{name}:1", registry.address);

    let (broken, others) = (publish("broken", "first"), layer_sources(&swarm));
    docker(format!("pull -q {}", image("broken")));
    let lost = &layer_sources(&swarm) - &others;
    assert!(!lost.is_empty());
    lost.iter().for_each(|path| fs::remove_file(path).unwrap());
    let pulled = publish("pulled", "second");
    docker(format!("pull -q {}", image("pulled")));
    // It has the digest of another repository.
    docker(format!("tag {} {}", image("pulled"), image("own")));
    for name in ["broken", "pulled", "own"] {
        docker(format!("service create -d -q --no-resolve-image --stop-signal KILL --name {name} {}", image(name)));
    }
    swarm.until_converged().unwrap();

    swarm.import("--yes").unwrap().env("DOCKER_AUTH_CONFIG", &logins).run().unwrap();
    let pushed = node.meshctl(&["image", "ls", "--pushed"]).unwrap();
    assert!(pushed.contains("team/own") && pushed.lines().count() == 2, "{pushed}");
    let runs = |name: &str| {
        let container = node.docker(&["ps", "-q", "-f", &format!("name={name}.1")]).unwrap();
        node.docker(&["inspect", "-f", "{{.Image}}", &container]).unwrap()
    };
    assert_eq!(["broken", "pulled", "own"].map(runs), [broken, pulled.clone(), pulled]);
    let next = publish("pulled", "third");
    node.docker(&["service", "update", "-q", "--force", "--no-resolve-image", "pulled"]).unwrap();
    assert_eq!(runs("pulled"), next);
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn the_dry_run_finds_a_tag_that_names_two_images_of_running_tasks() {
    let _turns = turns::<1>();
    let swarm = DockerSwarm::start(1, 1).unwrap();
    for name in ["old", "new"] {
        let archive = swarm.nodes.bed.folder(name).unwrap().join("image.tar");
        image_with("app:1", &[name]).unwrap().write_tar(fs::File::create(&archive).unwrap()).unwrap();
        swarm.engines[0].load(&archive).unwrap();
        let create = format!("service create -d -q --no-resolve-image --stop-signal KILL --name {name} app:1");
        swarm.docker(0, &create).and_then(|_| swarm.until_converged()).unwrap();
    }
    let plan = swarm.import("--dry-run").unwrap().attempt().unwrap();
    assert!(!plan.status.success() && plan.stdout.contains("service old runs a former image"), "{plan}");
    swarm.docker(0, "service update -d -q --no-resolve-image --force old").unwrap();
    swarm.until("the remedy works", || swarm.import("--dry-run")?.run().map(|_| true)).unwrap();
}

/// No ZFS is at hand. The cgroup file system has directories, and cannot exchange them either.
#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn the_dry_run_finds_a_file_system_that_cannot_exchange_directories() {
    let stuck = |root: &str| {
        let question = json!({"Ports": {}, "Directories": [], "Volumes": ["data"], "DockerRoot": root});
        mesh_daemon::api::ask_host(&serde_json::from_value(question).unwrap()).stuck
    };
    let mounts = fs::read_to_string("/proc/mounts").unwrap();
    let cgroups =
        mounts.lines().map(|line| Vec::from_iter(line.split(' '))).find(|it| it[2].starts_with("cgroup")).unwrap()[1];
    assert!(stuck(cgroups)["data"].contains("cannot exchange two directories"));
    assert!(stuck("/var/tmp").is_empty());
}
