//! No tree that a task makes brings its daemon down.

use std::fs;

use super::slots::{assert_log, create, docker};
use super::{swarm, turn};

/// Nests 19,000 directories in the container's own files, in a named volume and in an anonymous one. The shell cannot go that
/// deep, so each round moves the tree to the bottom of a new chain.
const NEST: &str = "set -e; chain=d; for level in $(seq 998); do chain=$chain/d; done
    for top in /own /named /anonymous; do
        mkdir -p $top/deep; cd $top
        for round in $(seq 19); do mkdir -p new/$chain; mv deep new/$chain/d; mv new deep; done
    done
    echo nested >>/out/log; exec /whoami";

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_task_that_nests_19000_directories_is_measured_and_removed() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let (node, out) = (&nodes.nodes[0], nodes.bed.folder("out").unwrap());
    create(&nodes, "--name deep --cap-drop ALL --mount src=named,dst=/named --mount dst=/anonymous", &out, NEST);
    assert_log(&nodes, &out, "nested");
    assert!(docker(&nodes, "system df -v").contains("named"));

    docker(&nodes, "service rm deep");
    let containers = node.root().join("containers/containers");
    nodes.until("the container's files are gone", |_| Ok(fs::read_dir(&containers)?.next().is_none())).unwrap();
    assert_eq!(docker(&nodes, "volume ls -q"), "named");
    docker(&nodes, "volume rm named");
    assert_eq!(docker(&nodes, "volume ls -q"), "");
}
