//! A transaction under construction.

use std::sync::Arc;

use mesh_model::meta::Version;

use super::change::{Change, RawId};
use super::error::{Error, Rejection};
use super::object::{AnyObject, Kind, Object};
use super::state::Tables;
use super::{MAX_BYTES, MAX_CHANGES, View};

/// A transaction. Its writes are visible only to its own reads until it commits.
#[derive(Clone)]
pub struct Tx {
    base: View,
    tables: Tables,
    changes: Vec<Change>,
    bytes: usize,
    is_draft: bool,
}

impl std::ops::Deref for Tx {
    type Target = Tables;

    fn deref(&self) -> &Tables {
        &self.tables
    }
}

impl Tx {
    pub(super) fn new(base: View) -> Self {
        let tables = Tables::clone(&base);
        Self { base, tables, changes: Vec::new(), bytes: 0, is_draft: false }
    }

    /// One that only shows what the tables would be. It records no change, and so is never full.
    #[must_use]
    pub fn draft(base: View) -> Self {
        Self { is_draft: true, ..Self::new(base) }
    }

    /// Adds an object.
    ///
    /// # Errors
    ///
    /// If its id or name is taken, or the transaction is full.
    pub fn create<T: Object>(&mut self, object: T) -> Result<(), Error> {
        let id = object.id();
        if T::table(&self.tables).get(id).is_some() {
            return Err(Rejection::Exists { kind: T::KIND, id: id.to_string() }.into());
        }
        self.put(object)
    }

    /// Replaces an object. Its version must match the stored one.
    ///
    /// # Errors
    ///
    /// If the object is missing or has changed, its name is taken, or the transaction is full.
    pub fn update<T: Object>(&mut self, object: T) -> Result<(), Error> {
        let there = self.find::<T>(object.id())?;
        if there.meta().version != object.meta().version {
            return Err(Error::OutOfSequence);
        }
        self.put(object)
    }

    /// Changes the object of this id.
    ///
    /// # Errors
    ///
    /// As [`Tx::update`].
    pub fn modify<T: Object>(&mut self, id: T::Id, change: impl FnOnce(&mut T)) -> Result<(), Error> {
        let mut object = T::clone(&*self.find::<T>(id)?);
        change(&mut object);
        self.put(object)
    }

    /// Removes an object.
    ///
    /// # Errors
    ///
    /// If the object is missing, or the transaction is full.
    pub fn remove<T: Object>(&mut self, id: T::Id) -> Result<(), Error> {
        self.find::<T>(id)?;
        T::table_mut(&mut self.tables).take(id);
        let id = T::id_bits(id);
        match self.base_version(T::KIND, id) {
            Some(seen) => self.record(Change::Remove { kind: T::KIND, id: RawId(id), seen }),
            None => {
                self.changes.retain(|change| change.target() != (T::KIND, id));
                Ok(())
            }
        }
    }

    /// Makes the commit conditional on an object being unchanged. For decisions based on an object that is only read.
    ///
    /// # Errors
    ///
    /// If the object is missing, or the transaction is full.
    pub fn require<T: Object>(&mut self, id: T::Id) -> Result<(), Error> {
        self.find::<T>(id)?;
        let id = T::id_bits(id);
        if self.changes.iter().any(|change| change.target() == (T::KIND, id)) {
            return Ok(()); // written here, so its version is checked anyway
        }
        match self.base_version(T::KIND, id) {
            Some(seen) => self.record(Change::Require { kind: T::KIND, id: RawId(id), seen }),
            None => Ok(()),
        }
    }

    /// Checks an object's version against the one that an API client sent.
    ///
    /// # Errors
    ///
    /// If the object is missing or has another version.
    pub fn expect_version<T: Object>(&self, id: T::Id, version: Version) -> Result<(), Error> {
        if self.find::<T>(id)?.meta().version == version { Ok(()) } else { Err(Error::OutOfSequence) }
    }

    /// The object of this id.
    ///
    /// # Errors
    ///
    /// If there is none.
    pub fn find<T: Object>(&self, id: T::Id) -> Result<Arc<T>, Error> {
        let found = T::table(&self.tables).get(id).cloned();
        found.ok_or_else(|| Error::NotFound { kind: T::KIND, id: id.to_string() })
    }

    /// Whether it can change no further object.
    pub(super) fn is_full(&self) -> bool {
        self.changes.len() == MAX_CHANGES
    }

    pub(super) fn into_changes(self) -> Vec<Change> {
        self.changes
    }

    fn put<T: Object>(&mut self, object: T) -> Result<(), Error> {
        let id = T::id_bits(object.id());
        let object = Arc::new(object);
        T::table_mut(&mut self.tables).put(Arc::clone(&object))?;
        let (object, seen) = (T::wrap(object), self.base_version(T::KIND, id));
        self.record(self.progress(&object).unwrap_or(Change::Put { object, seen }))
    }

    /// The compact form of a change that only advances a task.
    fn progress(&self, object: &AnyObject) -> Option<Change> {
        let AnyObject::Task(task) = object else { return None };
        let before = self.base.tasks().get(task.id).filter(|before| task.is_progress_of(before))?;
        let (id, progress) = (RawId(task.id.to_u128()), Box::new(task.progress()));
        Some(Change::Progress { id, seen: before.meta.version, progress })
    }

    /// The version of an object before this transaction.
    fn base_version(&self, kind: Kind, id: u128) -> Option<Version> {
        self.base.get(kind, id).as_ref().map(AnyObject::meta).map(|meta| meta.version)
    }

    /// Adds a change, replacing an earlier change of the same object.
    fn record(&mut self, change: Change) -> Result<(), Error> {
        if self.is_draft {
            return Ok(());
        }
        let bytes = self.bytes + size(&change)?;
        if bytes > MAX_BYTES {
            return Err(Error::TooManyBytes { bytes });
        }
        match self.changes.iter().position(|earlier| earlier.target() == change.target()) {
            Some(at) => self.changes[at] = change,
            None if self.is_full() => return Err(Error::TooManyChanges),
            None => self.changes.push(change),
        }
        self.bytes = bytes;
        Ok(())
    }
}

/// How many bytes a change has as JSON.
fn size(change: &Change) -> Result<usize, Error> {
    struct Count(usize);
    impl std::io::Write for Count {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0 += bytes.len();
            Ok(bytes.len())
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }
    let mut count = Count(0);
    let kind = change.target().0;
    serde_json::to_writer(&mut count, change).map_err(|source| Error::Encode { kind, source })?;
    Ok(count.0)
}
