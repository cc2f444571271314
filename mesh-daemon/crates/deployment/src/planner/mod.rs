//! Decides the next changes of a deployment from its request, its progress and the stack as it is. docs/design/deployments.md has the
//! states and invariants.
//!
//! A driver calls [`Planner::changes`], makes any number of them from the front, and passes each result to [`Planner::record`]. The leader
//! commits those changes and the new [`Progress`] in one transaction.

mod finishing;
mod order;
mod preparing;
mod progress;
mod rolling;
mod rules;
mod step;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mesh_api_types::{
    Condition, DeploymentRequest, DeploymentState, Labels, LineKind, Release, Revision, Service, ServiceSpec,
};

pub use self::order::blocked;
pub use self::preparing::Plan;
use self::progress::Phase;
pub use self::progress::Progress;
pub use self::rules::rule_of;
pub use self::step::Trial;
use self::step::{Stage, Timer, mark};
use crate::spec::{count, is_job, is_rolled_back};

/// The outcome of a revision whose deployment is under way, or was stopped.
pub const UNFINISHED: &str = "unfinished";
/// That of one whose services all have their spec, and no verdict yet.
pub const SUBMITTED: &str = "submitted";
/// That of one whose services have converged.
pub const SUCCEEDED: &str = "succeeded";
/// That of one with a service that has not.
pub const FAILED: &str = "failed";
/// The description of a revision that has the services of a file.
pub const DEPLOYED: &str = "deploy";
/// The description of a revision that has what ran before a deployment, if no other has that.
pub const FOUND: &str = "as found";

/// What a deployment sees of the swarm.
#[derive(Default)]
pub struct World {
    /// The services of the stack, by name.
    pub services: BTreeMap<String, Live>,
    /// The rules of networks, by name.
    pub rules: BTreeMap<String, Labels>,
    /// The names of all services of the swarm.
    pub names: Vec<String>,
}

/// A service as it is.
pub struct Live {
    /// The service.
    pub service: Arc<Service>,
    /// Its condition.
    pub condition: Condition,
}

impl World {
    fn spec(&self, name: &str) -> Option<&ServiceSpec> {
        self.services.get(name).map(|it| &it.service.spec)
    }

    /// The specs of the stack.
    pub fn specs(&self) -> Vec<ServiceSpec> {
        self.services.values().map(|it| it.service.spec.clone()).collect()
    }

    fn has_converged(&self, name: &str) -> bool {
        self.services.get(name).is_some_and(|it| it.condition.state.has_converged())
    }
}

/// A write that a deployment needs.
#[derive(Debug)]
pub enum Change {
    /// Appends a revision.
    Record(Revision),
    /// Sets the outcome of a revision.
    Conclude(u64, &'static str),
    /// Updates the service that the [`World`] has under that name, at that version, or else creates it. It may have registry credentials.
    Put(Box<ServiceSpec>, Purpose, Option<String>),
    /// Writes nothing: this service has its spec.
    Keep(String),
    /// Removes a service.
    Remove(String),
    /// Replaces the rule of a network.
    Relabel(String, Labels),
}

/// Why a service is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// It gets the spec of the release.
    Release,
    /// The same in a rollback, which follows its `rollback_config`.
    Rollback,
    /// It has that spec, and only gets credentials.
    Credentials,
    /// It joins a new network beforehand.
    Join,
    /// It gets a rule before its turn.
    Rule,
    /// It gets its final rule. That counts as a part of its last update, which `service rollback` then undoes.
    FinalRule,
    /// It gives up ports for another service.
    Ports,
}

impl Change {
    fn key(&self) -> String {
        match self {
            Self::Record(_) | Self::Conclude(..) => "revision".to_owned(),
            Self::Put(spec, purpose, _) => format!("{purpose:?} {}", spec.name),
            Self::Keep(name) | Self::Remove(name) => name.clone(),
            Self::Relabel(name, _) => format!("network {name}"),
        }
    }
}

/// What a change has brought.
#[derive(Default)]
pub struct Applied {
    /// The service, as it was stored.
    pub service: Option<Service>,
    /// The number of the new revision.
    pub revision: Option<u64>,
    /// What the daemon warns of.
    pub warnings: Vec<String>,
}

/// What a driver remembers between two looks. Its loss only delays the deployment.
#[derive(Default)]
pub struct Timers {
    services: BTreeMap<String, Timer>,
    /// The phase that these belong to, and since when it has waited for what is not a service's start.
    phase: Phase,
    held_since: Option<Duration>,
}

