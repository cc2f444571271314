//! What is deployed is what was built, with each builder.

use std::os::unix::fs::PermissionsExt as _;

use harness::dockerd::Dockerd;
use harness::workstation::Workstation;

use super::deployment::assert_has;
use super::slots::docker;
use super::{swarm, turn};

/// The application's image sorts before its base, and no builder takes its caches.
const STACK: &str = "services:
  app:
    build: {dockerfile: App, cache_from: ['type=local,src=absent'], cache_to: ['type=local,dest=cache']}
    image: app
  base: {build: ., image: base, deploy: {replicas: 0}}";

/// `program` is what the command `docker` runs.
fn check(builder: &str, program: &str) {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let laptop = Workstation::new(&nodes.bed, &nodes.bed.clients[0], &nodes.nodes[0]).unwrap();
    let engine = (program == "docker").then(|| Dockerd::start_on(&nodes.bed.clients[0]).unwrap());
    let host = engine.iter().map(|it| format!("-H unix://{}", it.socket().display())).collect::<String>();
    laptop
        .write("../bin/docker", format!("#!/bin/sh\nunset DOCKER_CONTEXT\nexec /usr/bin/{program} {host} \"$@\"\n"))
        .unwrap();
    std::fs::set_permissions(laptop.project.join("../bin/docker"), std::fs::Permissions::from_mode(0o755)).unwrap();
    laptop.write("stack.yml", STACK).unwrap();
    let deploy = || {
        let command = laptop.command("meshctl stack deploy --build --detach=false -c stack.yml s").unwrap();
        command.env("MESH_BUILDER", builder).attempt().unwrap().stderr
    };
    laptop.write("App", "ARG BASE=base\nFROM $BASE\nLABEL app=1\n").unwrap();
    for version in ["one", "two"] {
        laptop.write_dockerfile(&[], &["--name", version]).unwrap();
        assert_has(&deploy(), &["has converged"]);
        assert_has(&docker(&nodes, "ps --no-trunc"), &[&format!("--name {version}")]);
    }
    let inline = "dockerfile_inline: \"FROM base\\nLABEL inline=1\", ulimits: {nofile: 512},";
    laptop.write("stack.yml", STACK.replace("dockerfile: App,", inline)).unwrap();
    assert_has(&deploy(), &["has converged"]);
    assert_has(&docker(&nodes, "ps --format {{.Labels}}"), &["inline=1"]);
    laptop.write("stack.yml", STACK).unwrap();
    // Docker's classic builder has no named contexts, and Debian's buildah finds none behind an argument.
    let base = if engine.is_some() { "base" } else { "x" };
    if engine.is_none() {
        laptop.write("stack.yml", STACK.replace("App,", "App, additional_contexts: {x: 'service:base'},")).unwrap();
    }
    laptop.write("App", format!("FROM {base}\nHEALTHCHECK --interval=1s --retries=1 CMD [\"/absent\"]\n")).unwrap();
    assert_has(&deploy(), &["unhealthy container", "has failed"]);
}

#[test]
fn docker_builds_a_base_first() {
    check("docker", "docker");
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn podman_builds_a_base_first_and_keeps_the_health_check_under_the_name_docker() {
    check("docker", "podman");
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn buildah_builds_a_base_first() {
    check("buildah", "false");
}
