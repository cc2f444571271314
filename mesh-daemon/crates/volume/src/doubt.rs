//! The words for what the rule has found: why a slot does not start, each with the way out, and what it is told if it starts anyway.

use std::fmt;

use mesh_model::home::VOLUMES_LABEL;
use mesh_model::reason::{Advice, Reason};

use super::Slot;
use super::copy::VolumeCopy;
use super::slot::{Kind, Source};

/// The hosts that a message names.
pub(crate) const MAX_NAMED: usize = 8;

/// A slot could start on an empty or older volume, although another node may have its data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Doubt {
    pub(crate) cause: Box<Cause>,
    service: String,
    /// The command by which the user can decide. None for a service that does not exist yet.
    pub(crate) choice: Option<String>,
}

/// Why the latest copy is unknown or out of reach. All nodes are given by their names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Cause {
    /// Only a backup says that the data is on this node.
    Held { node: String },
    /// The same holds for a service whose volume the slot shares.
    SharerHeld { service: String },
    /// That service waits for the volume's files.
    SharerMissing { service: String, volume: String },
    /// After a recovery, these hosts have not answered. The constraints would exclude them.
    Unheard { volume: String, hosts: String, constraints: String },
    /// None of these copies descends from the others.
    Rivals { volume: String, nodes: String, has_diverged: bool },
    /// The slot's constraints exclude the latest copy.
    Excluded { volume: String, node: String },
    /// The home has lost its files, and another node has some.
    Replaced { volume: String, home: String, other: String },
    /// The home has lost the volume, and a silent node may have it.
    Gone { volume: String, node: String, silent: String },
    /// The target of a move has lost the volume.
    GoneAfterMove { volume: String, node: String },
    /// The volume is not on the node `to`, which has the slot's other data.
    Apart { volume: String, node: String, to: String, can_move: bool },
    /// A move has stopped the volume's tasks.
    Moving { volume: String },
    /// Further replicas would not have the files of the only one.
    Split { source: String, is_volume: bool },
    /// A release after a restore lacks this node's answer.
    Silent { node: String },
    /// These hosts have not joined since the restore.
    Absent { hosts: String },
    /// The restore has undone a change to this volume.
    Exchanged { volume: String, node: String },
    /// The restored backup expects the volume on a node that lacks it.
    NotRestored { volume: String, node: String },
    /// A standalone container runs with the copy that is to be released.
    InUse { container: String, volume: String },
}

/// What users must know of a task that starts without some of its data, or may.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Notice {
    Left { home: String },
    Returned { home: String },
    Rejoined { home: String },
    Stayed { volume: String, node: String },
    AnotherCopy { node: String },
    Rivals { volume: String, nodes: String },
    Outdated,
    NotAtHome { home: String },
    Afresh { home: String },
    Unseen { node: String },
    Restored,
    RestoredElsewhere { home: String },
    Unheard,
    Missing { volume: String },
    LateFiles,
    Anonymous { target: String, node: String },
}

impl Doubt {
    pub(crate) fn new(slot: &Slot, cause: Cause) -> Self {
        Self { cause: Box::new(cause), service: slot.user.service.clone(), choice: Some(slot.choice()) }
    }

    /// Whether the slot's data is known to be out of its reach. No answer of a node and no wait mends that.
    #[must_use]
    pub fn is_apart(&self) -> bool {
        matches!(*self.cause, Cause::Apart { .. } | Cause::Excluded { .. })
    }

    /// As the reason of a task.
    #[must_use]
    pub fn reason(self) -> Reason {
        if matches!(*self.cause, Cause::Held { .. }) {
            Reason::WaitsAfterRestore(self.advice())
        } else {
            Reason::WaitsForData(self.advice())
        }
    }

    fn advice(&self) -> Advice {
        let choice = self.choice.as_ref().filter(|_| self.cause.is_ended_by_choice());
        let or = choice.map(|command| format!(", or decide with {command}")).unwrap_or_default();
        Advice { found: self.cause.found(), fix: format!("{}{or}", self.cause.fix(&self.service)) }
    }
}

impl fmt::Display for Doubt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Advice { found, fix } = self.advice();
        write!(f, "{found}; {fix}")
    }
}

