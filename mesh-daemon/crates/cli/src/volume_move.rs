//! `meshctl volume move`: submits a move and watches it. The leader carries it out.

use std::io::IsTerminal as _;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use mesh_api_types::{MoveState, ServiceState, VolumeMove};
use mesh_deployment::planner::Live;
use tokio::signal::unix::Signal;

use super::batch::ProgramExit;
use super::client::{Client, escape, is_refusal};
use super::columns::{line, warn};
use super::conditions;
use super::formatter::decimal;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The time between two lines of progress without a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(5);
/// How long the daemon may be unreachable or without a leader.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the nodes get to tidy up, before the command ends without that.
const TIDY_TIMEOUT: Duration = Duration::from_secs(10);
/// What a shell reports after SIGINT.
const INTERRUPTED: u8 = 130;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Volume name.
    name: String,
    /// The node that gets the volume.
    #[arg(long, value_name = "NODE", required_unless_present = "cancel")]
    to: Option<String>,
    /// The node that has it, if several do.
    #[arg(long, value_name = "NODE")]
    from: Option<String>,
    /// End the volume's move. Its tasks run on, or start again, where they were.
    #[arg(long, conflicts_with = "to")]
    cancel: bool,
}

pub(super) fn run(client: &Client, Args { name, to, from, cancel }: &Args) -> Result<()> {
    if !cancel {
        return Mover::new(client)?.watch(submit(client, name, from.as_deref(), to.as_deref())?);
    }
    let is_meant = |it: &VolumeMove| it.volumes.contains(name) && from.as_ref().is_none_or(|from| *from == it.from);
    let all = client.get::<Vec<VolumeMove>>("/mesh/volume-moves")?;
    let open = all.into_iter().filter(is_meant).find(|it| it.state < MoveState::Moved);
    let path = format!("/mesh/volume-moves/{}", open.with_context(|| format!("volume {name} is not being moved"))?.id);
    client.post_raw(&format!("{path}/cancel"))?;
    let VolumeMove { state, from, to, .. } = client.get(&path)?;
    ensure!(state == MoveState::Failed, "volume {name} has moved to node {to} already");
    line(format!("Volume {name} stays on node {from}"))
}

/// Without a target the leader chooses one.
pub(super) fn submit(client: &Client, name: &str, from: Option<&str>, to: Option<&str>) -> Result<VolumeMove> {
    let nodes =
        [("from", from), ("to", to)].into_iter().filter_map(|(key, node)| Some(format!("{key}={}", escape(node?))));
    client.post(&format!("/mesh/volumes/{}/move?{}", escape(name), Vec::from_iter(nodes).join("&")), &())
}

pub(super) struct Mover<'a> {
    client: &'a Client,
    interrupts: Signal,
}

impl<'a> Mover<'a> {
    pub(super) fn new(client: &'a Client) -> Result<Self> {
        Ok(Self { client, interrupts: client.interrupts()? })
    }

