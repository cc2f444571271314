//! All tables, and the deterministic application of a transaction to them.

use std::sync::Arc;

use jiff::Timestamp;
use mesh_model::cluster::Cluster;
use mesh_model::deployment::{Deployment, DeploymentPart};
use mesh_model::https::certificate::Certificate;
use mesh_model::import::ImportGroup;
use mesh_model::meta::{Meta, Version};
use mesh_model::network::Network;
use mesh_model::node::Node;
use mesh_model::payload::{Config, Secret};
use mesh_model::pushed_image::PushedImage;
use mesh_model::revision::Revision;
use mesh_model::service::Service;
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_model::volume::Volume;
use mesh_model::volume_move::VolumeMove;

use super::change::{Change, Proposal};
use super::conversion;
use super::error::Rejection;
use super::lineage::Lineage;
use super::object::{AnyObject, Kind, Object, for_each_kind};
use super::table::Table;
use super::watch::Event;

macro_rules! tables {
    ($($variant:ident, $object:ident, $id:ident, $word:literal, $table:ident;)*) => {
        /// Every object of the cluster. Clones share unchanged data.
        #[derive(Clone, Default)]
        pub struct Tables {
            version: Version,
            lineage: Option<Lineage>,
            $(pub(super) $table: Table<$object>,)*
        }

        impl Tables {
            $(
                #[doc = concat!("The table of each ", $word, ".")]
                #[must_use]
                pub fn $table(&self) -> &Table<$object> {
                    &self.$table
                }
            )*

            /// An object of any kind.
            pub(super) fn get(&self, kind: Kind, id: u128) -> Option<AnyObject> {
                match kind { $(
                    Kind::$variant => self.$table.get($object::id_from(id)).cloned().map(AnyObject::$variant),
                )* }
            }

            /// Removes an object of any kind.
            fn take(&mut self, kind: Kind, id: u128) -> Option<AnyObject> {
                match kind { $(
                    Kind::$variant => self.$table.take($object::id_from(id)).map(AnyObject::$variant),
                )* }
            }

            /// Inserts or replaces an object of any kind.
            pub(super) fn put(&mut self, object: AnyObject) -> Result<(), Rejection> {
                match object { $(
                    AnyObject::$variant(object) => self.$table.put(object).map(drop),
                )* }
            }

            /// Every object, referenced kinds first.
            pub(super) fn all(&self) -> impl Iterator<Item = AnyObject> {
                std::iter::empty()$(.chain(self.$table.iter().cloned().map(AnyObject::$variant)))*
            }

            /// Formats an id of this kind.
            pub(super) fn id_text(kind: Kind, id: u128) -> String {
                match kind { $(Kind::$variant => $object::id_from(id).to_string(),)* }
            }
        }
    };
}
for_each_kind!(tables);

impl Tables {
    /// The version of the last applied transaction.
    #[must_use]
    pub fn version(&self) -> Version {
        self.version
    }

    /// The cluster object; None before the bootstrap.
    #[must_use]
    pub fn cluster(&self) -> Option<&Arc<Cluster>> {
        self.clusters.iter().next()
    }

    /// The hash of its history; None while the swarm's format has none.
    #[must_use]
    pub fn lineage(&self) -> Option<Lineage> {
        self.lineage
    }

    pub(super) fn at_version(version: Version, lineage: Option<Lineage>) -> Self {
        Self { version, lineage, ..Self::default() }
    }

    /// Applies a transaction atomically. Depends only on the tables and the proposal.
    pub(super) fn apply(&mut self, proposal: &Proposal) -> Result<Vec<Event>, Rejection> {
        for change in &proposal.changes {
            self.check(change)?;
        }
        let mut next = self.clone();
        next.version = Version(self.version.0 + 1);
        // Remove all affected objects first, so that name conflicts do not depend on the order of changes.
        let before: Vec<_> = proposal.changes.iter().map(|change| next.take_out(change)).collect();
        let mut events = Vec::with_capacity(proposal.changes.len());
        for (change, before) in proposal.changes.iter().zip(before) {
            events.extend(next.apply_change(change, before, proposal)?);
        }
        if conversion::has_lineage(&next) {
            next.lineage = Some(Lineage::after(self.lineage, next.version, proposal));
        }
        *self = next;
        Ok(events)
    }

    fn check(&self, change: &Change) -> Result<(), Rejection> {
        let (kind, id) = change.target();
        let there = self.get(kind, id);
        let version = there.as_ref().map(|object| object.meta().version);
        if version != change.expected_version() {
            let id = Self::id_text(kind, id);
            let is_new = matches!(change, Change::Put { seen: None, .. });
            return Err(if is_new { Rejection::Exists { kind, id } } else { Rejection::OutOfSequence { kind, id } });
        }
        Ok(())
    }

    fn take_out(&mut self, change: &Change) -> Option<AnyObject> {
        let (kind, id) = change.target();
        match change {
            // Names of tasks never conflict, so a task is replaced in place.
            Change::Put { .. } | Change::Progress { .. } if kind == Kind::Task => self.get(kind, id),
            Change::Put { .. } | Change::Progress { .. } | Change::Remove { .. } => self.take(kind, id),
            Change::Require { .. } => None,
        }
    }

    fn apply_change(
        &mut self,
        change: &Change,
        before: Option<AnyObject>,
        proposal: &Proposal,
    ) -> Result<Option<Event>, Rejection> {
        let object = match (change, &before) {
            (Change::Put { object, .. }, _) => object.clone(),
            (Change::Progress { progress, .. }, Some(AnyObject::Task(task))) => {
                AnyObject::Task(Arc::new(task.with_progress((**progress).clone())))
            }
            (Change::Remove { .. }, _) => return Ok(before.map(Event::Removed)),
            // `check` has refused progress without its task.
            (Change::Progress { .. } | Change::Require { .. }, _) => return Ok(None),
        };
        if let (Some(AnyObject::Task(from)), AnyObject::Task(to)) = (&before, &object) {
            only_grows(from, to)?;
        }
        let object = stamp(object, before.as_ref(), self.version, proposal.at);
        self.put(object.clone())?;
        Ok(Some(match before {
            Some(before) => Event::Changed { before, after: object },
            None => Event::Created(object),
        }))
    }
}

/// A task's observed and desired states are monotonic within a run, unless it is reinstated.
fn only_grows(before: &Task, after: &Task) -> Result<(), Rejection> {
    if after.service_id.is_none() && after.status.run > before.status.run {
        return Ok(());
    }
    let observed = (before.status.state, after.status.state);
    let wanted = (if before.is_spared() { TaskState::Running } else { before.desired_state }, after.desired_state);
    match [observed, wanted].into_iter().find(|(from, to)| to < from) {
        Some((from, to)) => Err(Rejection::TaskWentBack { id: after.id.to_string(), from, to }),
        None => Ok(()),
    }
}

/// Sets an object's version and timestamps, and a service's spec version.
fn stamp(object: AnyObject, before: Option<&AnyObject>, version: Version, at: Timestamp) -> AnyObject {
    let created_at = before.map_or(at, |before| before.meta().created_at);
    let unknown = object.meta().unknown.clone();
    let mut object = object.with_meta(Meta { version, created_at, updated_at: at, unknown });
    if let AnyObject::Service(service) = &mut object {
        // Compare unknown fields too, so that managers of all versions decide alike.
        let same = matches!(before, Some(AnyObject::Service(before))
            if before.spec == service.spec && before.meta.unknown.of("spec") == service.meta.unknown.of("spec"));
        if !same {
            Arc::make_mut(service).spec_version = version;
        }
    }
    object
}
