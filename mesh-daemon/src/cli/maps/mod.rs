//! `meshctl maps`: the kernel's maps, decoded.

mod named;

use std::io::{self, BufWriter, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;

use anyhow::Result;
use clap::Subcommand;
use mesh_common::abi::{Record, Value};
use mesh_common::addr::Addr;
use serde_json::json;

use self::named::Named;
use super::names::Naming;
use super::table::{self, Output, Row, Table};
use crate::datapath::desired::mac;
use crate::datapath::maps::{self, Maps};
use crate::datapath::{Pins, pins};

#[derive(clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    naming: Naming,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Display the decoded contents of BPF maps.
    Dump {
        /// Map name (default: all maps).
        name: Option<String>,
        /// Output format.
        #[arg(short, long, value_enum, default_value_t)]
        output: Output,
        /// Directory of meshd's pinned BPF maps.
        #[arg(long, env = "MESH_PIN_DIR", default_value = pins::DEFAULT_DIR)]
        pin_dir: PathBuf,
    },
}

pub(super) fn run(args: Args, host: &str) -> Result<()> {
    let Command::Dump { name, output, pin_dir } = args.command;
    let names = match &name {
        Some(name) => vec![maps::find(name)?],
        None => maps::NAMES.to_vec(),
    };
    let maps = Maps::open(&Pins::new(pin_dir))?;
    table::to_stdout(|out| {
        let mut out = BufWriter::new(out);
        match output {
            Output::Json => write_json(&mut out, &maps, &names)?,
            Output::Table => match args.naming.fetch(host) {
                Some(known) => Named::new(known, maps.tables()?).write(&mut out, &maps, &names)?,
                None => write_tables(&mut out, &maps, &names)?,
            },
        }
        Ok(out.flush()?)
    })
}

/// Passes each row of a map to `write`, and returns their number. Collected, the rows of a full conntrack table would take a gigabyte.
fn each_row(maps: &Maps, name: &str, mut write: impl FnMut(Row) -> io::Result<()>) -> Result<usize> {
    let mut written = Ok(0);
    maps.dump(name, &mut |key, value| {
        if let Ok(rows) = written {
            written = write(row(key, value)).map(|()| rows + 1);
        }
    })?;
    Ok(written?)
}

fn write_json(out: &mut impl Write, maps: &Maps, names: &[&str]) -> Result<()> {
    for (index, name) in names.iter().enumerate() {
        write!(out, "{}\n  \"{name}\": [", if index == 0 { "{" } else { "," })?;
        let mut separator = "";
        let rows = each_row(maps, name, |row| {
            let text = format!("{}\n{:#}", std::mem::replace(&mut separator, ","), serde_json::Value::Object(row));
            out.write_all(text.replace('\n', "\n    ").as_bytes())
        })?;
        write!(out, "{}]", if rows == 0 { "" } else { "\n  " })?;
    }
    Ok(writeln!(out, "\n}}")?)
}

fn write_tables(out: &mut impl Write, maps: &Maps, names: &[&str]) -> Result<()> {
    for (index, name) in names.iter().enumerate() {
        let mut text = Vec::new();
        let mut table = Table::new(&mut text);
        let rows = each_row(maps, name, |mut row| {
            // Scripts count the columns of these maps.
            row.retain(|column, _| {
                !["ENDPOINTS", "SERVICES"].contains(name) || !["identity", "rule"].contains(&column.as_str())
            });
            table.push(&row)
        })?;
        table.finish()?;
        writeln!(out, "{}{name}: {}", if index == 0 { "" } else { "\n" }, count(rows))?;
        out.write_all(&text)?;
    }
    Ok(())
}

fn count(rows: usize) -> String {
    match rows {
        1 => "1 element".to_owned(),
        more => format!("{more} elements"),
    }
}

fn row(key: &dyn Record, value: &dyn Record) -> Row {
    let mut row = Row::new();
    for record in [key, value] {
        collect(record, &mut row);
    }
    row
}

fn collect(record: &dyn Record, row: &mut Row) {
    record.visit(&mut |name, value| {
        let cell = match value {
            _ if name.starts_with("pad") => return,
            Value::Number(number) => json!(number),
            Value::Addr(addr) => json!(format_addr(addr)),
            Value::Mac(address) => json!(mac::format(address)),
            Value::Bytes([a, b]) => json!(u16::from_be_bytes([*a, *b])),
            // Four bytes are an IPv4 address in every shared type.
            Value::Bytes([a, b, c, d]) => json!(format_addr(Addr::v4([*a, *b, *c, *d]))),
            Value::Bytes(bytes) => json!(hex::encode(bytes)),
            Value::Text(text) => json!(text),
            Value::Name(text) => json!(text),
            Value::Record(inner) => return collect(inner, row),
        };
        row.insert(name.to_owned(), cell);
    });
}

/// Formats an address; `-` if it is unspecified.
fn format_addr(addr: Addr) -> String {
    if addr == Addr::ZERO || addr == Addr::v4([0; 4]) {
        return "-".to_owned();
    }
    let ip =
        if addr.is_v4() { IpAddr::V4(Ipv4Addr::from(addr.low4())) } else { IpAddr::V6(Ipv6Addr::from(addr.bytes())) };
    ip.to_string()
}

#[cfg(test)]
mod tests {
    use mesh_common::service::{Service, ServiceKey};

    use super::*;

    #[test]
    fn a_field_is_printed_once_under_its_name_in_the_source() {
        let row = row(&ServiceKey::ZERO, &Service { stats_id: 7, ..Service::ZERO });
        let sevens = row.iter().filter(|(_, cell)| **cell == json!(7)).map(|(key, _)| key);
        assert_eq!(Vec::from_iter(sevens), ["stats_id"]);
    }
}
