//! The snapshot format: a header line, then one JSON object per line.

use std::io::{self, BufRead, Write};

use mesh_model::format;
use mesh_model::meta::Version;
use serde::{Deserialize, Serialize};

use super::error::Rejection;
use super::lineage::Lineage;
use super::object::AnyObject;
use super::state::Tables;

const FORMAT: u32 = 1;

#[derive(Serialize, Deserialize)]
struct Header {
    format: u32,
    version: Version,
    objects: usize,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    lineage: Option<Lineage>,
}

/// Errors of saving or restoring a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// Writing failed.
    #[error("write a snapshot")]
    Write(#[source] io::Error),
    /// Reading failed.
    #[error("read a snapshot")]
    Read(#[source] io::Error),
    /// A line cannot be parsed.
    #[error("line {line} of the snapshot is invalid")]
    Line {
        /// The line number, from 1.
        line: usize,
        /// The cause.
        source: serde_json::Error,
    },
    /// A later version of mesh wrote it.
    #[error("the snapshot has format {format}: this version reads {FORMAT}")]
    Format {
        /// The snapshot's format.
        format: u32,
    },
    /// The cluster format is newer than this version supports.
    #[error(
        "its swarm has format {format}, and this version of meshd reads up to {}: start a newer one",
        format::FORMAT
    )]
    Newer {
        /// The format.
        format: u32,
    },
    /// Objects are missing.
    #[error("the snapshot ends after {found} of {expected} objects")]
    Short {
        /// The number of objects read.
        found: usize,
        /// The number in the header.
        expected: usize,
    },
    /// Two objects conflict.
    #[error("the snapshot is inconsistent")]
    Contradiction(#[source] Rejection),
}

pub(super) fn save(tables: &Tables, mut writer: impl Write) -> Result<(), SnapshotError> {
    let header =
        Header { format: FORMAT, version: tables.version(), objects: tables.all().count(), lineage: tables.lineage() };
    line(&mut writer, &header)?;
    for object in tables.all() {
        line(&mut writer, &object)?;
    }
    writer.flush().map_err(SnapshotError::Write)
}

fn line(writer: &mut impl Write, what: &impl Serialize) -> Result<(), SnapshotError> {
    serde_json::to_writer(&mut *writer, what).map_err(|error| SnapshotError::Write(error.into()))?;
    writer.write_all(b"\n").map_err(SnapshotError::Write)
}

pub(super) fn load(reader: impl BufRead) -> Result<Tables, SnapshotError> {
    let mut lines = reader.lines();
    let first = lines.next().unwrap_or_else(|| Ok(String::new())).map_err(SnapshotError::Read)?;
    let header: Header = parse(&first, 1)?;
    if header.format != FORMAT {
        return Err(SnapshotError::Format { format: header.format });
    }
    let mut tables = Tables::at_version(header.version, header.lineage);
    let mut found = 0;
    for text in lines {
        let object: AnyObject = parse(&text.map_err(SnapshotError::Read)?, found + 2)?;
        if let AnyObject::Cluster(cluster) = &object
            && cluster.format > format::FORMAT
        {
            return Err(SnapshotError::Newer { format: cluster.format });
        }
        tables.put(object).map_err(SnapshotError::Contradiction)?;
        found += 1;
    }
    if found == header.objects { Ok(tables) } else { Err(SnapshotError::Short { found, expected: header.objects }) }
}

fn parse<'de, T: Deserialize<'de>>(text: &'de str, line: usize) -> Result<T, SnapshotError> {
    serde_json::from_str(text).map_err(|source| SnapshotError::Line { line, source })
}
