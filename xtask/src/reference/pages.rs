//! The pages of docs/reference and the lock file of the ABI, made from the lists of mesh-common.

use super::Page;
use super::contract::{TYPE_HEADING, VERSION_LINE};
use super::source_docs::SourceDocs;
use crate::workspace;
use anyhow::{Context as _, Result, bail};
use mesh_common::ABI_VERSION;
use mesh_common::counter::Counter;
use mesh_common::drop::DropReason;
use mesh_common::layouts::{LAYOUTS, LIMITS};
use std::fmt::Write as _;
use std::fs;

/// Every page.
pub(super) fn all() -> Result<Vec<Page>> {
    let reasons = DropReason::ALL.iter().map(|reason| (*reason as u32, reason.name(), reason.describe()));
    let counters = Counter::ALL.iter().map(|counter| (*counter as u32, counter.name(), counter.describe()));
    let sources = source_docs()?;
    Ok(vec![
        Page {
            path: "docs/reference/drop-reasons.md",
            text: numbered(
                "Drop reasons",
                "Every packet that mesh drops has one of these reasons, counted by number in the per-CPU array `DROPS`.",
                reasons,
            ),
        },
        Page {
            path: "docs/reference/counters.md",
            text: numbered("Counters", "What the programs count, by number in the per-CPU array `COUNTERS`.", counters),
        },
        Page { path: "docs/reference/maps.md", text: limits(&sources)? },
        Page { path: "mesh-common/abi.lock", text: layouts(&sources)? },
    ])
}

fn head(title: &str, story: &str) -> String {
    format!(
        "# {title}\n\n<!-- Written by `cargo xtask gen` from mesh-common; never edited by hand. -->\n\n{story}\n\n\
         {VERSION_LINE}{ABI_VERSION}.\n"
    )
}

fn numbered<'a>(title: &str, story: &str, rows: impl Iterator<Item = (u32, &'a str, &'a str)>) -> String {
    let mut page = head(title, story);
    page.push_str("\nNumbers are appended, never reused.\n\n| number | name | meaning |\n|---:|---|---|\n");
    for (number, name, meaning) in rows {
        page.push_str(&format!("| {number} | `{name}` | {} |\n", in_cell(meaning)));
    }
    page
}

fn limits(sources: &[Source]) -> Result<String> {
    let mut page = head(
        "Capacities of maps",
        "`cargo doc -p mesh-common --open` describes the fields that `meshctl maps dump` shows.",
    );
    page.push_str("\n| limit | value | what is counted |\n|---|---:|---|\n");
    let constants =
        || sources.iter().filter(|source| source.name == "limits").flat_map(|source| &source.docs.constants);
    for limit in LIMITS {
        let (_, text) = constants().find(|(name, _)| name == limit.name).with_context(|| {
            format!("layouts::LIMITS names {}, which mesh-common/src/limits.rs does not declare", limit.name)
        })?;
        writeln!(page, "| `{}` | {} | {} |", limit.name, limit.value, in_cell(text))?;
    }
    if let Some((name, _)) = constants().find(|(name, _)| !LIMITS.iter().any(|limit| limit.name == name)) {
        bail!("mesh-common/src/limits.rs declares {name}, which layouts::LIMITS does not name");
    }
    Ok(page)
}

fn layouts(sources: &[Source]) -> Result<String> {
    none_is_missing(sources)?;
    let mut text = head("Layout of maps", "Offset, size and name of each field.");
    for layout in LAYOUTS {
        writeln!(text, "\n{TYPE_HEADING}{} ({} bytes)", layout.name, layout.size)?;
        for field in layout.fields {
            writeln!(text, "| {} | {} | {} |", field.offset, field.size, field.name)?;
        }
    }
    Ok(text)
}

/// Fails if a source with [`shared!`](mesh_common::shared) types has one that is not in the list.
fn none_is_missing(sources: &[Source]) -> Result<()> {
    for source in sources.iter().filter(|source| source.shares_types) {
        if let Some(name) = source.docs.structs.iter().find(|name| !LAYOUTS.iter().any(|layout| layout.name == *name)) {
            bail!("mesh-common/src/{}.rs shares type {name}, which layouts::LAYOUTS does not name", source.name);
        }
    }
    Ok(())
}

/// A source file of mesh-common.
struct Source {
    name: String,
    docs: SourceDocs,
    /// Whether it declares map types, as opposed to packet headers.
    shares_types: bool,
}

fn source_docs() -> Result<Vec<Source>> {
    let folder = workspace::root().join("mesh-common/src");
    let mut sources = Vec::new();
    for entry in fs::read_dir(&folder).with_context(|| format!("read {}", folder.display()))? {
        let path = entry?.path();
        let Some(name) = path.file_name().and_then(|name| name.to_str()).and_then(|name| name.strip_suffix(".rs"))
        else {
            continue;
        };
        let text = fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
        let shares_types = text.lines().any(|line| line.starts_with("shared! {"));
        sources.push(Source { name: name.to_owned(), docs: SourceDocs::read(&text), shares_types });
    }
    Ok(sources)
}

/// Escapes text for a table cell and reduces rustdoc links to names.
fn in_cell(text: &str) -> String {
    text.trim().replace('|', "\\|").replace("[`", "`").replace("`]", "`")
}

#[cfg(test)]
mod tests {
    use super::super::contract::Contract;
    use super::*;

    #[test]
    fn every_shared_type_and_limit_is_recorded() {
        let sources = source_docs().unwrap();
        let (lock, page) = (layouts(&sources).unwrap(), limits(&sources).unwrap());
        for layout in LAYOUTS {
            assert!(lock.contains(&format!("### {} ({} bytes)", layout.name, layout.size)), "{}", layout.name);
        }
        for limit in LIMITS {
            assert!(page.contains(&format!("| `{}` | {} |", limit.name, limit.value)), "{}", limit.name);
        }
    }

    #[test]
    fn a_page_read_back_promises_what_was_written() {
        let row = |name: &'static str| [(0, "A", "one"), (7, name, "has a | in it")].into_iter();
        let page = |name| Contract::read(&numbered("T", "S", row(name)));
        assert_eq!(page("B").version, Some(ABI_VERSION));
        assert_eq!(page("C").breaks(&page("B")), ["number 7 was B and is C"]);
    }

    #[test]
    fn a_moved_field_is_seen_through_the_lock_file() {
        let sources = source_docs().unwrap();
        let page = layouts(&sources).unwrap();
        let moved = page.replacen("| 16 | 2 |", "| 18 | 2 |", 1);
        assert_ne!(page, moved);
        assert_eq!(Contract::read(&moved).breaks(&Contract::read(&page)), ["type NodeConfig has another layout"]);
    }
}