impl Timers {
    fn held(&mut self, now: Duration) -> Duration {
        now.saturating_sub(*self.held_since.get_or_insert(now))
    }
}

/// One look at a deployment.
pub struct Planner<'a> {
    /// The stack's name.
    pub stack: &'a str,
    /// What was submitted.
    pub request: &'a DeploymentRequest,
    /// The swarm.
    pub world: &'a World,
    /// What the driver has to store.
    pub progress: &'a mut Progress,
}

/// The changes of a phase, which may be none yet. None once the deployment has entered another.
type Turn = Option<Vec<Change>>;

impl<'a> Planner<'a> {
    /// Advances as far as that needs no write, and returns the writes that are due. `now` is any monotonic time.
    pub fn changes(&mut self, timers: &mut Timers, now: Duration) -> Vec<Change> {
        self.notice_others(timers);
        // Each round enters a later phase, and there are two passes at most.
        loop {
            let phase = self.progress.pass.phase;
            if timers.phase != phase {
                *timers = Timers { phase, ..Timers::default() };
            }
            let turn = match phase {
                Phase::Queued => self.begin(),
                Phase::Recording => self.once(self.recording(), Phase::Joining),
                Phase::Joining => self.join(timers, now),
                Phase::Widening => self.once(self.widening(), Phase::Rolling),
                Phase::Rolling => self.roll(timers, now),
                Phase::Settling => self.once(self.settling(Some(SUBMITTED)), Phase::Verifying),
                Phase::Verifying => self.verify(timers, now),
                Phase::Finishing(end) => self.finish(end),
                Phase::Turning => self.turn(timers, now),
                Phase::Ended(_) => Some(Vec::new()),
            };
            if let Some(changes) = turn {
                return changes;
            }
        }
    }

    /// Notes the result of a change. The error is the daemon's refusal, after which the other changes are void.
    pub fn record(&mut self, change: &Change, result: Result<Applied, String>) {
        if self.progress.pass.phase != Phase::Rolling {
            self.progress.pass.done.insert(change.key());
        }
        if let Some(text) = self.announcement(change) {
            self.progress.say(LineKind::Step, text);
        }
        let applied = match result {
            Ok(applied) => applied,
            Err(why) => return self.record_refusal(change, &why),
        };
        let pass = &mut self.progress.pass;
        if let Some(service) = &applied.service
            && let Some(step) = pass.steps.get_mut(&service.spec.name)
        {
            step.mark = mark(service);
        }
        match change {
            Change::Record(_) => (pass.revision, pass.outcome) = (applied.revision, UNFINISHED.to_owned()),
            Change::Conclude(_, outcome) => (*outcome).clone_into(&mut pass.outcome),
            Change::Put(spec, purpose @ (Purpose::Release | Purpose::Rollback | Purpose::Credentials), _) => {
                self.submit(&spec.name, *purpose, applied.service.as_ref())
            }
            Change::Keep(name) => self.submit(name, Purpose::Credentials, None),
            Change::Put(spec, Purpose::Join, _) => {
                if let Some((_, step)) = pass.joins.get_mut(&spec.name) {
                    step.begin(Stage::Awaited, self.world.services.get(&spec.name));
                }
            }
            Change::Remove(name) => drop(pass.pruned.remove(name)),
            Change::Put(_, Purpose::Rule | Purpose::FinalRule | Purpose::Ports, _) | Change::Relabel(..) => {}
        }
        applied.warnings.into_iter().for_each(|warning| self.progress.warn(warning));
    }

    /// The names that a rule may have although there is no such service yet, or any more.
    pub fn names(&self) -> Vec<String> {
        self.progress.pass.steps.keys().chain(&self.progress.pass.lingering).cloned().collect()
    }

