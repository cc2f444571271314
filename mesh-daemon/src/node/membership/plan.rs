//! Derives the steps towards an intent. Pure: every order that a crash depends on is in this file.
//!
//! Each step is atomic and may be repeated.

use super::intent::Intent;
use crate::model::node::Role;

/// A file of the swarm directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum File {
    Keys,
    Roots,
    Settings,
    Log,
    Assignments,
}

impl File {
    /// In the order of their installation. Staged keys mean that nothing has been installed yet.
    pub(super) const ALL: [Self; 5] = [Self::Keys, Self::Roots, Self::Settings, Self::Log, Self::Assignments];
}

/// What the swarm directory has.
#[derive(Debug)]
pub(crate) struct Listing {
    pub(super) has_keys: bool,
    pub(super) has_log: bool,
    /// The files that a command has prepared; None without their directory.
    pub(super) staged: Option<Vec<File>>,
    /// Whether an earlier version was interrupted in a restore.
    pub(super) has_quarantine: bool,
}

/// What the daemon runs.
#[derive(Debug)]
pub(crate) enum Daemon {
    /// Nothing, and it may start.
    Stopped,
    /// Nothing, until it is unlocked or a fault has passed.
    Waiting,
    Member(MemberFacts),
}

/// What a running member knows.
#[derive(Clone, Debug)]
pub(crate) struct MemberFacts {
    /// The role in its certificate.
    pub(crate) certificate: Role,
    /// Its role and Raft id according to the leader; None until that has told it.
    pub(crate) record: Option<(Role, Option<u64>)>,
    pub(crate) session: Session,
    pub(crate) is_dismissed: bool,
    /// The Raft id in its settings.
    pub(crate) raft_id: Option<u64>,
    pub(crate) manager: ManagerState,
    pub(crate) resignation: Resignation,
    pub(crate) has_backups: bool,
    pub(crate) is_sealed: bool,
    pub(crate) has_old_keys: bool,
    /// Some while the manager has a current view of the swarm that has not been acted on.
    pub(crate) autolock: Option<Autolock>,
}

/// How the leader has answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Session {
    None,
    Open,
    RemovedByUser,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ManagerState {
    Stopped,
    /// It has failed to start, and is not due for another attempt.
    Faulty,
    Running,
}

/// The attempt of a manager to give up its vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Resignation {
    Due,
    Running,
    Failed,
    Done,
}

