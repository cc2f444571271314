//! Runs the commands of docs/tutorial.md as they stand there, on a terminal, and compares what they print.

use anyhow::{Context as _, Result, ensure};
use harness::nodes::Nodes;
use harness::{https, image, program};

use super::pages::{Step, blocks, steps};
use super::{plan, turn};

const PAGE: &str = include_str!("../../../docs/tutorial.md");
/// The tags that the page names. Both hold Debian's nginx here.
const IMAGES: [&str; 2] = ["nginx:1.26", "nginx:1.27"];
const WELCOME: &str = "<title>Welcome to nginx!</title>";
/// The step that `cargo xtask test boot` covers.
const INSTALL: &str = "apt install ";

/// Returns the output, if it is what the page shows.
fn run(nodes: &Nodes, step: &Step, token: &str) -> Result<String> {
    let line = step.line.replace("TOKEN", token);
    let is_known = line.split(' ').find(|word| !word.contains('=')).is_some_and(|it| ["meshctl", "curl"].contains(&it));
    ensure!(is_known, "the test runs no such command on this machine");
    let command = match nodes.nodes.iter().find(|node| node.host.name == step.host) {
        Some(node) => node.typed(&line).env("MESH_PIN_DIR", &node.pins).dir(node.root()),
        None => nodes.bed.clients[0].ns.command(["sh", "-c", &line]),
    };
    let programs = program("meshctl")?.parent().context("no directory")?.display().to_string();
    let output = command.env("PATH", format!("{programs}:{}", std::env::var("PATH")?)).run()?.stdout;
    ensure!(step.is_shown_in(&output), "it has printed:\n{output}");
    Ok(output)
}

#[test]
fn the_tutorial_works_as_it_is_written() {
    let _turn = turn();
    let Some(caddy) = https::caddy().unwrap() else { return };
    let [first, second] = IMAGES.map(|name| image::nginx(name, WELCOME).unwrap());
    let mut nodes = Nodes::start(&plan(2), &first).unwrap();
    https::load_proxy(&nodes, &caddy).unwrap();
    let mut archive = Vec::new();
    second.write_tar(&mut archive).unwrap();
    for node in &nodes.nodes {
        node.command(&["load"]).input(&archive).run().unwrap();
    }
    std::fs::write(nodes.nodes[0].root().join("compose.yml"), blocks(PAGE, "yaml\n").next().unwrap()).unwrap();
    let (steps, mut token) = (steps(PAGE), String::new());
    assert!(steps.len() > 15, "the page has lost its commands");
    for step in steps.iter().filter(|step| !step.line.starts_with(INSTALL)) {
        let what = format!("{}: {}", step.host, step.line);
        if (step.host, step.line) == ("node1", "poweroff --force") {
            nodes.nodes[0].power_off(&nodes.bed).unwrap();
        } else if step.line.starts_with("curl") || step.line.ends_with(" ls") {
            // A reader is slower than this test, and would look again.
            nodes.until(&what, |nodes| run(nodes, step, &token).map(|_| true)).unwrap();
        } else {
            let output = run(&nodes, step, &token).context(what).unwrap();
            token.extend(output.split_whitespace().find(|word| word.starts_with("SWMTKN-")));
        }
    }
}
