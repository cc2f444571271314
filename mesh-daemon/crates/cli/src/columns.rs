//! Lists as the docker CLI prints them: columns at least ten wide, three spaces apart.

use std::io::Write;

use anyhow::Result;
use serde::Serialize;

use super::table::{self, GAP, Output, Table, escaped};

/// Minimum column width, with the gap.
const MIN_WIDTH: usize = 10;

/// A table with a header row.
pub(super) struct Listing {
    lines: Vec<Vec<String>>,
}

impl Listing {
    pub(super) fn new<const N: usize>(headers: [&str; N]) -> Self {
        Self { lines: vec![headers.map(str::to_owned).to_vec()] }
    }

    pub(super) fn push<const N: usize>(&mut self, cells: [String; N]) {
        self.lines.push(cells.into());
    }

    /// Prints the table.
    pub(super) fn print(&self) -> Result<()> {
        table::to_stdout(|out| self.write(out))
    }

    fn write(&self, out: &mut impl Write) -> Result<()> {
        let mut table = Table::with_min_width(out, MIN_WIDTH - GAP);
        self.lines.iter().try_for_each(|line| table.push_cells(line))?;
        Ok(table.finish()?)
    }
}

/// Options shared by all `ls` commands.
#[derive(clap::Args)]
pub(super) struct Style {
    /// Only display IDs.
    #[arg(short, long)]
    pub(super) quiet: bool,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
    /// Filter output based on conditions provided.
    #[arg(short, long, value_name = "KEY=VALUE")]
    pub(super) filter: Vec<String>,
}

impl Style {
    /// Prints objects: as JSON, as ids, or as the table that `list` makes.
    pub(super) fn print<T: Serialize>(
        &self,
        objects: &[T],
        id: impl Fn(&T) -> String,
        list: impl FnOnce(&[T]) -> Listing,
    ) -> Result<()> {
        if self.output == Output::Json {
            return json(&objects);
        }
        if self.quiet {
            return lines(objects.iter().map(id));
        }
        list(objects).print()
    }
}

/// Prints indented JSON.
pub(super) fn json(document: &impl Serialize) -> Result<()> {
    table::to_stdout(|out| Ok(writeln!(out, "{}", indent(document)?)?))
}

/// JSON as `docker inspect` prints it: four spaces a level.
pub(super) fn indent(document: &impl Serialize) -> Result<String> {
    let mut text = Vec::new();
    let four = serde_json::ser::PrettyFormatter::with_indent(b"    ");
    document.serialize(&mut serde_json::Serializer::with_formatter(&mut text, four))?;
    Ok(String::from_utf8(text)?)
}

/// Prints lines.
pub(super) fn lines(lines: impl IntoIterator<Item = String>) -> Result<()> {
    table::to_stdout(|out| {
        for line in lines {
            writeln!(out, "{}", escaped(&line, &['\n', '\t']))?;
        }
        Ok(())
    })
}

/// Prints one line.
pub fn line(text: impl Into<String>) -> Result<()> {
    lines([text.into()])
}

/// Prints a warning to stderr.
#[expect(clippy::print_stderr, reason = "a warning beside the output that scripts read")]
pub fn warn(text: &str) {
    eprintln!("{}", escaped(text, &['\n', '\t']));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_ten_wide_at_least_and_three_apart() {
        let mut listing = Listing::new(["ID", "HOSTNAME", "STATUS"]);
        listing.push(["x17rtwguomvp *".into(), "node1".into(), "Ready".into()]);
        let mut text = Vec::new();
        listing.write(&mut text).unwrap();
        let expected = "ID               HOSTNAME   STATUS\nx17rtwguomvp *   node1      Ready\n";
        assert_eq!(String::from_utf8(text).unwrap(), expected);
    }

    #[test]
    fn a_cell_cannot_steer_the_terminal_or_forge_a_row() {
        let mut listing = Listing::new(["A"]);
        listing.push(["\x1b[2J\r\n\u{9b}é".into()]);
        let mut text = Vec::new();
        listing.write(&mut text).unwrap();
        assert_eq!(Vec::from_iter(str::from_utf8(&text).unwrap().lines()), ["A", r"\u{1b}[2J\r\n\u{9b}é"]);
    }

    #[test]
    fn json_has_four_spaces_a_level() {
        assert_eq!(indent(&serde_json::json!([{"a": 1}])).unwrap(), "[\n    {\n        \"a\": 1\n    }\n]");
    }
}
