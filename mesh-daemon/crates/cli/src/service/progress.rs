//! Waits for a service to converge and displays the progress.

use std::collections::BTreeSet;
use std::io::{IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

use anyhow::Result;
use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use mesh_deployment::planner::{Live, Trial};
use mesh_deployment::spec::{count, is_rolled_back};
use tokio::signal::unix::Signal;

use super::super::client::{Client, filters};
use super::super::table::{escaped, to_stdout};
use super::super::{batch, conditions};
use crate::types::{self, ServiceReason};

/// Interval between polls of the service and its tasks.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Maximum number of progress bars or, without a terminal, of distinct errors printed.
const MAX_BARS: usize = 20;

/// Task states in order, one step of a progress bar each.
const STEPS: [&str; 9] =
    ["new", "allocated", "pending", "assigned", "accepted", "preparing", "ready", "starting", "running"];

/// What the user has asked of a service.
#[derive(Clone, Copy)]
pub(crate) enum Asked<'a> {
    /// A new spec. The service was like this before, unless it is new.
    Update(Option<&'a Live>),
    Rollback(Option<&'a Live>),
    /// A run of a scheduled job, ahead of its time.
    Run,
}

/// Waits for the verdict that a deployment would give; Ok when the service has converged on what was asked.
pub(crate) fn wait(client: &Client, id: &str, asked: Asked<'_>, quiet: bool) -> Result<()> {
    let (mut screen, mut interrupts, begun) = (Screen::new(quiet), client.interrupts()?, Instant::now());
    let look = || conditions::of(client, id)?.ok_or_else(|| batch::bare(format!("service {id} was removed")));
    let mut live = look()?;
    // A task that has ended before this change says nothing about it.
    let (mut trial, baseline) = (trial(asked, &live), live.service.version.index);
    loop {
        let Live { service, condition } = &live;
        let tasks: Vec<types::Task> =
            client.get(&format!("/tasks{}", filters(&[("service", id), ("_up-to-date", "true")])))?;
        let shown = tasks.iter().filter(|it| it.desired_state != "shutdown" || it.version.index > baseline);
        let verdict = match asked {
            Asked::Run => verdict_of_run(&live),
            Asked::Update(_) | Asked::Rollback(_) => trial.verdict(&live, Duration::ZERO, begun.elapsed()),
        };
        let schedule = super::schedule_state(service).filter(|_| !matches!(asked, Asked::Run));
        if schedule.is_none() {
            screen.show(&overall(&live), &Vec::from_iter(shown), total(&live))?;
        }
        match (verdict, schedule) {
            (Some(Err(why)), _) => return Err(failure(&mut screen, &live, &why)?),
            (Some(Ok(())), Some(state)) => return screen.end(&format!("job scheduled: {state}")),
            (Some(Ok(())), None) if is_of_job(service) => return screen.end("job complete"),
            // Who scales to 0 is about to touch the service's files.
            (Some(Ok(())), None) if condition.expected > 0 || condition.running == 0 => {
                if let Some(update) = service.update_status.as_ref().filter(|_| is_rolled_back(service)) {
                    screen.print_line(&format!("rollback: {}", update.message))?;
                }
                condition.notices.iter().try_for_each(|notice| screen.print_line(&format!("WARNING: {notice}")))?;
                return screen.end(&format!("verify: Service {} converged", service.spec.name));
            }
            (None, None) if condition.state.has_converged() => {
                screen.print_line("verify: Waiting to verify that tasks are stable...")?
            }
            (Some(Ok(())) | None, _) => {}
        }
        sleep_or_interrupt(client, &mut interrupts, &mut screen, service)?;
        live = look()?;
    }
}

fn trial(asked: Asked<'_>, stored: &Live) -> Trial {
    match asked {
        Asked::Update(before) => Trial::new(before, stored),
        Asked::Run => Trial::new(None, stored),
        Asked::Rollback(before) => {
            let mut trial = Trial::new(before, stored);
            trial.accept_rollback(stored);
            trial
        }
    }
}

/// The failure of an earlier run lasts until this one has ended.
fn verdict_of_run(Live { service, condition }: &Live) -> Option<Result<(), String>> {
    let schedule = service.schedule.as_ref().filter(|schedule| schedule.running_since.is_empty())?;
    Some(match condition.reason {
        ServiceReason::RunFailed if condition.error.is_empty() => {
            Err(format!("its run has {}", schedule.last_result.replace('_', " ")))
        }
        ServiceReason::RunFailed | ServiceReason::NoAddress => Err(condition.error.clone()),
        _ => Ok(()),
    })
}

fn is_of_job(service: &types::Service) -> bool {
    service.spec.mode.replicated_job.is_some() || service.spec.mode.global_job.is_some()
}

/// The number of tasks that are to serve, or to complete.
fn total(Live { service, condition }: &Live) -> u64 {
    let still_to_do = if is_of_job(service) { condition.done } else { 0 };
    count(&service.spec).unwrap_or((condition.expected + still_to_do).max(condition.done))
}

fn overall(live: &Live) -> String {
    let (done, total) = (live.condition.done, total(live));
    if is_of_job(&live.service) {
        return format!("job progress: {done} out of {total} complete");
    }
    let verb = if is_rolled_back(&live.service) { "rolling back update: " } else { "" };
    format!("overall progress: {verb}{done} out of {total} tasks")
}

/// Words a failed verdict as the docker CLI does, where that has one.
fn failure(screen: &mut Screen, Live { service, .. }: &Live, why: &str) -> Result<anyhow::Error> {
    let (name, update) = (&service.spec.name, service.update_status.clone().unwrap_or_default());
    Ok(batch::bare(match update.state.as_str() {
        _ if is_of_job(service) => format!("job failed: {why}"),
        "paused" => format!("service update paused: {}", update.message),
        "rollback_paused" => format!("service rollback paused: {}", update.message),
        "rollback_started" | "rollback_completed" => {
            screen.end(&format!("rollback: {}", update.message))?;
            format!("service update rolled back: see `meshctl service ps {name}`")
        }
        _ => format!("service {name} failed: {why}"),
    }))
}

/// Sleeps until the next poll. On ctrl-C, prints that the operation continues and makes meshctl exit.
fn sleep_or_interrupt(
    client: &Client,
    interrupts: &mut Signal,
    screen: &mut Screen,
    service: &types::Service,
) -> Result<()> {
    if !client.sleep_or_interrupt(interrupts, POLL_INTERVAL) {
        return Ok(());
    }
    let name = &service.spec.name;
    screen.end(&format!("Operation continuing in background. Use `meshctl service ps {name}` to check progress."))?;
    Err(batch::ProgramExit(0).into())
}

/// Progress output: bars on a terminal, plain lines otherwise, nothing with `--quiet`.
enum Screen {
    Quiet,
    Lines { overall: String, last: String, errors: BTreeSet<String> },
    Bars { all: MultiProgress, head: ProgressBar, slots: Vec<ProgressBar> },
}

impl Screen {
    fn new(quiet: bool) -> Self {
        if quiet {
            return Self::Quiet;
        }
        if !std::io::stdout().is_terminal() {
            return Self::Lines { overall: String::new(), last: String::new(), errors: BTreeSet::new() };
        }
        let all = MultiProgress::with_draw_target(indicatif::ProgressDrawTarget::stdout());
        let head = all.add(ProgressBar::no_length().with_style(text_only()));
        Self::Bars { all, head, slots: Vec::new() }
    }

    fn show(&mut self, overall: &str, tasks: &[&types::Task], wanted: u64) -> Result<()> {
        let wanted = usize::try_from(wanted).unwrap_or(usize::MAX);
        if let Self::Lines { overall: printed, errors, .. } = self {
            if printed != overall {
                overall.clone_into(printed);
                to_stdout(|out| Ok(writeln!(out, "{overall}")?))?;
            }
            for error in tasks.iter().map(|task| &task.status.err).filter(|error| !error.is_empty()) {
                if errors.len() < MAX_BARS && errors.insert(error.clone()) {
                    to_stdout(|out| Ok(writeln!(out, "{}", escaped(error, &[]))?))?;
                }
            }
            return Ok(());
        }
        if let Self::Bars { all, slots, .. } = self {
            while slots.len() < wanted.min(MAX_BARS) {
                let bar = all.add(ProgressBar::new(STEPS.len() as u64).with_style(bar()));
                bar.set_prefix(format!("{}/{wanted}: ", slots.len() + 1));
                slots.push(bar);
            }
            let mut wanted: Vec<_> = tasks.iter().filter(|task| task.desired_state != "shutdown").collect();
            wanted.sort_by_key(|task| task.slot);
            for (bar, task) in slots.iter().zip(wanted) {
                let step = STEPS.iter().position(|step| *step == task.status.state).map_or(0, |at| at + 1);
                bar.set_position(step as u64);
                bar.set_message(if task.status.err.is_empty() {
                    task.status.state.clone()
                } else {
                    cut(&task.status.err)
                });
            }
        }
        self.print_line(overall)
    }

    /// Prints a status line unless it repeats the previous line.
    fn print_line(&mut self, text: &str) -> Result<()> {
        match self {
            Self::Quiet => Ok(()),
            Self::Bars { head, .. } => {
                head.set_message(text.to_owned());
                Ok(())
            }
            Self::Lines { last, .. } if last == text => Ok(()),
            Self::Lines { last, .. } => {
                text.clone_into(last);
                to_stdout(|out| Ok(writeln!(out, "{text}")?))
            }
        }
    }

    fn end(&mut self, text: &str) -> Result<()> {
        self.print_line(text)?;
        if let Self::Bars { head, slots, .. } = self {
            slots.iter().for_each(ProgressBar::abandon);
            head.abandon();
        }
        Ok(())
    }
}

/// Errors next to a bar are truncated to this many characters.
const MAX_ERROR: usize = 75;

fn cut(error: &str) -> String {
    escaped(error, &[]).chars().take(MAX_ERROR).collect()
}

fn text_only() -> ProgressStyle {
    ProgressStyle::with_template("{msg}").unwrap_or_else(|_| ProgressStyle::default_bar())
}

fn bar() -> ProgressStyle {
    let style = ProgressStyle::with_template("{prefix}{msg:<12} [{bar:50}]");
    style.unwrap_or_else(|_| ProgressStyle::default_bar()).progress_chars("=> ")
}
