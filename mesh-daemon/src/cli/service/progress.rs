//! Waits until a service is as it should be, and says how far it is.

use std::collections::BTreeSet;
use std::io::{IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

use anyhow::Result;
use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use tokio::signal::unix::Signal;

use super::super::batch;
use super::super::client::{Client, filters, is_not_found};
use super::super::table::to_stdout;
use crate::api::types;

/// Between two looks.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How long tasks must go on running, unless the service says otherwise.
const DEFAULT_MONITOR: Duration = Duration::from_secs(5);

/// Slots that get a bar of their own, and errors that are told where there are no bars.
const MAX_BARS: usize = 20;

/// Steps of a task, in order: a bar is as long as this list.
const STEPS: [&str; 9] =
    ["new", "allocated", "pending", "assigned", "accepted", "preparing", "ready", "starting", "running"];

/// Waits for a service; Ok when it has converged.
pub(in crate::cli) fn wait(client: &Client, id: &str, quiet: bool) -> Result<()> {
    let mut screen = Screen::new(quiet);
    let mut interrupts = client.interrupts()?;
    let mut stable_since: Option<Instant> = None;
    loop {
        let service: types::Service = match client.get(&format!("/services/{id}")) {
            Err(error) if is_not_found(&error) => return Err(batch::bare(format!("service {id} was removed"))),
            other => other?,
        };
        let tasks: Vec<types::Task> =
            client.get(&format!("/tasks{}", filters(&[("service", id), ("_up-to-date", "true")])))?;
        if let Some((done, total)) = job(&service, &tasks) {
            screen.show(&format!("job progress: {done} out of {total} complete"), &tasks, total)?;
            if total > 0 && done >= total {
                return screen.end("job complete");
            }
            sleep_or_interrupt(client, &mut interrupts, &mut screen, &service)?;
            continue;
        }
        let update = service.update_status.clone().unwrap_or_default();
        match update.state.as_str() {
            "paused" => return Err(batch::bare(format!("service update paused: {}", update.message))),
            "rollback_paused" => return Err(batch::bare(format!("service rollback paused: {}", update.message))),
            _ => {}
        }
        let (running, wanted) = count(client, &service, &tasks)?;
        let verb = if update.state.starts_with("rollback") { "rolling back update: " } else { "" };
        screen.show(&format!("overall progress: {verb}{running} out of {wanted} tasks"), &tasks, wanted)?;
        if running < wanted {
            stable_since = None;
        } else {
            let since = *stable_since.get_or_insert_with(Instant::now);
            let monitor = monitor(&service);
            let done =
                since.elapsed() >= monitor || update.state == "completed" || update.state == "rollback_completed";
            if done {
                return screen.end(&format!("verify: Service {} converged", service.spec.name));
            }
            let left = (monitor - since.elapsed()).as_secs() + 1;
            screen.print_line(&format!("verify: Waiting {left} seconds to verify that tasks are stable..."))?;
        }
        sleep_or_interrupt(client, &mut interrupts, &mut screen, &service)?;
    }
}

/// Rests between two looks. Who interrupts is told that the swarm goes on, and meshctl ends.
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
    screen.end(&format!("The swarm goes on with it: meshctl service ps {name} shows how far it is."))?;
    Err(batch::ProgramExit(0).into())
}

fn monitor(service: &types::Service) -> Duration {
    let nanos = service.spec.update_config.as_ref().map_or(0, |update| update.monitor);
    u64::try_from(nanos).ok().filter(|nanos| *nanos > 0).map_or(DEFAULT_MONITOR, Duration::from_nanos)
}

/// Of a job: how many of its tasks have run to their end, and how many are to.
fn job(service: &types::Service, tasks: &[types::Task]) -> Option<(u64, u64)> {
    let iteration = service.job_status.as_ref().map(|status| &status.job_iteration);
    let of_run = || tasks.iter().filter(|task| task.job_iteration.as_ref() == iteration);
    let done = of_run().filter(|task| task.status.state == "complete").count() as u64;
    let mode = &service.spec.mode;
    match (&mode.replicated_job, &mode.global_job) {
        (Some(job), _) => Some((done, job.total_completions.unwrap_or(1))),
        // Its tasks are made all at once; those that failed are replaced.
        (None, Some(_)) => Some((done, of_run().filter(|task| task.desired_state == "complete").count() as u64)),
        (None, None) => None,
    }
}

/// How many run, and how many should.
fn count(client: &Client, service: &types::Service, tasks: &[types::Task]) -> Result<(u64, u64)> {
    let running = tasks.iter().filter(|task| task.status.state == "running" && task.desired_state == "running");
    let running = running.count() as u64;
    let wanted = match &service.spec.mode.replicated {
        Some(replicated) => replicated.replicas.unwrap_or(1),
        None => {
            let nodes: Vec<types::Node> = client.get("/nodes")?;
            let there = |node: &&types::Node| node.status.state != "down";
            let there: Vec<_> = nodes.iter().filter(there).map(|node| &node.id).collect();
            tasks.iter().filter(|task| there.contains(&&task.node_id)).count() as u64
        }
    };
    Ok((running, wanted))
}

/// Bars on a terminal, lines elsewhere, nothing if asked to be quiet.
enum Screen {
    Quiet,
    Lines { overall: String, last: String, wrong: BTreeSet<String> },
    Bars { all: MultiProgress, head: ProgressBar, slots: Vec<ProgressBar> },
}

impl Screen {
    fn new(quiet: bool) -> Self {
        if quiet {
            return Self::Quiet;
        }
        if !std::io::stdout().is_terminal() {
            return Self::Lines { overall: String::new(), last: String::new(), wrong: BTreeSet::new() };
        }
        let all = MultiProgress::with_draw_target(indicatif::ProgressDrawTarget::stdout());
        let head = all.add(ProgressBar::no_length().with_style(text_only()));
        Self::Bars { all, head, slots: Vec::new() }
    }

    fn show(&mut self, overall: &str, tasks: &[types::Task], wanted: u64) -> Result<()> {
        let wanted = usize::try_from(wanted).unwrap_or(usize::MAX);
        if let Self::Lines { overall: said, wrong, .. } = self {
            if said != overall {
                overall.clone_into(said);
                to_stdout(|out| Ok(writeln!(out, "{overall}")?))?;
            }
            for error in tasks.iter().map(|task| &task.status.err).filter(|error| !error.is_empty()) {
                if wrong.len() < MAX_BARS && wrong.insert(error.clone()) {
                    to_stdout(|out| Ok(writeln!(out, "{error}")?))?;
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

    /// One line; the same twice is said once.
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

/// An error beside a bar is cut to this.
const MAX_ERROR: usize = 75;

fn cut(error: &str) -> String {
    error.chars().take(MAX_ERROR).collect()
}

fn text_only() -> ProgressStyle {
    ProgressStyle::with_template("{msg}").unwrap_or_else(|_| ProgressStyle::default_bar())
}

fn bar() -> ProgressStyle {
    let style = ProgressStyle::with_template("{prefix}{msg:<12} [{bar:50}]");
    style.unwrap_or_else(|_| ProgressStyle::default_bar()).progress_chars("=> ")
}