    /// Prints a move until it has failed, or its services run again.
    pub(super) fn watch(&mut self, mut it: VolumeMove) -> Result<()> {
        let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::stdout());
        bar.set_style(ProgressStyle::with_template("{msg}")?);
        let (name, mut shown, mut printed_at, mut ended_at) = (it.volumes.join(", "), None, Instant::now(), None);
        while !it.is_tidy && ended_at.is_none_or(|at: Instant| at.elapsed() < TIDY_TIMEOUT) {
            let stage = Some((it.state, it.error.clone())).filter(|_| it.state < MoveState::Moved);
            if stage.is_some() && shown != stage {
                bar.suspend(|| line(headline(&name, &it)))?;
                shown = stage;
            }
            let progress = progress(&it);
            if progress.is_some() && !std::io::stdout().is_terminal() && printed_at.elapsed() >= LINE_INTERVAL {
                printed_at = Instant::now();
                progress.clone().map_or(Ok(()), line)?;
            }
            bar.set_message(progress.unwrap_or_default());
            ended_at = ended_at.or((it.state >= MoveState::Moved).then(Instant::now));
            it = self.next(&it, |client| client.get(&format!("/mesh/volume-moves/{}", it.id)))?;
        }
        bar.finish_and_clear();
        ensure!(it.state == MoveState::Moved, "volume {name} stays on node {}: {}", it.from, it.error);
        let (old, from) = (it.old_copies.join(" "), &it.from);
        line(format!("Volume {name} is on node {}", it.to))?;
        if it.is_tidy && it.error.is_empty() {
            line(format!("Its old copy stays until you run `meshctl volume rm --node {from} {old}`"))?;
        } else {
            warn(&format!("WARNING: node {from} has yet to rename its old copy to {old}: {}", it.error));
        }
        self.until_running(&it)
    }

    /// The tasks are given no time limit, because a database may recover for long.
    fn until_running(&mut self, it: &VolumeMove) -> Result<()> {
        let before = conditions::list(self.client, None)?;
        let crash = |id: &String| before.iter().find(|it| it.service.id == *id).map(|it| &it.condition.last_crash);
        let mut all = conditions::list(self.client, None)?;
        loop {
            all.retain(|live| it.services.contains(&live.service.id) && !runs(live));
            for live in &all {
                let has_crashed = crash(&live.service.id) != Some(&live.condition.last_crash);
                if has_crashed
                    || live.condition.is_paused
                    || live.condition.state >= ServiceState::Degraded && is_lasting(live)
                {
                    let name = &live.service.spec.name;
                    bail!(
                        "service {name} has not converged since: {}; see `meshctl service ps {name}`",
                        live.condition.error
                    );
                }
            }
            if all.is_empty() {
                return Ok(());
            }
            all = self.next(it, |client| conditions::list(client, None))?;
        }
    }

    /// Pauses, and repeats a request until the daemon answers it.
    fn next<T>(&mut self, it: &VolumeMove, request: impl Fn(&Client) -> Result<T>) -> Result<T> {
        let (name, begun) = (it.volumes.first().map_or("", String::as_str), Instant::now());
        let advice =
            format!("The move goes on: repeat the command to watch it, or run `meshctl volume move {name} --cancel`");
        loop {
            if self.client.sleep_or_interrupt(&mut self.interrupts, POLL_INTERVAL.max(begun.elapsed() / 4)) {
                warn(&advice);
                return Err(ProgramExit(INTERRUPTED).into());
            }
            match request(self.client) {
                Err(error) if !is_refusal(&error) && begun.elapsed() < RECONNECT_TIMEOUT => {}
                answer => return answer.inspect_err(|_| warn(&advice)),
            }
        }
    }
}

/// Crashes from before the move keep a service from converging for a minute after its start.
fn runs(Live { condition, .. }: &Live) -> bool {
    let has_crashed = condition.reason == mesh_api_types::ServiceReason::CrashLoop;
    condition.state.has_converged() || has_crashed && condition.done >= condition.expected
}

/// A task that waits for the move, or for its predecessor, is no failure. Nor is a crash from before.
fn is_lasting(live: &Live) -> bool {
    use mesh_api_types::ServiceReason::{GivenUp, HomeAway, NoNode, Stalled};
    matches!(live.condition.reason, GivenUp | HomeAway | NoNode | Stalled)
}

fn headline(name: &str, it: &VolumeMove) -> String {
    match it.state {
        MoveState::Queued => format!("Waiting to move volume {name}"),
        MoveState::Copying if it.error.is_empty() => {
            format!("Copying volume {name} from node {} to node {}", it.from, it.to)
        }
        MoveState::Copying => format!("Copying again, after an interruption: {}", it.error),
        MoveState::Stopping => "Stopping its tasks".to_owned(),
        MoveState::Syncing | MoveState::Moved | MoveState::Failed => "Copying what has changed".to_owned(),
    }
}

fn progress(it: &VolumeMove) -> Option<String> {
    let is_copying = matches!(it.state, MoveState::Copying | MoveState::Syncing);
    let seconds =
        it.total_bytes.saturating_sub(it.done_bytes).checked_div(it.bytes_per_second).filter(|_| is_copying)?;
    let [done, total, rate] = [it.done_bytes.min(it.total_bytes), it.total_bytes, it.bytes_per_second].map(decimal);
    Some(format!("pass {}: {done} of {total}, {rate}/s, {}:{:02} left", it.pass, seconds / 60, seconds % 60))
}
