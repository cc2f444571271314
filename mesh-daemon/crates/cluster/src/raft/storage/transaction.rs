//! A write transaction on entries, metadata and the snapshot. Each record is encrypted with its own context.

use std::ops::RangeBounds;

use redb::ReadableTable as _;

use super::{CHUNK_BYTES, File, SNAPSHOT_BYTES, StorageError, record_context};
use crate::raft::encoding::Encode;
use crate::raft::types::Entry;

/// The tables, in a transaction.
pub(in crate::raft) struct StorageTransaction<'a> {
    pub(super) file: &'a File,
    pub(super) log: redb::Table<'a, u64, &'static [u8]>,
    pub(super) metadata: redb::Table<'a, &'static str, &'static [u8]>,
    pub(super) snapshot: redb::Table<'a, u64, &'static [u8]>,
    /// Bytes of log entries added.
    pub(super) added: u64,
    /// Bytes of log entries removed.
    pub(super) removed: u64,
}

impl StorageTransaction<'_> {
    /// Writes a metadata record.
    pub(in crate::raft) fn put_metadata(
        &mut self,
        name: &'static str,
        value: &impl Encode,
    ) -> Result<(), StorageError> {
        let sealed = seal(self.file, &record_context("facts", name.as_bytes()), value)?;
        self.metadata.insert(name, sealed.as_slice()).map_err(|error| self.file.failed(error)).map(drop)
    }

    /// Writes a log entry.
    pub(in crate::raft) fn put_entry(&mut self, index: u64, entry: &Entry) -> Result<(), StorageError> {
        let sealed = seal(self.file, &record_context("log", &index.to_be_bytes()), entry)?;
        let before = self.log.insert(index, sealed.as_slice()).map_err(|error| self.file.failed(error))?;
        self.removed += before.map_or(0, |before| before.value().len() as u64);
        self.added += sealed.len() as u64;
        Ok(())
    }

    /// Deletes the entries from `first` on.
    pub(in crate::raft) fn truncate_from(&mut self, first: u64) -> Result<(), StorageError> {
        self.cut(first..)
    }

    /// Deletes the entries up to and including `last`.
    pub(in crate::raft) fn purge_to(&mut self, last: u64) -> Result<(), StorageError> {
        self.cut(..=last)
    }

    fn cut(&mut self, entries: impl RangeBounds<u64> + Clone) -> Result<(), StorageError> {
        let forget = |_, sealed: &[u8]| {
            self.removed += sealed.len() as u64;
            false
        };
        self.log.retain_in(entries, forget).map_err(|error| self.file.failed(error))
    }

    /// Replaces the snapshot.
    pub(in crate::raft) fn put_snapshot(&mut self, bytes: &[u8]) -> Result<(), StorageError> {
        self.snapshot.retain(|_, _| false).map_err(|error| self.file.failed(error))?;
        for (number, chunk) in (0..).zip(bytes.chunks(CHUNK_BYTES)) {
            let number: u64 = number;
            let sealed = self.file.cipher.seal(&record_context("snapshot", &number.to_be_bytes()), chunk);
            let sealed = sealed.map_err(|error| self.file.damaged(error.to_string()))?;
            self.snapshot.insert(number, sealed.as_slice()).map_err(|error| self.file.failed(error))?;
        }
        self.put_metadata(SNAPSHOT_BYTES, &bytes.len())
    }

    pub(super) fn rotate_key(&mut self) -> Result<(), StorageError> {
        let file = self.file;
        let failed = |error: redb::StorageError| file.failed(error);
        seal_table(file, "log", &mut self.log, |index| index.to_be_bytes().to_vec())?;
        seal_table(file, "snapshot", &mut self.snapshot, |chunk| chunk.to_be_bytes().to_vec())?;
        let names =
            self.metadata.iter().map_err(failed)?.map(|record| Ok(record.map_err(failed)?.0.value().to_owned()));
        for name in names.collect::<Result<Vec<String>, StorageError>>()? {
            let context = record_context("facts", name.as_bytes());
            let sealed = self.metadata.get(name.as_str()).map_err(failed)?.map(|sealed| sealed.value().to_vec());
            let sealed = reseal(file, &context, &sealed.unwrap_or_default())?;
            self.metadata.insert(name.as_str(), sealed.as_slice()).map_err(failed)?;
        }
        Ok(())
    }
}

/// Re-encrypts the records of a table, one at a time.
fn seal_table(
    file: &File,
    name: &str,
    table: &mut redb::Table<'_, u64, &'static [u8]>,
    key: impl Fn(u64) -> Vec<u8>,
) -> Result<(), StorageError> {
    let failed = |error: redb::StorageError| file.failed(error);
    let numbers = table.iter().map_err(failed)?.map(|record| Ok(record.map_err(failed)?.0.value()));
    for number in numbers.collect::<Result<Vec<u64>, StorageError>>()? {
        let sealed = table.get(number).map_err(failed)?.map(|sealed| sealed.value().to_vec());
        let sealed = reseal(file, &record_context(name, &key(number)), &sealed.unwrap_or_default())?;
        table.insert(number, sealed.as_slice()).map_err(failed)?;
    }
    Ok(())
}

fn reseal(file: &File, context: &[u8], sealed: &[u8]) -> Result<Vec<u8>, StorageError> {
    let plain = file.open_record(context, sealed)?;
    file.cipher.seal(context, &plain).map_err(|error| file.damaged(error.to_string()))
}

fn seal(file: &File, context: &[u8], value: &impl Encode) -> Result<Vec<u8>, StorageError> {
    let plain = serde_json::to_vec(&value.to_encoded()).map_err(|error| file.damaged(error.to_string()))?;
    file.cipher.seal(context, &plain).map_err(|error| file.damaged(error.to_string()))
}
