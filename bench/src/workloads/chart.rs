//! Draws a bar chart with the first row of each workload.

use std::fmt::Write as _;
use std::fs;

use crate::BenchResult;
use crate::clients::ClientKind;
use crate::table::FigureRow;

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/images/workloads.svg");
/// The colour of each client.
const COLOURS: [&str; 3] = ["#1a7f4b", "#8c959f", "#c9d1d9"];
const WIDTH: usize = 840;
const PANEL_WIDTH: usize = 408;
const PANEL_HEIGHT: usize = 116;
const BAR_START: usize = 82;
const LONGEST_BAR: f64 = 210.0;

/// Writes the chart, with two panels side by side.
pub(super) fn draw(rows: &[FigureRow]) -> BenchResult<()> {
    let mut charted: Vec<&FigureRow> = Vec::new();
    for row in rows {
        if charted.iter().all(|earlier| earlier.subject != row.subject) {
            charted.push(row);
        }
    }
    let height = 80 + charted.len().div_ceil(2) * PANEL_HEIGHT;
    let mut svg = format!(
        r##"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" role="img" aria-labelledby="t" font-family="system-ui, -apple-system, 'Segoe UI', Helvetica, Arial, sans-serif" font-size="14" fill="#1f2328">
  <title id="t">Tenure beside a client written by hand and beside a raw socket</title>
  <rect width="{WIDTH}" height="{height}" rx="8" fill="#ffffff"/>
  <text x="24" y="32" font-size="15" font-weight="600">Tenure beside a client written by hand and beside a raw socket</text>
  <text x="24" y="54" fill="#57606a">Rates: more is better. Times and memory: less is better.</text>
"##
    );
    for (at, row) in charted.iter().enumerate() {
        let (x, y) = (24 + at % 2 * PANEL_WIDTH, 72 + at / 2 * PANEL_HEIGHT);
        writeln!(svg, r#"  <g transform="translate({x} {y})">"#)?;
        panel(&mut svg, row)?;
        writeln!(svg, "  </g>")?;
    }
    svg += "</svg>\n";
    Ok(fs::write(FILE, svg)?)
}

/// Draws a bar for each client, scaled to the largest value.
fn panel(svg: &mut String, row: &FigureRow) -> BenchResult<()> {
    writeln!(
        svg,
        r##"    <text y="16"><tspan font-weight="600">{}</tspan> <tspan fill="#57606a">– {}</tspan></text>"##,
        row.subject, row.figure
    )?;
    let largest = row.values.iter().flatten().copied().fold(0.0, f64::max);
    for (at, kind) in ClientKind::ALL.into_iter().enumerate() {
        let Some(value) = row.values[at] else {
            continue;
        };
        let (top, baseline) = (26 + at * 24, 40 + at * 24);
        let length = (value / largest * LONGEST_BAR).max(1.0);
        let (name, shown, colour) = (kind.name(), row.unit.show(value), COLOURS[at]);
        writeln!(
            svg,
            r##"    <text y="{baseline}" fill="#57606a">{name}</text>
    <rect x="{BAR_START}" y="{top}" width="{length:.1}" height="18" fill="{colour}"/>
    <text x="{:.1}" y="{baseline}">{shown}</text>"##,
            BAR_START as f64 + length + 8.0
        )?;
    }
    Ok(())
}
