//! Container logs: numbered files of JSON lines, in Docker's `json-file` format.
//!
//! The writer appends to the highest number, rotates when that file is full, and deletes the oldest beyond the limit. Files
//! are never renamed, so a reader's position (number and offset) stays valid. `node_limit` bounds the sum of all containers.

mod kept;
mod lines;
mod links;
mod node_limit;
mod open_files;
mod reader;
mod tail;

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead as _, BufReader, Read as _, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use jiff::Timestamp;
use mesh_model::task::LogDriver;
use serde::{Deserialize, Serialize};

use self::open_files::{OpenFiles, if_present};
use crate::{LogLine, LogQuery, RuntimeError, Stream};

pub(super) use self::kept::KeptLogs;
pub(super) use self::lines::Lines;
pub(super) use self::links::Links;
pub(super) use self::node_limit::enforce_node_limit;
pub(super) use self::reader::LogReaders;

/// Longer lines are split, as in Docker.
pub(super) const LINE_BYTES: usize = 16 << 10;
/// Bytes read per batch, which bounds a reader's memory. More than the longest line: JSON escapes a byte in up to six.
const BATCH_BYTES: u64 = 128 << 10;

/// Log rotation limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Limits {
    /// Maximum size of a file.
    pub(super) bytes: u64,
    /// Maximum number of files.
    pub(super) files: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self { bytes: 10 << 20, files: 3 }
    }
}

impl Limits {
    /// Parses the log driver's options. Returns None if logging is disabled.
    pub(super) fn of(driver: Option<&LogDriver>) -> Result<Option<Self>, RuntimeError> {
        let Some(driver) = driver else { return Ok(Some(Self::default())) };
        match driver.name.as_str() {
            "none" => return Ok(None),
            "" | "json-file" | "local" => {}
            other => {
                let why = format!(
                    "\"{other}\" is not supported: use json-file, local or none, or a node with `--runtime docker`"
                );
                return Err(RuntimeError::spec("LogDriver", why));
            }
        }
        let mut limits = Self::default();
        if let Some(size) = driver.options.get("max-size") {
            let why = || RuntimeError::spec("LogDriver", format!("max-size \"{size}\" is not a valid size"));
            limits.bytes = size_of(size).filter(|bytes| *bytes > 0).ok_or_else(why)?;
        }
        if let Some(files) = driver.options.get("max-file") {
            let why =
                || RuntimeError::spec("LogDriver", format!("max-file \"{files}\" is not a number from 1 to 1000"));
            limits.files = files.parse().ok().filter(|files| (1..=1000).contains(files)).ok_or_else(why)?;
        }
        Ok(Some(limits))
    }
}

/// A size in Docker's notation, such as `100`, `512k`, `1.5m`, `10MiB` or `5 GB`. As in its log drivers, all units are powers of 1000.
fn size_of(text: &str) -> Option<u64> {
    let text = text.trim().to_lowercase();
    let (number, unit) = text.split_at(text.find(|it: char| !it.is_ascii_digit() && it != '.').unwrap_or(text.len()));
    let unit = unit.strip_prefix(' ').unwrap_or(unit);
    let unit = unit.strip_suffix("ib").filter(|unit| !unit.is_empty()).or(unit.strip_suffix('b')).unwrap_or(unit);
    let power = ["", "k", "m", "g", "t", "p"].iter().position(|known| *known == unit)?.try_into().ok()?;
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
    let divisor = 10_u128.checked_pow(fraction.len().try_into().ok()?)?;
    (digits.checked_mul(1000_u128.pow(power))? / divisor).try_into().ok()
}

#[derive(Serialize, Deserialize)]
struct JsonLine<'a> {
    #[serde(borrow)]
    log: std::borrow::Cow<'a, str>,
    stream: Stream,
    time: Timestamp,
}

/// Appends lines. A failure, as on a full disk, loses one line and leaves the log intact.
#[derive(Debug)]
pub(super) struct Writer {
    directory: PathBuf,
    limits: Limits,
    /// None while it cannot be opened.
    newest: Option<NewestFile>,
    links: Option<Links>,
}

#[derive(Debug)]
struct NewestFile {
    number: u64,
    file: File,
    written: u64,
}

impl NewestFile {
    fn find(directory: &Path) -> io::Result<Self> {
        fs::create_dir_all(directory)?;
        Self::open(directory, numbers(directory)?.last().copied().unwrap_or(1))
    }

    fn open(directory: &Path, number: u64) -> io::Result<Self> {
        let file = OpenOptions::new().create(true).append(true).open(file_path(directory, number))?;
        Ok(Self { number, written: file.metadata()?.len(), file })
    }
}

impl Writer {
    pub(super) fn new(directory: PathBuf, limits: Limits) -> Self {
        Self { newest: NewestFile::find(&directory).ok(), directory, limits, links: None }
    }

    /// Keeps these links up to date. The daemon repeats that, and reports a failure.
    pub(super) fn with_links(self, links: Links) -> Self {
        let _ = links.renew();
        Self { links: Some(links), ..self }
    }