impl Cause {
    pub(crate) fn rivals(source: &Source, copies: &[VolumeCopy<'_>]) -> Self {
        let nodes = Vec::from_iter(copies.iter().take(MAX_NAMED).map(VolumeCopy::hostname)).join(" and ");
        let has_diverged = copies.iter().all(|copy| copy.own_use().is_some());
        Self::Rivals { volume: source.name.clone(), nodes, has_diverged }
    }

    /// Each source is given with its node. The second is the one to move, unless only the first can be.
    pub(crate) fn apart(first: (&Source, &String), second: (&Source, &String)) -> Self {
        let is_movable = |(source, _): (&Source, _)| source.kind == Kind::Volume;
        let (stays, moves) = if is_movable(first) && !is_movable(second) { (second, first) } else { (first, second) };
        let ((source, node), (_, to)) = (moves, stays);
        Self::Apart { volume: source.name.clone(), node: node.clone(), to: to.clone(), can_move: is_movable(moves) }
    }

    /// What a slot with `move` is told in place of a wait. None if that waits too.
    pub(crate) fn notice(&self) -> Option<Notice> {
        match self.clone() {
            Self::SharerHeld { .. } => Some(Notice::Restored),
            Self::SharerMissing { volume, .. } => Some(Notice::Missing { volume }),
            Self::Unheard { .. } => Some(Notice::Unheard),
            Self::Rivals { volume, nodes, .. } => Some(Notice::Rivals { volume, nodes }),
            Self::Excluded { volume, node } | Self::Apart { volume, node, .. } => Some(Notice::Stayed { volume, node }),
            Self::Replaced { home, .. } => Some(Notice::NotAtHome { home }),
            Self::Held { .. }
            | Self::Gone { .. }
            | Self::GoneAfterMove { .. }
            | Self::Moving { .. }
            | Self::Split { .. }
            | Self::Silent { .. }
            | Self::Absent { .. }
            | Self::Exchanged { .. }
            | Self::NotRestored { .. }
            | Self::InUse { .. } => None,
        }
    }

    /// Whether it ends without any change to the slot's service, so that it is no reason to refuse a spec.
    pub(crate) const fn is_passing(&self) -> bool {
        matches!(self, Self::Held { .. } | Self::SharerHeld { .. } | Self::SharerMissing { .. } | Self::Moving { .. })
    }

    const fn is_ended_by_choice(&self) -> bool {
        !matches!(
            self,
            Self::SharerHeld { .. }
                | Self::SharerMissing { .. }
                | Self::Moving { .. }
                | Self::Split { .. }
                | Self::InUse { .. }
        )
    }

    fn found(&self) -> String {
        let later = "may have data that is later than the restored backup";
        match self {
            Self::Held { node } => format!("its data was last seen on node {node}"),
            Self::SharerHeld { service } => format!("service {service} has yet to be released after a restore"),
            Self::SharerMissing { service, volume } => format!("service {service} misses the files of volume {volume}"),
            Self::Unheard { volume, hosts, .. } => {
                format!("volume {volume} may have data from before the recovery on hosts that do not answer: {hosts}")
            }
            Self::Rivals { volume, nodes, has_diverged: true } => {
                format!("volume {volume} has diverged: each of the nodes {nodes} may have writes that the others lack")
            }
            Self::Rivals { volume, nodes, has_diverged: false } => format!("volume {volume} has data on nodes {nodes}"),
            Self::Excluded { volume, node } => {
                format!("volume {volume} has data on node {node}, which the service's constraints exclude")
            }
            Self::Replaced { volume, home, other } => {
                format!(
                    "volume {volume} is empty or gone on node {home}, where its data was, and node {other} has a copy"
                )
            }
            Self::Gone { volume, node, silent } => format!(
                "volume {volume} is no longer on node {node}, and node {silent}, which may have it, has not answered"
            ),
            Self::GoneAfterMove { volume, node } => format!("volume {volume} is no longer on node {node}"),
            Self::Apart { volume, node, to, .. } => {
                format!("volume {volume} is on node {node}, apart from its other data on node {to}")
            }
            Self::Moving { volume } => format!("volume {volume} is being moved"),
            Self::Split { source, .. } => {
                format!("its one replica has files in {source}, which replicas on other nodes would lack")
            }
            Self::Silent { node } => format!("node {node} has not answered, and {later}"),
            Self::Absent { hosts } => {
                format!("these hosts have not joined again, and {later}: {hosts}. Let each leave and join")
            }
            Self::Exchanged { volume, node } => {
                format!("the service has changed to volume {volume} on node {node} since the restored backup")
            }
            Self::NotRestored { volume, node } => {
                format!("volume {volume} is not on node {node}, where the restored backup expects it")
            }
            Self::InUse { container, volume } => format!("container {container} uses volume {volume}"),
        }
    }

    fn fix(&self, own: &str) -> String {
        match self {
            Self::Held { .. } => format!("check `meshctl volume ls`, then run `docker service update --force {own}`"),
            Self::SharerHeld { service } => format!("run `docker service update --force {service}`"),
            Self::SharerMissing { service, .. } => format!("see `meshctl service ps --no-trunc {service}`"),
            Self::Unheard { constraints, .. } => format!(
                "start them, and let those that `docker node ls` lacks leave and join. If they are lost or never had the volume, add the \
                 constraints {constraints}"
            ),
            Self::Rivals { .. } => {
                "compare them in `meshctl volume ls`, and choose one with a new constraint `node.hostname==NODE`"
                    .to_owned()
            }
            Self::Excluded { volume, node } => {
                format!(
                    "allow that node, or bring the data along with `meshctl volume move {volume} --to NODE --from {node}`"
                )
            }
            Self::Replaced { .. } => {
                "bring the data back, or constrain the service to the node whose volume it is to use".to_owned()
            }
            Self::Gone { .. } => "try again when that is ready".to_owned(),
            Self::GoneAfterMove { .. } | Self::NotRestored { .. } => "copy its files there".to_owned(),
            Self::Apart { volume, node, to, can_move: true } => {
                format!("run `meshctl volume move {volume} --to {to} --from {node}`")
            }
            Self::Apart { to, can_move: false, .. } => format!("copy its files to node {to}"),
            Self::Moving { volume } => {
                format!("it starts when that is done, or after `meshctl volume move {volume} --cancel`")
            }
            Self::Split { source, is_volume } => {
                let own = if *is_volume { "a volume" } else { "a directory" };
                format!(
                    "give each replica {own} of its own, such as {source}-{{{{.Task.Slot}}}}, or set the label {VOLUMES_LABEL}=move if \
                     replicas may start without those files"
                )
            }
            Self::Silent { .. } => {
                "try again when it is ready, or remove it with `docker node rm` if it is lost".to_owned()
            }
            Self::Absent { .. } => {
                "only when all that remain are lost, repeat this with a new constraint, such as `node.hostname!=LOST`"
                    .to_owned()
            }
            Self::Exchanged { .. } => "deploy that mount again and repeat this".to_owned(),
            Self::InUse { .. } => "stop it first, or both could write".to_owned(),
        }
    }
}

impl fmt::Display for Notice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Left { home } => write!(f, "data stayed on node {home}: the volume here started without it"),
            Self::Returned { home } => {
                write!(f, "back on its earlier volume: what it wrote in between stayed on node {home}")
            }
            Self::Rejoined { home } => {
                write!(f, "node {home} has joined anew: check that the volume there has the data")
            }
            Self::Stayed { volume, node } => {
                write!(f, "data stayed on node {node}: volume {volume} here started without it")
            }
            Self::AnotherCopy { node } => write!(f, "node {node} has another copy; check the volume here"),
            Self::Rivals { volume, nodes } => {
                write!(f, "volume {volume} has data on nodes {nodes}; check the one here")
            }
            Self::Outdated => f.write_str("only an outdated copy of its volume is left: check the volume here"),
            Self::NotAtHome { home } => write!(f, "its data was not on node {home}: check the volume here"),
            Self::Afresh { home } => write!(f, "its data was not on node {home}: it started with an empty volume"),
            Self::Unseen { node } => write!(f, "an earlier task may have written on node {node}"),
            Self::Restored => f.write_str("placed as a restored backup says: another node may have later data"),
            Self::RestoredElsewhere { home } => {
                write!(f, "a restored backup had its data on node {home}: check the volume here")
            }
            Self::Unheard => f.write_str("hosts that do not answer may have data from before the recovery"),
            Self::Missing { volume } => write!(f, "started without its data: volume {volume} has lost its files"),
            Self::Anonymous { target, node } => {
                write!(
                    f,
                    "started without the files in {target} on node {node}: mount a named volume there to keep such files"
                )
            }
            Self::LateFiles => f.write_str("its first files came when its successor had already begun elsewhere"),
        }
    }
}
