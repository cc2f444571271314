//! Every command of meshctl and every route of the API, on a swarm with 10 services and on one with 1,000. The two take turns
//! step by step. `steps.txt` says what is asked, and a test of the layer `cli` that nothing is missing there.

mod script;
mod swarm;

use std::fmt::Write as _;

use anyhow::{Context as _, Result, ensure};

use self::script::{Kind, Step};
use self::swarm::{Cost, Swarm};
use crate::goal::{self, Goal};
use crate::{Effort, stats};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/bench/commands/steps.txt");
const SERVICES: [usize; 2] = [10, 1000];
/// A step about one object should take the same time on both swarms. The margin is for noise and for larger indexes.
const GOAL_OF_ONE: Goal = Goal::Below(2.0);
/// A step about all objects may grow as they do.
const GOAL_OF_ALL: Goal = Goal::Below(100.0);

/// What each round of a step has cost on the small swarm and on the large one.
type Costs = [Vec<Cost>; 2];

/// The table and the list of what it leaves out, in Markdown.
pub(crate) fn run(effort: Effort) -> Result<String> {
    let text = std::fs::read_to_string(SCRIPT).with_context(|| format!("read {SCRIPT}"))?;
    let steps = script::parse(&text)?;
    let mut swarms = [Swarm::start(SERVICES[0])?, Swarm::start(SERVICES[1])?];
    for step in steps.iter().filter(|step| step.kind == Kind::Setup) {
        swarms.iter_mut().try_for_each(|swarm| swarm.take(step).map(drop))?;
    }
    let repeated = steps.iter().filter(|step| !matches!(step.kind, Kind::Setup | Kind::Never));
    let mut rows = Vec::from_iter(repeated.map(|step| (step, Costs::default())));
    for round in 0..effort.of(9, 3) {
        swarms.iter_mut().for_each(|swarm| swarm.begin_round(round));
        let mut failures = Vec::new();
        for (step, costs) in &mut rows {
            for (swarm, costs) in swarms.iter_mut().zip(costs) {
                match swarm.take(step) {
                    Ok(cost) => costs.push(cost),
                    // The round goes on, so that one run shows all that is wrong with the script.
                    Err(error) => failures.push(format!("{error:#}")),
                }
            }
        }
        ensure!(failures.is_empty(), "steps of round {round} have failed:\n{}", failures.join("\n"));
    }
    let [few, many] = SERVICES;
    let mut page = format!(
        "| asked | about | {few} services, ms | {many} services, ms | ratio | goal | | manager's processor, ms |\n\
         |---|---|---|---|---|---|---|---|\n"
    );
    page.extend(rows.iter().filter_map(|(step, costs)| row(step, costs)));
    page += "\nNot timed:\n\n";
    for step in steps.iter().filter(|step| step.kind == Kind::Never) {
        writeln!(page, "- `{}`: {}.", step.action, step.detail)?;
    }
    Ok(page)
}

/// None for a step that only serves others.
fn row(step: &Step, costs: &Costs) -> Option<String> {
    let (about, limit) = match step.kind {
        Kind::One => ("one", GOAL_OF_ONE),
        Kind::All => ("all", GOAL_OF_ALL),
        Kind::Setup | Kind::Also | Kind::Until | Kind::Never => return None,
    };
    let medians = |seconds: fn(&Cost) -> f64| {
        costs.each_ref().map(|rounds| 1e3 * stats::median(&Vec::from_iter(rounds.iter().map(seconds))))
    };
    let [small, large] = medians(|cost| cost.waited.as_secs_f64());
    let [small_work, large_work] = medians(|cost| cost.processor.as_secs_f64());
    let ratio = large / small;
    let verdict = goal::cells(&[limit.judge("", ratio)]);
    Some(format!(
        "| `{}` | {about} | {small:.2} | {large:.2} | {ratio:.1} | {verdict} | {small_work:.1} -> {large_work:.1} |\n",
        step.action
    ))
}
