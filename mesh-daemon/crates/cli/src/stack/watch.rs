//! Prints the log of a deployment until its end, and `meshctl stack watch` and `cancel`. Nothing here decides on a deployment.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use tokio::signal::unix::Signal;

use super::super::batch::{self, ProgramExit};
use super::super::client::{Client, is_not_found, is_refusal};
use super::super::columns::{line, warn};
use super::super::task::log_tail;
use super::passwords::Passwords;
use crate::types::{Deployment, DeploymentLine, DeploymentState, LineKind, word};

/// The least and the longest time between two looks. It grows with the time since the last news.
const POLL_INTERVAL: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(200));
/// How long the daemon may be unreachable or without a leader, as while it restarts.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);
/// What a shell reports after SIGINT.
const INTERRUPTED: u8 = 130;
/// The lines that are shown of a task that has failed.
const LOG_LINES: usize = 10;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Audience {
    /// It leaves once all services have their spec.
    Detached,
    Quiet,
    Watching,
}

pub(super) struct Watcher<'a> {
    client: &'a Client,
    stack: &'a str,
    audience: Audience,
    interrupts: Signal,
    pub(super) passwords: Passwords,
    /// The lines of the log that it has had.
    pub(super) seen: usize,
    waits: Vec<DeploymentLine>,
    news_at: Instant,
}

/// `stack watch`.
pub(super) fn last(client: &Client, stack: &str) -> Result<()> {
    let id = find(client, stack)?.id;
    Watcher::new(client, stack, Audience::Watching)?.follow(&id)
}

/// `stack cancel`.
pub(super) fn cancel(client: &Client, stack: &str) -> Result<()> {
    let Deployment { id, state, .. } = find(client, stack)?;
    ensure!(!state.is_final(), "stack {stack} has no deployment under way: the last has ended as {}", word(state));
    let (path, mut watcher) = (format!("/mesh/deployments/{id}"), Watcher::new(client, stack, Audience::Quiet)?);
    watcher.seen = client.get::<Deployment>(&path)?.log.len();
    client.post_raw(&format!("{path}/cancel"))?;
    watcher.until_end(&id)?;
    line(format!(
        "Updates and jobs that have begun go on: `meshctl stack rollback {stack}` returns to the former revision"
    ))
}

fn find(client: &Client, stack: &str) -> Result<Deployment> {
    let all: Vec<Deployment> = client.get("/mesh/deployments")?;
    all.into_iter()
        .find(|it| it.stack == stack)
        .with_context(|| format!("stack {stack} has no deployment: `meshctl stack deploy` makes one"))
}

/// Ends meshctl after ctrl-C.
pub(super) fn interrupted(text: &str) -> anyhow::Error {
    warn(text);
    ProgramExit(INTERRUPTED).into()
}

/// The log has given the cause.
pub(super) fn exit(has_succeeded: bool) -> Result<()> {
    if has_succeeded { Ok(()) } else { Err(ProgramExit(1).into()) }
}

impl<'a> Watcher<'a> {
    pub(super) fn new(client: &'a Client, stack: &'a str, audience: Audience) -> Result<Self> {
        let (interrupts, passwords) = (client.interrupts()?, Passwords::default());
        Ok(Self { client, stack, audience, interrupts, passwords, seen: 0, waits: Vec::new(), news_at: Instant::now() })
    }

    /// Repeats a request until the daemon answers it. None after ctrl-C.
    pub(super) fn persist<T>(&mut self, request: impl Fn() -> Result<T>) -> Option<Result<T>> {
        let mut failed_at = None;
        loop {
            match request() {
                Err(error)
                    if !is_refusal(&error)
                        && failed_at.get_or_insert_with(Instant::now).elapsed() < RECONNECT_TIMEOUT => {}
                answer => return Some(answer),
            }
            if self.client.sleep_or_interrupt(&mut self.interrupts, RECONNECT_INTERVAL) {
                return None;
            }
        }
    }

    /// Waits for the next look, and at least as long as the one that has `begun` then. Returns whether the user has pressed ctrl-C.
    pub(super) fn pause(&mut self, begun: Instant) -> bool {
        let time = (self.news_at.elapsed() / 4).clamp(POLL_INTERVAL.0, POLL_INTERVAL.1);
        self.client.sleep_or_interrupt(&mut self.interrupts, time.max(begun.elapsed().min(RECONNECT_INTERVAL)))
    }

    /// Watches a deployment that the leader drives.
    pub(super) fn follow(&mut self, id: &str) -> Result<()> {
        exit(self.until_end(id)?)
    }

    fn until_end(&mut self, id: &str) -> Result<bool> {
        let (client, stack) = (self.client, self.stack);
        let advice = format!(
            "The deployment goes on in the swarm: `meshctl stack watch {stack}` shows it again, and `meshctl stack cancel {stack}` stops it"
        );
        loop {
            let (begun, path) = (Instant::now(), format!("/mesh/deployments/{id}?from={}", self.seen));
            let report = match self.persist(|| client.get(&path)).ok_or_else(|| interrupted(&advice))? {
                Err(error) if is_not_found(&error) => {
                    return Err(batch::bare(format!("Stack {stack} was removed during this deployment")));
                }
                answer => answer.map_err(|error| {
                    batch::bare(format!("{error:#}\nThe outcome for stack {stack} is unknown. {advice}"))
                })?,
            };
            if let Some(has_succeeded) = self.show(report)? {
                return Ok(has_succeeded);
            }
            if self.pause(begun) {
                return Err(interrupted(&advice));
            }
        }
    }

    /// Prints what is new. Returns whether the deployment has succeeded, once this audience has seen enough.
    pub(super) fn show(&mut self, report: Deployment) -> Result<Option<bool>> {
        let last = report.submitted_at.filter(|_| self.audience == Audience::Detached);
        for entry in report.log.iter().take(last.map_or(usize::MAX, |last| last.saturating_sub(self.seen))) {
            self.print(entry)?;
            (self.seen, self.news_at) = (self.seen + 1, Instant::now());
        }
        report.waits.iter().filter(|it| !self.waits.contains(it)).try_for_each(|it| self.print(it))?;
        self.waits = report.waits;
        ensure!(
            report.state != DeploymentState::Paused,
            "the deployment is paused, because the swarm was restored: deploy again, or run `meshctl stack cancel {}`",
            self.stack
        );
        Ok(last.map(|_| true).or(report.state.is_final().then_some(report.state == DeploymentState::Succeeded)))
    }

    fn print(&self, entry: &DeploymentLine) -> Result<()> {
        match (entry.kind, self.audience) {
            (LineKind::Step, _) | (LineKind::Progress, Audience::Watching) => {
                line(self.passwords.hide_in(&entry.text))?
            }
            (LineKind::Warning, _)
            | (LineKind::Verdict, Audience::Quiet)
            | (LineKind::Verdict | LineKind::Success, Audience::Watching) => {
                warn(
                    &self
                        .passwords
                        .hide_in(&(entry.text.clone() + &self.output_of(&entry.task_id).unwrap_or_default())),
                );
            }
            (LineKind::Progress | LineKind::Verdict | LineKind::Success, _) => {}
        }
        Ok(())
    }

    /// The last lines of a task, if they can be read.
    fn output_of(&self, id: &str) -> Option<String> {
        let task = self.client.get(&format!("/tasks/{}", Some(id).filter(|id| !id.is_empty())?)).ok()?;
        let log = log_tail(self.client, &task, LOG_LINES).ok()?;
        Some(String::from_utf8_lossy(&log).lines().map(|line| format!("\n    | {line}")).collect())
    }
}
