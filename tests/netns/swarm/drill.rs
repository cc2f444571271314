//! A minute of what `cargo xtask drill` plays for hours.

use std::process::Command;

use super::{CLUSTERS, turns};

/// Each kind of step that endangers a database, on its node.
const STEPS: [&str; 6] = ["disk", "crash", "update", "drain", "cut", "leader"];

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_minute_of_the_drill_leaves_the_swarm_and_its_database_whole() {
    drill(STEPS.map(str::to_owned));
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_database_moves_under_writes_and_outlives_a_fault_in_each_phase() {
    drill([0, 6, 9, 15, 16, 20].map(|case| format!("move={case}")));
}

#[test]
#[ignore = "takes ten minutes"]
fn a_database_outlives_every_fault_in_every_phase_of_its_move() {
    drill((0..=20).map(|case| format!("move={case}")));
}

fn drill(steps: impl IntoIterator<Item = String>) {
    // Its requests may fail for no reason but its own steps, so there is no other cluster beside.
    let _turns = turns::<CLUSTERS>();
    let drill = Command::new(env!("CARGO_BIN_EXE_drill")).args(["1", "0"]).args(steps).output().unwrap();
    let [said, error] = [drill.stdout, drill.stderr].map(|text| String::from_utf8_lossy(&text).into_owned());
    assert!(drill.status.success(), "{said}{error}");
    println!("{said}");
}
