//! Why a slot with `mesh.volumes=wait` does not start, each with the way out.

use std::fmt;

use mesh_model::reason::{Advice, Reason};

use super::Slot;
use super::site::Site;

/// A slot could start on an empty or older volume, although another node may have its data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Doubt {
    advice: Advice,
    /// Whether it only waits for the user's word after a restore.
    pub(crate) is_held: bool,
    /// The command by which the user can decide.
    pub(crate) choice: Option<String>,
}

impl Doubt {
    /// Adds the command that ends every doubt to the better `fix`.
    pub(crate) fn new(slot: &Slot, found: String, fix: &str) -> Self {
        Self { choice: Some(slot.choice()), ..Self::of_others(found, fix.to_owned()) }
    }

    pub(crate) fn held(slot: &Slot, node: &str) -> Self {
        let fix = format!("check `meshctl volume ls`, then run `docker service update --force {}`", slot.user.service);
        Self { is_held: true, ..Self::new(slot, format!("its data was last seen on node {node}"), &fix) }
    }

    /// One that the slot's own choice would not end.
    pub(crate) fn of_others(found: String, fix: String) -> Self {
        Self { advice: Advice { found, fix }, is_held: false, choice: None }
    }

    pub(crate) fn rivals(slot: &Slot, sites: &[Site<'_>]) -> Self {
        let nodes = Vec::from_iter(sites.iter().take(MAX_NAMED).map(|it| it.node.name())).join(" and ");
        let volume = sites.first().map(Site::volume).unwrap_or_default();
        let found = if sites.iter().all(|it| it.own_use().is_some()) {
            format!("volume {volume} has diverged: each of the nodes {nodes} may have writes that the others lack")
        } else {
            format!("volume {volume} has data on nodes {nodes}")
        };
        Self::new(
            slot,
            found,
            "compare them in `meshctl volume ls`, and choose one with a new constraint `node.hostname==NODE`",
        )
    }

    pub(crate) fn excluded(slot: &Slot, site: &Site<'_>) -> Self {
        let (volume, node) = (site.volume(), site.node.name());
        let found = format!("volume {volume} has data on node {node}, which the service's constraints exclude");
        let fix = format!("allow that node, or bring the data along with `meshctl volume move {volume} --to NODE`");
        Self::new(slot, found, &fix)
    }

    pub(crate) fn copied(slot: &Slot, home: &str, site: &Site<'_>) -> Self {
        let (volume, other) = (site.volume(), site.node.name());
        let found =
            format!("volume {volume} is empty or gone on node {home}, where its data was, and node {other} has a copy");
        Self::new(slot, found, "bring the data back, or constrain the service to the node whose volume it is to use")
    }

    /// As the reason of a task.
    #[must_use]
    pub fn reason(self) -> Reason {
        if self.is_held { Reason::WaitsAfterRestore(self.advice()) } else { Reason::WaitsForData(self.advice()) }
    }

    fn advice(&self) -> Advice {
        let or = self.choice.as_ref().map(|it| format!(", or decide with {it}")).unwrap_or_default();
        Advice { found: self.advice.found.clone(), fix: format!("{}{or}", self.advice.fix) }
    }
}

impl fmt::Display for Doubt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Advice { found, fix } = self.advice();
        write!(f, "{found}; {fix}")
    }
}

/// The hosts that a message names.
pub(crate) const MAX_NAMED: usize = 8;
