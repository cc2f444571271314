//! What is stored of a deployment besides its request, and how clients see that.

use std::collections::{BTreeMap, BTreeSet};

use mesh_api_types::{Deployment, DeploymentLine, DeploymentState, Labels, LineKind, NetworkAttachmentConfig};
use serde::{Deserialize, Serialize};

use super::World;
use super::step::{Stage, Step};

/// A longer line is cut.
const MAX_LINE_BYTES: usize = 4096;
/// Above this the log takes only warnings, and above twice this only the verdict.
const MAX_LOG_BYTES: usize = 192 << 10;

/// How far a deployment has come.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Progress {
    pub(super) pass: Pass,
    /// Set once the pass is the rollback of the first.
    pub(super) undone: Option<Undone>,
    /// Whether it was told to stop, after which it begins no rollback.
    pub(super) is_stopped: bool,
    pub(super) submitted_at: Option<usize>,
    /// The services that keep the release after its failure.
    pub(super) left: Vec<String>,
    pub(super) log: Vec<DeploymentLine>,
    log_bytes: usize,
}

/// The way to one release.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Pass {
    pub(super) phase: Phase,
    /// The changes that this phase has made or tried. It makes each once, so it does not fight with a user.
    pub(super) done: BTreeSet<String>,
    pub(super) revision: Option<u64>,
    /// The revision's outcome so far.
    pub(super) outcome: String,
    pub(super) steps: BTreeMap<String, Step>,
    /// The services that first join a new network, with all their networks meanwhile.
    pub(super) joins: BTreeMap<String, (Vec<NetworkAttachmentConfig>, Step)>,
    /// The services that are yet to be removed.
    pub(super) pruned: BTreeSet<String>,
    /// Those that rules go on allowing.
    pub(super) lingering: Vec<String>,
    /// The published ports that go to another service.
    pub(super) moving_ports: BTreeSet<String>,
    /// The former rules of the networks whose rule changes.
    pub(super) rules: BTreeMap<String, Labels>,
}

/// What a rollback keeps of the pass that has failed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Undone {
    pub(super) revision: u64,
    pub(super) rules: BTreeMap<String, Labels>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Phase {
    #[default]
    Queued,
    Recording,
    Joining,
    Widening,
    Rolling,
    /// Sets the final rules before a detached client returns.
    Settling,
    Verifying,
    /// Every way to an end leads through this.
    Finishing(DeploymentState),
    /// Between a failure and its rollback.
    Turning,
    Ended(DeploymentState),
}

impl Progress {
    /// Its state. Only the driver knows whether it is paused.
    pub fn state(&self) -> DeploymentState {
        match self.pass.phase {
            Phase::Ended(state) => state,
            Phase::Finishing(_) if self.is_stopped || self.undone.is_none() => DeploymentState::Finishing,
            _ if self.undone.is_some() => DeploymentState::RollingBack,
            Phase::Turning | Phase::Finishing(_) => DeploymentState::RollingBack,
            Phase::Queued => DeploymentState::Queued,
            Phase::Recording | Phase::Joining | Phase::Widening => DeploymentState::Preparing,
            Phase::Rolling | Phase::Settling => DeploymentState::Rolling,
            Phase::Verifying => DeploymentState::Verifying,
        }
    }

    /// Whether [`Self::stop`] has been called.
    pub fn is_stopped(&self) -> bool {
        self.is_stopped
    }

    /// Lets it submit nothing more. It tidies up, and ends in this state unless it has its verdict.
    pub fn stop(&mut self, end: DeploymentState, why: &str) {
        self.is_stopped = true;
        self.abort(end, why.to_owned(), "");
    }

    /// `task` tells more of the cause.
    pub(super) fn abort(&mut self, end: DeploymentState, why: String, task: &str) {
        if matches!(self.pass.phase, Phase::Finishing(_) | Phase::Ended(_)) {
            return;
        }
        self.say_of(LineKind::Warning, why, task);
        let pending = self.pending().join(", ");
        if !pending.is_empty() {
            self.warn(format!("Not deployed: {pending}"));
        }
        self.enter(Phase::Finishing(end));
    }

    pub(super) fn enter(&mut self, phase: Phase) {
        self.pass.phase = phase;
        self.pass.done.clear();
    }

    fn pending(&self) -> Vec<String> {
        self.pass.steps.iter().filter(|(_, it)| it.stage == Stage::Pending).map(|(name, _)| name.clone()).collect()
    }

    /// Adds a warning to its log.
    pub fn warn(&mut self, text: String) {
        self.say(LineKind::Warning, text);
    }

    pub(super) fn say(&mut self, kind: LineKind, text: String) {
        self.say_of(kind, text, "");
    }

    pub(super) fn say_of(&mut self, kind: LineKind, mut text: String, task: &str) {
        let room = match kind {
            LineKind::Step | LineKind::Progress => MAX_LOG_BYTES,
            LineKind::Warning => 2 * MAX_LOG_BYTES,
            LineKind::Success | LineKind::Verdict => usize::MAX,
        };
        if self.log_bytes < room {
            text.truncate(text.floor_char_boundary(MAX_LINE_BYTES));
            self.log_bytes += text.len();
            if self.log_bytes >= room {
                text += "\n(the deployment's log is full: further lines like this are left out)";
            }
            self.log.push(DeploymentLine { kind, text, task_id: task.to_owned(), ..DeploymentLine::default() });
        }
    }

    /// What a list shows.
    pub fn summary(&self) -> Deployment {
        Deployment {
            state: self.state(),
            revision: self.undone.as_ref().map(|it| it.revision).or(self.pass.revision),
            services: self.pass.steps.len(),
            converged: self.pass.steps.values().filter(|it| it.stage == Stage::Converged).count(),
            pending: self.pending(),
            left: self.left.clone(),
            submitted_at: self.submitted_at,
            ..Deployment::default()
        }
    }

    /// What a client gets that has seen `from` lines.
    pub fn report(&self, world: &World, from: usize) -> Deployment {
        let joins = self.pass.joins.iter().map(|(name, (_, step))| (name, step));
        let wait = |(name, step): (&String, &Step)| {
            let live = world.services.get(name)?;
            let (kind, text) = match (step.stage, self.pass.phase) {
                (Stage::Awaited, Phase::Joining | Phase::Rolling) if !live.condition.state.has_converged() => {
                    (LineKind::Step, format!("Waiting for service {name}{}", step.error(live)))
                }
                (Stage::Submitted, Phase::Verifying) => (LineKind::Progress, format!("{name}: {}", step.status(live))),
                _ => return None,
            };
            Some(DeploymentLine { kind, text, ..DeploymentLine::default() })
        };
        let waits = joins.chain(&self.pass.steps).filter_map(wait).collect();
        Deployment { log: self.log.iter().skip(from).cloned().collect(), waits, ..self.summary() }
    }
}
