//! The docker commands with which Shepherd (containrrr/shepherd) keeps services on their tag's newest image.

use super::{APP, Site, USER, turn};

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn shepherd_updates_a_service_only_when_its_tag_has_moved() {
    let _turn = turn();
    let site = Site::start(1);
    let (node, registry) = (&site.nodes.nodes[0], &site.registry.address);
    let docker = |line: &str| node.docker(&line.split(' ').collect::<Vec<_>>()).unwrap();
    // Shepherd compares the strings, and does not wait for updates on an older engine.
    let version = docker("version -f {{.Server.Version}}");
    assert!(version.as_str() > "17.05", "{version}");
    node.command(&["login", "-u", USER.0, "--password-stdin", registry]).input(USER.1.as_bytes()).run().unwrap();
    let image = format!("{registry}/{APP}");
    docker(&format!("service create -d --with-registry-auth --name app -l auto --stop-signal KILL {image}"));
    site.nodes.until_running(0, "app", 1).unwrap();
    assert_eq!(docker("service ls --filter label=auto --format {{.Name}}"), "app");
    let image_of = |spec| docker(&format!("service inspect app -f {{{{.{spec}.TaskTemplate.ContainerSpec.Image}}}}"));
    let updates = || {
        docker(&format!("service update app --detach=false --with-registry-auth --image={image}"));
        image_of("PreviousSpec") != image_of("Spec")
    };
    assert!(!updates());
    site.release("v2");
    assert!(updates());
    let container = docker("ps -q");
    node.docker(&["exec", &container, "/bin/sh", "-c", "test -e /v2"]).unwrap();
    assert!(!updates());
    assert_eq!(docker("ps -q"), container);

    // IMAGE_AUTOCLEAN_LIMIT: it removes the repository's older images by id.
    let images = || docker(&format!("images -aq --no-trunc --filter=reference={registry}/team/app"));
    let (all, current) = (images(), docker(&format!("inspect -f {{{{.Image}}}} {container}")));
    let older: Vec<_> = all.lines().filter(|id| *id != current).collect();
    assert_eq!(older.len(), 1, "{current} of {all}");
    docker("container prune -f");
    docker(&format!("rmi {}", older[0]));
    assert_eq!(images(), current);
}