/// The swarm's unlock key, compared with that of the key file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Autolock {
    Applied,
    /// The swarm has a key, and the file another or none.
    NewKey,
    Disabled,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    File(FileStep),
    Node(NodeStep),
    Role(RoleStep),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileStep {
    Store(Intent),
    /// Moves a staged file into place.
    Install(File),
    Remove(File),
    RemoveStaged,
    RollBackQuarantine,
    RemoveQuarantine,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NodeStep {
    /// Starts the member from the files, unless they are locked.
    Resume,
    /// Stops the member and drops its keys. Containers and data path go on.
    Stop,
    /// The same, and tells the peers not to wait for it.
    Depart,
    /// Stops and removes all containers, and the data path.
    RemoveWorkloads,
    /// Makes the agent stop its tasks.
    Dismiss,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RoleStep {
    StartManager(u64),
    StopManager,
    SaveRaftId(Option<u64>),
    /// Begins an attempt to give up the vote.
    Resign,
    /// Writes a backup if one is due, and is done with the view.
    BackUp,
    /// And the blobs of pushed images.
    RemoveBackups,
    RemoveUnencryptedBackups,
    /// Seals the key file with the swarm's unlock key, which adds a data key.
    Seal,
    Unseal,
    /// Encrypts the log with the newest data key.
    Reencrypt,
    DropOldKeys,
}

/// The next steps. Once they are applied there may be more.
pub(super) fn plan(intent: Intent, files: &Listing, daemon: &Daemon) -> Vec<Step> {
    let mut steps = match (intent, daemon) {
        (Intent::Entering, _) => return enter(files),
        (Intent::Leaving, _) => return leave(),
        (_, Daemon::Stopped) if files.has_quarantine => vec![Step::File(FileStep::RollBackQuarantine)],
        (_, Daemon::Stopped) if files.has_keys => vec![Step::Node(NodeStep::Resume)],
        // The files were removed by hand, and the intent is theirs.
        (_, Daemon::Stopped) if intent != Intent::Settled => vec![store(Intent::Settled)],
        (_, Daemon::Stopped | Daemon::Waiting) => Vec::new(),
        (_, Daemon::Member(member)) => match next_intent(intent, files, member) {
            next if next != intent => vec![store(next)],
            _ => follow(intent, files, member),
        },
    };
    // A command was interrupted before it had stored its intent.
    steps.extend(files.staged.as_ref().map(|_| Step::File(FileStep::RemoveStaged)));
    steps
}

const fn store(intent: Intent) -> Step {
    Step::File(FileStep::Store(intent))
}

fn enter(files: &Listing) -> Vec<Step> {
    let staged = files.staged.as_deref().unwrap_or_default();
    let mut steps = Vec::new();
    if staged.contains(&File::Keys) {
        steps.push(Step::Node(NodeStep::Stop));
        let former = [FileStep::RemoveQuarantine, FileStep::Remove(File::Assignments), FileStep::Remove(File::Log)];
        steps.extend(former.map(Step::File));
    }
    steps.extend(staged.iter().map(|file| Step::File(FileStep::Install(*file))));
    steps.push(store(Intent::Settled));
    steps
}

/// Backups stay, because a restore begins with a leave.
fn leave() -> Vec<Step> {
    let stop = [NodeStep::Depart, NodeStep::RemoveWorkloads].map(Step::Node);
    let files = [FileStep::RemoveStaged, FileStep::RemoveQuarantine].into_iter().chain(File::ALL.map(FileStep::Remove));
    stop.into_iter().chain(files.map(Step::File)).chain([store(Intent::Settled)]).collect()
}

/// The transitions that the leader causes. Commands store `Entering`, `Resigning` and `Leaving`.
fn next_intent(intent: Intent, files: &Listing, member: &MemberFacts) -> Intent {
    let is_worker = member.record == Some((Role::Worker, None));
    let is_removed = member.session == Session::RemovedByUser;
    let promoted_as = member.record.filter(|(role, _)| *role == Role::Manager).and_then(|(_, raft_id)| raft_id);
    // Raft ids only grow: the node was demoted and promoted while it was down, and its log is obsolete.
    let is_superseded = |own: Option<u64>| own.is_some() && own < promoted_as;
    match intent {
        Intent::Resigning if member.resignation == Resignation::Done || is_worker || is_removed => Intent::Leaving,
        Intent::Removed if member.session == Session::Open && !keeps_swarm_data(files, member) => Intent::Settled,
        Intent::Settled | Intent::Promoting(_) if is_removed => Intent::Removed,
        Intent::Promoting(own) if is_worker || is_superseded(Some(own)) => Intent::Demoting,
        Intent::Settled if is_superseded(member.raft_id) => Intent::Demoting,
        Intent::Settled if is_worker && was_manager(files, member) => Intent::Demoting,
        // A node that joins as a manager is a worker at first, and keeps its seal and its backups.
        Intent::Settled if is_worker && keeps_swarm_data(files, member) && member.certificate == Role::Worker => {
            Intent::Demoting
        }
        Intent::Settled if member.raft_id.is_none() && member.certificate == Role::Manager => {
            promoted_as.map_or(intent, Intent::Promoting)
        }
        Intent::Settled
        | Intent::Entering
        | Intent::Promoting(_)
        | Intent::Demoting
        | Intent::Resigning
        | Intent::Leaving
        | Intent::Removed => intent,
    }
}

fn was_manager(files: &Listing, member: &MemberFacts) -> bool {
    member.manager != ManagerState::Stopped || member.raft_id.is_some() || files.has_log
}

fn keeps_swarm_data(files: &Listing, member: &MemberFacts) -> bool {
    was_manager(files, member) || member.is_sealed || member.has_backups
}

fn follow(intent: Intent, files: &Listing, member: &MemberFacts) -> Vec<Step> {
    let raft_id = if let Intent::Promoting(raft_id) = intent { Some(raft_id) } else { member.raft_id };
    match (intent, member.manager) {
        (Intent::Demoting, _) => step_down().chain([store(Intent::Settled)]).collect(),
        (Intent::Removed, _) => {
            let dismiss = (!member.is_dismissed && member.session != Session::Open).then_some(NodeStep::Dismiss);
            dismiss.map(Step::Node).into_iter().chain(step_down().filter(|_| keeps_swarm_data(files, member))).collect()
        }
        (_, ManagerState::Stopped) => Vec::from_iter(raft_id.map(RoleStep::StartManager).map(Step::Role)),
        // Only now, because a manager with a saved Raft id refuses to create its log.
        (Intent::Promoting(_), ManagerState::Running) => {
            vec![Step::Role(RoleStep::SaveRaftId(raft_id)), store(Intent::Settled)]
        }
        (Intent::Resigning, ManagerState::Running) => {
            Vec::from_iter((member.resignation == Resignation::Due).then_some(Step::Role(RoleStep::Resign)))
        }
        (Intent::Settled, ManagerState::Running) => protect(member).iter().copied().map(Step::Role).collect(),
        (Intent::Entering | Intent::Leaving, ManagerState::Running) | (_, ManagerState::Faulty) => Vec::new(),
    }
}

/// The log goes first, which makes room on a full disk, and before the seal, because the data key opens it.
fn step_down() -> impl Iterator<Item = Step> {
    let rest = [RoleStep::RemoveBackups, RoleStep::Unseal, RoleStep::SaveRaftId(None)].map(Step::Role);
    [Step::Role(RoleStep::StopManager), Step::File(FileStep::Remove(File::Log))].into_iter().chain(rest)
}

/// Sealing and backups of a running manager. The swarm's unlock key is their intent.
fn protect(member: &MemberFacts) -> &'static [RoleStep] {
    match member.autolock {
        _ if member.has_old_keys => &[RoleStep::Reencrypt, RoleStep::DropOldKeys],
        // A sealed manager has no file that exposes the swarm.
        Some(Autolock::NewKey) => &[RoleStep::RemoveUnencryptedBackups, RoleStep::Seal],
        Some(Autolock::Disabled) => &[RoleStep::Unseal],
        Some(Autolock::Applied) => &[RoleStep::BackUp],
        None => &[],
    }
}
