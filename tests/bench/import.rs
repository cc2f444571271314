//! The import of a real Docker swarm and its undo: the outage of a stack with PostgreSQL under writes, and the time for many services.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use harness::docker_swarm::DockerSwarm;
use harness::postgres::IMAGE;
use harness::workstation::noise;

use crate::goal::{self, Goal};
use crate::{Effort, is_wanted};

/// Each with the megabytes of a file, and the small files, beside the database.
const VOLUMES: [(&str, usize, u64); 2] = [("40 MB", 0, 0), ("2 GB and 50,000 files", 2000, 50_000)];
/// Each with the goal for the seconds of the move, and of the undo.
const SERVICES: [(usize, f64); 2] = [(10, 15.0), (100, 65.0)];
const TIMEOUT: Duration = Duration::from_mins(20);

/// The seconds of a command, and those without a commit.
fn measure(swarm: &DockerSwarm, action: impl FnOnce() -> Result<()>) -> Result<[f64; 2]> {
    nix::unistd::sync();
    let (writer, begun) = (swarm.write(), Instant::now());
    action()?;
    Ok([begun.elapsed().as_secs_f64(), writer.end()?.outage.as_secs_f64()])
}

fn outages(effort: Effort) -> Result<String> {
    let swarm = DockerSwarm::start(3, 1)?;
    swarm.deploy_shop()?;
    let mut text = "| volume | import, s | its outage, s | undo, s | its outage, s | outage of a restart under Docker, s | goal | |\n|---|---|---|---|---|---|---|---|\n".to_owned();
    for (name, megabytes, files) in VOLUMES.into_iter().take(effort.of(2, 1)).filter(|it| is_wanted(it.0)) {
        let mut places = swarm.engines.iter().map(|it| it.root().join("volumes/shop_data/_data"));
        let (folder, content) = (places.find(|it| it.is_dir()).context("no volume")?.join("files"), noise(1_000_000)?);
        fs::create_dir_all(&folder)?;
        (0..megabytes).try_for_each(|at| fs::write(folder.join(format!("large{at}")), &content))?;
        (0..files).try_for_each(|at| fs::write(folder.join(at.to_string()), "x"))?;
        let [import, down] = measure(&swarm, || swarm.import("--yes")?.run().map(drop))?;
        let [undo, down_again] = measure(&swarm, || swarm.import("--undo --yes")?.run().map(drop))?;
        let [_, restart] = measure(&swarm, || swarm.docker(0, "service update -q --force shop_db").map(drop))?;
        let verdict = goal::cells(&[
            Goal::AtMost(20.0).judge("import", import),
            Goal::AtMost(5.0).judge("outages", down.max(down_again)),
        ]);
        text +=
            &format!("| {name} | {import:.1} | {down:.1} | {undo:.1} | {down_again:.1} | {restart:.1} | {verdict} |\n");
    }
    Ok(text)
}

/// Stacks of five services, each stack in a network of its own.
fn many(count: usize, limit: Goal) -> Result<String> {
    let swarm = DockerSwarm::start(3, 1)?;
    for at in 0..count {
        let stack = format!("stack{}", at / 5);
        if at % 5 == 0 {
            swarm.docker(0, &format!("network create -d overlay {stack}"))?;
        }
        let options =
            format!("--network {stack} --endpoint-mode dnsrr -l com.docker.stack.namespace={stack} --stop-signal KILL");
        swarm.docker(0, &format!("service create -d -q --no-resolve-image --name s{at} {options} --entrypoint sh {IMAGE} -c 'exec sleep 9999'"))?;
    }
    swarm.until_converged()?;
    let begun = Instant::now();
    swarm.import("--dry-run")?.run()?;
    let (planned, mut command) = (begun.elapsed(), swarm.import("--yes")?.spawn()?);
    command.wait_line("goes on by itself", TIMEOUT)?;
    let prepared = begun.elapsed();
    let output = command.wait(TIMEOUT)?;
    anyhow::ensure!(output.status.success(), "{output}");
    let moved = begun.elapsed();
    swarm.import("--undo --yes")?.run()?;
    let times = [planned, prepared - planned, moved - prepared, begun.elapsed() - moved];
    let [planning, preparation, moving, undo] = times.map(|it| it.as_secs_f64());
    let verdict = goal::cells(&[limit.judge("move", moving), limit.judge("undo", undo)]);
    Ok(format!("| {count} | {planning:.1} | {preparation:.1} | {moving:.1} | {undo:.1} | {verdict} |\n"))
}

pub(crate) fn run(effort: Effort) -> Result<String> {
    let mut text = outages(effort)?
        + "\n| services | dry run, s | preparation, s | move, s | undo, s | goal | |\n|---|---|---|---|---|---|---|\n";
    for (count, limit) in
        SERVICES.into_iter().take(effort.of(2, 1)).filter(|it| is_wanted(&format!("{} services", it.0)))
    {
        text += &many(count, Goal::AtMost(limit))?;
    }
    Ok(text)
}
