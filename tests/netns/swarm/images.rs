//! Images of registries: pinned to a digest, fetched by nodes as the user, and what becomes of a pull that fails.

use std::path::Path;

use harness::nodes::{NodeOptions, Nodes};
use harness::{Plan, Testbed};

use super::{TARGET, agree, assert_served, image, image_with, is_served, plan, swarm_on, turn};
use crate::registry::{Fault, Faulty, Registry, USER};

const PORT: u16 = 8080;

/// The user and the password as they are kept and sent.
fn credentials() -> String {
    mesh_daemon::api::types::base64::encode(format!("{}:{}", USER.0, USER.1).as_bytes())
}

fn push(registry: &Registry, folder: &Path, name: &str) {
    let layout = folder.join("layout");
    if !layout.exists() {
        image().unwrap().write_dir(&layout).unwrap();
    }
    registry.push(&layout, name);
}

/// What `service inspect` says of the image.
fn pinned(nodes: &Nodes, service: &str) -> String {
    nodes.docker(0, &["service", "inspect", "-f", "{{.Spec.TaskTemplate.ContainerSpec.Image}}", service]).unwrap()
}

/// Waits until `service ps` gives this reason.
#[track_caller]
fn until_reported(nodes: &Nodes, service: &str, reason: &str) {
    nodes
        .until("the reason is told", |nodes| {
            let errors = nodes.docker(0, &["service", "ps", service, "--no-trunc", "--format", "{{.Error}}"])?;
            Ok(errors.contains(reason))
        })
        .unwrap();
}

#[test]
fn an_image_is_pinned_and_every_node_fetches_it_as_its_user() {
    let _turn = turn();
    let bed =
        Testbed::new(&Plan { nodes: 2, clients: 1, ..Plan::default() }).unwrap_or_else(|error| panic!("{error:#}"));
    let folder = bed.folder("registry").unwrap();
    let registry = Registry::start_on(&bed.clients[0], &folder);
    push(&registry, &folder, "team/whoami:1");
    let plain = vec!["--insecure-registry".to_owned(), registry.address.clone()];
    let nodes = swarm_on(bed, 1, |_| NodeOptions { arguments: plain.clone(), ..NodeOptions::default() });
    let name = format!("{}/team/whoami:1", registry.address);
    let publish = format!("{PORT}:{TARGET}");
    let fixed = ["service", "create", "-d", "-q", "--mode", "global", "--hostname", "{{.Node.Hostname}}"];

    // Without credentials nobody says what it is, and no node gets it.
    let refused = nodes.docker(0, &[&fixed[..], &["--name", "denied", &name]].concat()).unwrap();
    assert!(!refused.is_empty());
    assert_eq!(pinned(&nodes, "denied"), name);
    until_reported(&nodes, "denied", "refuses access");
    nodes.docker(0, &["service", "rm", "denied"]).unwrap();

    let refused = nodes.nodes[0].refused(&["login", "-u", USER.0, "-p", "wrong", &registry.address]).unwrap();
    assert!(refused.contains("unauthorized: "), "{refused}");
    let address = format!("http://{}/v1/", registry.address);
    let said = nodes.docker(0, &["login", "-u", USER.0, "-p", USER.1, &address]).unwrap();
    assert!(said.contains("Login Succeeded"), "{said}");
    let with = ["--with-registry-auth", "--name", "web", "-p", &publish, &name];
    nodes.docker(0, &[&fixed[..], &with].concat()).unwrap();
    nodes.until_running(0, "web", 2).unwrap();
    assert_served(&nodes, PORT, &["node1".to_owned(), "node2".to_owned()].into());
    let first = pinned(&nodes, "web");
    assert!(first.starts_with(&format!("{name}@sha256:")), "{first}");
    // What lets nodes fetch it is shown to nobody.
    for shown in [&["service", "inspect", "web"][..], &["inspect", "web"]] {
        let shown = nodes.docker(0, shown).unwrap();
        assert!(!shown.contains(USER.1) && !shown.contains(&credentials()), "{shown}");
    }
    let none = format!("{}/team/none:1", registry.address);
    nodes.docker(0, &["service", "create", "-d", "-q", "--with-registry-auth", "--name", "none", &none]).unwrap();
    until_reported(&nodes, "none", &format!("registry {} has no image \"{none}\"", registry.address));
    nodes.docker(0, &["service", "rm", "none"]).unwrap();
    // It stays with the service: a change that says nothing of it keeps it.
    push(&registry, &folder, "team/whoami:2");
    let second = format!("{}/team/whoami:2", registry.address);
    nodes.docker(0, &["service", "update", "-d", "-q", "--no-resolve-image", "--image", &second, "web"]).unwrap();
    nodes
        .until("both run the second image", |nodes| {
            let images = nodes.docker(
                0,
                &["service", "ps", "web", "-f", "desired-state=running", "--format", "{{.Image}} {{.CurrentState}}"],
            )?;
            Ok(images.lines().filter(|line| line.starts_with(&format!("{second} Running"))).count() == 2)
        })
        .unwrap();
    // meshctl pins as docker does.
    let made = nodes.nodes[0].meshctl(&["service", "create", "-d", "--name", "again", "--with-registry-auth", &name]);
    made.unwrap();
    assert_eq!(pinned(&nodes, "again"), first);
    nodes.until_running(0, "again", 1).unwrap();
    agree(&nodes, 0);
    check_moved_tag(&nodes, registry, &folder);
    check_save_and_prune(&nodes, &folder, &first);
}

