//! Draws columns of a part's first table as bars, one image a chart, beside the page that shows them.

use std::fmt::Write as _;
use std::path::Path;

use anyhow::{Context as _, Result};
use plotters::prelude::*;

/// Columns of the same unit, next to each other.
pub(crate) struct Chart {
    part: &'static str,
    /// Of the image's file.
    name: &'static str,
    title: &'static str,
    columns: &'static [&'static str],
}

const CHARTS: &[Chart] = &[
    Chart {
        part: "katran",
        name: "katran",
        title: "Time per packet, Katran's being 1: less is better",
        columns: &["ratio"],
    },
    Chart {
        part: "datapath",
        name: "packets",
        title: "Time per packet, the reference balancer's being 1: less is better",
        columns: &["ratio"],
    },
    Chart { part: "live", name: "rates", title: "Mpps on one processor: more is better", columns: &["Mpps"] },
    Chart {
        part: "net",
        name: "swarm",
        title: "mesh with its defaults on the wire vm, Swarm being 1: more is better, except for round trips",
        columns: &["mesh / Swarm"],
    },
    Chart {
        part: "api",
        name: "api",
        title: "mesh's median time, dockerd's being 1: less is better",
        columns: &["ratio p50"],
    },
];

/// Pixels.
const WIDTH: u32 = 1000;
const NAMES: i32 = 520;
const BARS: i32 = 380;
const TOP: i32 = 60;
const BAR: i32 = 12;
const COLOURS: [RGBColor; 2] = [RGBColor(0x4c, 0x78, 0xa8), RGBColor(0xf5, 0x85, 0x18)];

/// Writes the pictures of a part into a folder; what a page shows them by.
pub(crate) fn draw(folder: &Path, part: &str, section: &str) -> Result<String> {
    let mut shown = String::new();
    for chart in CHARTS.iter().filter(|chart| chart.part == part) {
        let rows = rows(section, chart.columns).with_context(|| format!("no columns {:?}", chart.columns))?;
        let file = format!("{}.svg", chart.name);
        image(&folder.join(&file), chart, &rows).with_context(|| format!("draw {file}"))?;
        let _ = write!(shown, "\n![{}]({file})\n", chart.title);
    }
    Ok(shown)
}

/// Name and figures of a line; a cell without a number is left out.
type Row<'a> = (&'a str, Vec<Option<f64>>);

/// The lines of the first table that has these columns.
fn rows<'a>(section: &'a str, columns: &[&str]) -> Option<Vec<Row<'a>>> {
    let cells = |line: &'a str| line.trim_matches('|').split('|').map(str::trim).collect::<Vec<_>>();
    let mut lines = section.lines().skip_while(|line| !columns.iter().all(|column| cells(line).contains(column)));
    let titles = cells(lines.next()?);
    let at: Vec<_> = columns.iter().filter_map(|column| titles.iter().position(|title| title == column)).collect();
    let number = |cell: &str| cell.split_whitespace().next()?.parse().ok();
    let table = lines.skip(1).take_while(|line| line.starts_with('|')).map(cells);
    Some(table.map(|row| (row[0], at.iter().map(|&at| number(row.get(at)?)).collect())).collect())
}

fn image(file: &Path, chart: &Chart, rows: &[(&str, Vec<Option<f64>>)]) -> Result<()> {
    let all: Vec<_> = rows.iter().flat_map(|(_, figures)| figures).flatten().copied().collect();
    // The bar of an outlier is cut, so that it does not flatten the others.
    let outlier = 10.0 * crate::stats::median(&all);
    let most = all.iter().copied().filter(|figure| *figure <= outlier).fold(f64::MIN_POSITIVE, f64::max);
    let step = BAR * i32::try_from(chart.columns.len())? + 10;
    let height = TOP + step * i32::try_from(rows.len())? + 10;
    let area = SVGBackend::new(file, (WIDTH, u32::try_from(height)?)).into_drawing_area();
    area.fill(&WHITE)?;
    let text = |words: &str, at: (i32, i32), size: i32| Text::new(words.to_owned(), at, ("sans-serif", size));
    area.draw(&text(chart.title, (10, 8), 18))?;
    if chart.columns.len() > 1 {
        for (index, (column, colour)) in chart.columns.iter().zip(COLOURS).enumerate() {
            let left = NAMES + 160 * i32::try_from(index)?;
            area.draw(&Rectangle::new([(left, 38), (left + 10, 48)], colour.filled()))?;
            area.draw(&text(column, (left + 14, 36), 12))?;
        }
    }
    for (index, (name, figures)) in rows.iter().enumerate() {
        let top = TOP + step * i32::try_from(index)?;
        area.draw(&text(&name.replace('`', ""), (10, top), 13))?;
        for (place, (figure, colour)) in figures.iter().zip(COLOURS).enumerate() {
            let Some(figure) = figure else { continue };
            let top = top + BAR * i32::try_from(place)?;
            let right = NAMES + ((figure / most).min(1.0) * f64::from(BARS)).round() as i32;
            area.draw(&Rectangle::new([(NAMES, top), (right, top + BAR - 1)], colour.filled()))?;
            area.draw(&text(&figure.to_string(), (right + 4, top), 11))?;
        }
    }
    Ok(area.present()?)
}
