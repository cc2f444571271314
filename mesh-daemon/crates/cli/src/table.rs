//! Output: rows of named cells as an aligned table (as the docker CLI prints them) or as JSON.

use std::io::{self, Write};

use anyhow::Result;
use serde_json::{Map, Value};
use tabwriter::TabWriter;

/// Spaces between columns, as in the docker CLI.
pub(crate) const GAP: usize = 3;

/// Output format: aligned columns or text for people, or JSON.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
#[expect(missing_docs, reason = "clap would print the comments in every help text")]
pub enum Output {
    #[default]
    Table,
    Json,
}

/// A row: cells by column name, in order.
pub type Row = Map<String, Value>;

/// Writes rows that all have the same columns.
pub fn write(out: &mut impl Write, rows: &[Row]) -> Result<()> {
    let mut table = Table::new(out);
    rows.iter().try_for_each(|row| table.push(row))?;
    Ok(table.finish()?)
}

/// A table that is written row by row, and keeps only their text.
pub struct Table<W> {
    writer: TabWriter<W>,
    has_header: bool,
}

impl<W: Write> Table<W> {
    /// An empty table.
    pub fn new(out: W) -> Self {
        Self::with_min_width(out, 0)
    }

    /// An empty table whose columns have at least this width, without their gap.
    pub(crate) fn with_min_width(out: W, width: usize) -> Self {
        Self { writer: TabWriter::new(out).minwidth(width).padding(GAP), has_header: false }
    }

    /// Adds a row. The first one names the columns.
    pub fn push(&mut self, row: &Row) -> io::Result<()> {
        if !std::mem::replace(&mut self.has_header, true) {
            self.push_cells(row.keys().map(|name| name.to_uppercase().replace('_', " ")))?;
        }
        self.push_cells(row.values().map(|value| value.as_str().map_or_else(|| value.to_string(), str::to_owned)))
    }

    /// Adds a line of cells that have no names, or a header.
    pub fn push_cells(&mut self, cells: impl IntoIterator<Item = impl AsRef<str>>) -> io::Result<()> {
        let cells: Vec<_> = cells.into_iter().map(|cell| escaped(cell.as_ref(), &[])).collect();
        writeln!(self.writer, "{}", cells.join("\t"))
    }

    /// Aligns and writes the rows.
    pub fn finish(mut self) -> io::Result<()> {
        self.writer.flush()
    }
}

/// Spells out the characters that would steer a terminal or reorder a line, except those in `kept`. Any user of the swarm may have
/// written the text.
pub(crate) fn escaped(text: &str, kept: &[char]) -> String {
    let mut safe = String::with_capacity(text.len());
    for letter in text.chars() {
        let steers = letter.is_control() || matches!(letter, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        if steers && !kept.contains(&letter) { safe.extend(letter.escape_default()) } else { safe.push(letter) }
    }
    safe
}

/// Runs `print` on stdout. A broken pipe (`| head`) is not an error.
pub fn to_stdout(print: impl FnOnce(&mut io::StdoutLock<'_>) -> Result<()>) -> Result<()> {
    let closed = |error: &anyhow::Error| {
        error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::BrokenPipe)
    };
    match print(&mut io::stdout().lock()) {
        Err(error) if closed(&error) => Ok(()),
        other => other,
    }
}
