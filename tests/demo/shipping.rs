//! The daily loop: builds and ships a change without a registry, breaks the next one, and takes that back.

use anyhow::{Result, ensure};
use harness::clients::ask_http;
use harness::workstation::Workstation;

use crate::environment::Environment;
use crate::heading;

const PORT: u16 = 81;
const STACK: &str = "services:
  web:
    build: .
    ports: [\"81:7000\"]
    deploy:
      replicas: 3
      update_config: { order: start-first, parallelism: 3, monitor: 1s }
";
const DEPLOY: &str = "meshctl stack deploy --build --detach=false -c stack.yml shop";

pub(crate) fn play(demo: &Environment) -> Result<()> {
    heading("Code is built and shipped, without a registry");
    let project = Workstation::new(&demo.nodes.bed, &demo.node(0)?.host, demo.node(0)?)?;
    project.write("stack.yml", STACK)?;
    for version in ["v1", "v2"] {
        project.write_dockerfile(&[], &["--name", version])?;
        ensure!(show(&project, DEPLOY)?, "the deployment has failed");
        until_answered_by(demo, version)?;
    }
    heading("A broken change fails with its cause, and is taken back");
    project.write_dockerfile(&[], &["--nmae", "v3"])?;
    ensure!(!show(&project, DEPLOY)?, "the deployment should have failed");
    for line in ["meshctl stack rollback --detach=false shop", "meshctl stack history shop"] {
        ensure!(show(&project, line)?, "{line} has failed");
    }
    until_answered_by(demo, "v2")?;
    ensure!(show(&project, "meshctl stack rm --detach=false shop")?, "the stack is not removed");
    Ok(())
}

/// Prints a command and its output without the builder's, and returns whether it has succeeded.
fn show(project: &Workstation, line: &str) -> Result<bool> {
    println!("node1$ {line}");
    let output = project.command(line)?.attempt()?;
    let is_own = |line: &str| ["service ", "Stack ", "meshctl: "].iter().any(|start| line.starts_with(start));
    let errors = output.stderr.lines().skip_while(|line| !is_own(line));
    output.stdout.lines().chain(errors).for_each(|line| println!("    {line}"));
    Ok(output.status.success())
}

fn until_answered_by(demo: &Environment, version: &str) -> Result<()> {
    let answers = |_| Ok(ask_http(&demo.client()?.ns, demo.node(0)?.host.ip4, PORT)?.name == version);
    demo.nodes.until(version, |_| Ok((0..20).map(answers).collect::<Result<Vec<_>>>()?.iter().all(|is| *is)))?;
    println!("The client is answered by {version}.");
    Ok(())
}