#[track_caller]
fn docker(nodes: &Nodes, node: usize, line: &str) -> String {
    nodes.docker(node, &line.split(' ').collect::<Vec<_>>()).unwrap()
}

/// A forced update fetches a tag that has moved, and uses the local image once the registry is gone.
fn check_moved_tag(nodes: &Nodes, registry: Registry, folder: &Path) {
    let (layout, moved) = (folder.join("moved"), image_with("whoami:2", &["more"]).unwrap());
    moved.write_dir(&layout).unwrap();
    registry.push(&layout, "team/whoami:2");
    let running = || docker(nodes, 0, "ps -q -f label=com.docker.swarm.service.name=web");
    let image_after_update = || {
        let before = running();
        docker(nodes, 0, "service update -d -q --force --no-resolve-image --update-parallelism 0 web");
        let is_new = |now: String| !now.is_empty() && !now.contains(&before);
        nodes.until("a new task runs", |_| Ok(is_new(running()))).unwrap();
        docker(nodes, 0, &format!("inspect -f {{{{.Image}}}} {}", running()))
    };
    assert_eq!(image_after_update(), moved.id());
    drop(registry);
    assert_eq!(image_after_update(), moved.id());
}

/// A prune frees the images of removed services, and an archive brings one back under its pinned digest.
fn check_save_and_prune(nodes: &Nodes, folder: &Path, pinned: &str) {
    docker(nodes, 0, "service rm web again");
    nodes.until("no container is left", |_| Ok(docker(nodes, 1, "ps -aq").is_empty())).unwrap();
    for spared in ["until=1969-01-01T00:00:00Z", "label=absent"] {
        assert_eq!(docker(nodes, 1, &format!("image prune -af --filter {spared}")), "Total reclaimed space: 0B");
    }
    let prune = || docker(nodes, 1, "system prune -af --filter until=24h --filter label!=keep");
    let id = image().unwrap().id().to_owned();
    assert!(prune().contains(&format!("deleted: {id}")));
    let by_digest = pinned.replace(":1@", "@");
    let archive = folder.join("saved.tar").display().to_string();
    docker(nodes, 0, &format!("save -o {archive} {pinned}"));
    assert_eq!(docker(nodes, 1, &format!("load -i {archive}")), format!("Loaded image: {by_digest}"));
    let format = "{{.Id}} {{.Config.Entrypoint}} {{len .RootFS.Layers}} {{.RepoDigests}}";
    let shown = nodes.docker(1, &["image", "inspect", "-f", format, pinned]).unwrap();
    assert_eq!(shown, format!("{id} [/whoami] 1 [{by_digest}]"));
    assert_eq!(docker(nodes, 1, &format!("history --format {{{{.CreatedBy}}}} {id}")), "mesh-tests");
    prune();
    assert_eq!(docker(nodes, 1, "images -aq"), "");
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_pull_that_breaks_off_is_reported_and_tried_again_and_outlives_its_daemon() {
    let _turn = turn();
    let bed = Testbed::new(&plan(1)).unwrap_or_else(|error| panic!("{error:#}"));
    let (layout, image) = (bed.folder("layout").unwrap().join("image"), image_with("whoami:2", &["more"]).unwrap());
    image.write_dir(&layout).unwrap();
    let registry = Faulty::start_on(&bed.clients[0], layout, image.digest(), Fault::Breaks(usize::MAX));
    let plain = vec!["--insecure-registry".to_owned(), registry.address.clone()];
    let mut nodes = swarm_on(bed, 1, |_| NodeOptions { arguments: plain.clone(), ..NodeOptions::default() });
    let (name, publish) = (format!("{}/whoami:2", registry.address), format!("{PORT}:{TARGET}"));
    let fixed = ["service", "create", "-d", "-q", "--no-resolve-image", "--name", "web", "--restart-delay", "100ms"];
    nodes.docker(0, &[&fixed[..], &["--hostname", "web", "-p", &publish, &name]].concat()).unwrap();
    until_reported(&nodes, "web", &format!("pull \"{name}\" from registry {}: ", registry.address));

    // The next task is in the middle of a layer when its daemon dies.
    registry.fail(Fault::Hangs);
    let store = nodes.nodes[0].images_dir();
    let half = || std::fs::read_dir(store.join("ingest")).unwrap().count();
    nodes.until("a layer is fetched", |_| Ok(half() > 0)).unwrap();
    let layers = std::fs::read_dir(store.join("layers")).unwrap().count();
    nodes.nodes[0].kill().unwrap();
    registry.fail(Fault::Breaks(0));
    assert!(half() > 0, "the pull was over before its daemon was");
    nodes.nodes[0].start().unwrap();
    nodes.until_running(0, "web", 1).unwrap();
    let web = ["web".to_owned()].into();
    nodes.until("it is reached", |nodes| Ok(is_served(nodes, &[0], PORT, &web))).unwrap();
    assert_eq!((half(), std::fs::read_dir(store.join("layers")).unwrap().count() > layers), (0, true));
}