    fn release(&self) -> &'a Release {
        self.request.fallback.as_ref().filter(|_| self.progress.undone.is_some()).unwrap_or(&self.request.release)
    }

    /// The rules that networks are to have.
    fn rules(&self) -> &BTreeMap<String, Labels> {
        self.progress.undone.as_ref().map_or(&self.request.release.rules, |undone| &undone.rules)
    }

    fn timeout(&self) -> Duration {
        Duration::from_secs(self.request.timeout_seconds)
    }

    fn is_awaited(&self, name: &str) -> bool {
        self.release().dependencies.values().flatten().any(|it| it.is_awaited && it.service == name)
    }

    fn enter(&mut self, phase: Phase) -> Turn {
        self.progress.enter(phase);
        None
    }

    /// Those changes that the phase has not made. Without any, the `next` phase begins.
    fn once(&mut self, mut changes: Vec<Change>, next: Phase) -> Turn {
        changes.retain(|change| !self.progress.pass.done.contains(&change.key()));
        if changes.is_empty() { self.enter(next) } else { Some(changes) }
    }

    /// The last writer wins: a deployment ends when another client creates, removes or gives a new container to one of its services.
    fn notice_others(&mut self, timers: &mut Timers) {
        let is_foreign = |(name, step): &(&String, &step::Step)| {
            let Some(Live { service, .. }) = self.world.services.get(*name) else { return !step.mark.is_empty() };
            let timer = timers.services.entry((*name).clone()).or_default();
            // A rollback is a failure of the service instead.
            let is_own =
                timer.version == service.version.index || is_rolled_back(service) || mark(service) == step.mark;
            timer.version = if is_own { service.version.index } else { 0 };
            !is_own
        };
        if let Some((name, _)) = self.progress.pass.steps.iter().find(is_foreign) {
            let verb = if self.world.services.contains_key(name) { "changed" } else { "removed" };
            let why = format!("service {name} was {verb} by another client during this deployment");
            self.progress.stop(DeploymentState::Superseded, &why);
        }
    }

    /// `stored` is the service after the write, if there was one.
    fn submit(&mut self, name: &str, purpose: Purpose, stored: Option<&Service>) {
        let stage = if self.is_awaited(name) { Stage::Awaited } else { Stage::Submitted };
        // Others wait for what the file asks for, whichever count the service keeps.
        let own = self.release().services.get(name).filter(|_| stage == Stage::Awaited);
        let spec = own.or(stored.map(|service| &service.spec)).or(self.world.spec(name));
        if let Some(step) = self.progress.pass.steps.get_mut(name) {
            step.begin(stage, self.world.services.get(name));
            step.is_changed = purpose != Purpose::Credentials;
            step.count = spec.and_then(count).unwrap_or_default();
            stored.into_iter().for_each(|service| step.accept_rollback(service));
        }
    }

    fn announcement(&self, change: &Change) -> Option<String> {
        let of_service = |verb: &str, name: &str| match self.world.services.get(name) {
            Some(before) => format!("{verb} service {name} (id: {})", before.service.id),
            None => format!("Creating service {name}"),
        };
        Some(match change {
            Change::Record(_) | Change::Conclude(..) => return None,
            Change::Put(spec, Purpose::Release | Purpose::Rollback | Purpose::Join, _) => {
                of_service("Updating", &spec.name)
            }
            Change::Put(spec, Purpose::Credentials, _) => of_service("Unchanged", &spec.name),
            Change::Keep(name) => of_service("Unchanged", name),
            Change::Put(spec, Purpose::Rule | Purpose::FinalRule, _) => {
                format!("Updating the rule of service {}", spec.name)
            }
            Change::Put(spec, Purpose::Ports, _) => format!("Releasing ports of service {}", spec.name),
            Change::Remove(name) => format!("Removing service {name}"),
            Change::Relabel(name, _) => format!("Updating network {name}"),
        })
    }

    fn record_refusal(&mut self, change: &Change, why: &str) {
        let action = match change {
            // A swarm that refuses a revision still gets its deployment.
            Change::Record(_) => {
                return self.progress.warn(format!("No revision of stack {} is kept: {why}", self.stack));
            }
            Change::Conclude(..) => return self.progress.warn(format!("record the outcome: {why}")),
            Change::Put(spec, ..) if self.world.services.contains_key(&spec.name) => {
                format!("update service {}", spec.name)
            }
            Change::Put(spec, ..) => format!("create service {}", spec.name),
            Change::Keep(name) | Change::Remove(name) => format!("remove service {name}"),
            Change::Relabel(name, _) => format!("update network {name}"),
        };
        let text = format!("failed to {action}: {why}");
        let Phase::Finishing(end) = &mut self.progress.pass.phase else {
            return self.progress.abort(DeploymentState::Failed, text, "");
        };
        if *end == DeploymentState::Succeeded {
            *end = DeploymentState::Failed;
        }
        self.progress.warn(text);
    }
}

/// The specs that a release submits. A rollback runs no job.
fn submitted(release: &Release) -> impl Iterator<Item = &ServiceSpec> {
    release.services.values().filter(|spec| release.returns_to.is_none() || !is_job(spec))
}