    /// Appends one line, with its line feed if it has one.
    pub(super) fn write(&mut self, at: Timestamp, stream: Stream, text: &[u8]) -> io::Result<()> {
        let mut line = serde_json::to_vec(&JsonLine { log: String::from_utf8_lossy(text), stream, time: at })?;
        line.push(b'\n');
        let newest = match &mut self.newest {
            Some(newest) => newest,
            none @ None => none.insert(NewestFile::find(&self.directory)?),
        };
        if newest.written > 0 && newest.written + line.len() as u64 > self.limits.bytes {
            *newest = NewestFile::open(&self.directory, newest.number + 1)?;
            let all = numbers(&self.directory)?;
            let keep = usize::try_from(self.limits.files).unwrap_or(usize::MAX);
            for old in &all[..all.len().saturating_sub(keep)] {
                if_present(fs::remove_file(file_path(&self.directory, *old)))?;
            }
            let _ = self.links.as_ref().map(Links::renew);
        }
        // A partial line would spoil the next one.
        newest.file.write_all(&line).inspect_err(|_| drop(newest.file.set_len(newest.written)))?;
        newest.written += line.len() as u64;
        Ok(())
    }
}

fn file_path(directory: &Path, number: u64) -> PathBuf {
    directory.join(number.to_string())
}

/// The file that is being written, if any.
pub(super) fn newest(directory: &Path) -> Option<PathBuf> {
    numbers(directory).ok()?.pop().map(|number| file_path(directory, number))
}

/// The log file numbers, oldest first.
fn numbers(directory: &Path) -> io::Result<Vec<u64>> {
    let names = fs::read_dir(directory)?.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let mut numbers: Vec<u64> = names.collect();
    numbers.sort_unstable();
    Ok(numbers)
}

/// The offset behind the hole that the node's limit may have left at the start of a file. Moves the file's position.
fn first_byte(file: &File) -> u64 {
    rustix::fs::seek(file, rustix::fs::SeekFrom::Data(0)).unwrap_or(0)
}

/// A reader's position in the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct LogPosition {
    number: u64,
    offset: u64,
}

/// The end for a reader that follows the log.
const NO_END: LogPosition = LogPosition { number: u64::MAX, offset: u64::MAX };

/// The position after the last byte that is written by now.
fn end(directory: &Path) -> LogPosition {
    let Some(number) = numbers(directory).ok().and_then(|mut all| all.pop()) else { return LogPosition::default() };
    // A file that has just been rotated away is complete.
    let offset = fs::metadata(file_path(directory, number)).map_or(u64::MAX, |of| of.len());
    LogPosition { number, offset }
}

/// Reads a batch of the lines that start before `end`, and returns the next position, which is unchanged if there is nothing new.
fn read(
    files: &mut OpenFiles,
    query: &LogQuery,
    at: LogPosition,
    end: LogPosition,
) -> Result<(Vec<LogLine>, LogPosition), RuntimeError> {
    let advanced = files.advance(at.number);
    let error = |error| RuntimeError::file("read", &files.directory)(error);
    advanced.map_err(error)?;
    let Some((&number, mut file)) = files.by_number.first_key_value() else {
        return Ok((Vec::new(), at));
    };
    // If the reader's file was rotated away, continue with the oldest.
    let mut position = if number == at.number { at } else { LogPosition { number, offset: 0 } };
    position.offset = position.offset.max(first_byte(file));
    file.seek(SeekFrom::Start(position.offset)).map_err(error)?;
    let (mut reader, mut lines, begun) = (BufReader::new(file), Vec::new(), position.offset);
    let mut text = Vec::new();
    while position.offset - begun < BATCH_BYTES && position < end {
        text.clear();
        let length = (&mut reader).take(BATCH_BYTES).read_until(b'\n', &mut text).map_err(error)?;
        // A line without a line feed is still being written, unless it is too long: then it is a hole that has just grown.
        if text.last() != Some(&b'\n') && (length as u64) < BATCH_BYTES {
            break;
        }
        // Skip a corrupt line, which a full disk or the end of a hole may leave.
        lines.extend(parse(&text).filter(|line| matches_query(query, line)));
        position.offset += length as u64;
    }
    let ended = position.offset == begun;
    if ended && files.by_number.len() > 1 {
        position = LogPosition { number: number + 1, offset: 0 };
    }
    Ok((lines, position))
}

fn parse(text: &[u8]) -> Option<LogLine> {
    let line: JsonLine<'_> = serde_json::from_slice(text).ok()?;
    Some(LogLine { at: line.time, stream: line.stream, text: Bytes::from(line.log.into_owned().into_bytes()) })
}

fn matches_query(query: &LogQuery, line: &LogLine) -> bool {
    let stream = match line.stream {
        Stream::Stdout => query.stdout,
        Stream::Stderr => query.stderr,
    };
    let since = query.since.is_none_or(|since| line.at >= since);
    let until = query.until.is_none_or(|until| line.at <= until);
    stream && since && until
}

#[cfg(test)]
mod tests;
