//! The interactive view of `stria top`, which fits its tables to the terminal and redraws them.

use std::{io, time::Instant};

use stria_api::top::Sample;

use super::{
    INTERVAL,
    terminal::{ScreenSize, Terminal, bold, dim},
    view,
};
use crate::table::Table;

const CTRL_C: u8 = 0x03;
const ESCAPE: u8 = 0x1b;
/// Each table has a line for its title and one for the names of its columns.
const HEAD_LINES: usize = 2;
const COLUMN_GAP: &str = "  ";
/// The length to which the name of a column is shortened before any value is.
const NAME_WIDTH_MIN: usize = 5;

/// Shows samples that `ask` gets from the server, one after the other.
pub fn run(ask: &dyn Fn() -> Result<Sample, String>) -> Result<(), String> {
    let failed = |error: io::Error| format!("cannot use the terminal: {error}\nhint: use --once");
    let mut before = ask()?;
    let mut terminal = Terminal::open().map_err(failed)?;
    let mut tables = Vec::new();
    loop {
        let sampled = Instant::now();
        while sampled.elapsed() < INTERVAL {
            terminal.draw(|size| render(&tables, size)).map_err(failed)?;
            if has_quit_key(&terminal.read_keys().map_err(failed)?) {
                return Ok(());
            }
        }
        let after = ask()?;
        tables = view(&before, &after);
        before = after;
    }
}

/// An escape that other bytes follow is part of another key, such as an arrow.
fn has_quit_key(keys: &[u8]) -> bool {
    keys.contains(&b'q') || keys.contains(&CTRL_C) || keys.ends_with(&[ESCAPE])
}

/// Returns all lines of the screen.
fn render(tables: &[Table], size: ScreenSize) -> Vec<String> {
    let body = ScreenSize { height: size.height.saturating_sub(1), ..size };
    let mut lines = render_tables(tables, body);
    lines.resize(body.height, String::new());
    lines.push(dim(&pad("q ends", size.width)));
    lines
}

/// Returns four tables below each other, and then the hot spots side by side.
fn render_tables(tables: &[Table], size: ScreenSize) -> Vec<String> {
    let [operations, phases, cores, volumes, keys, pgs, tenants] = tables else {
        return vec![pad("waiting for the first sample...", size.width)];
    };
    let bands: [&[&Table]; 5] = [&[operations], &[phases], &[cores], &[volumes], &[pgs, tenants, keys]];
    let mut heights = bands.map(|band| HEAD_LINES + band.iter().map(|it| it.len()).max().unwrap_or(0));
    shrink(&mut heights, size.height, |_| 0);
    let has_room_for_gaps = heights.iter().sum::<usize>() + bands.len() <= size.height;
    let mut lines = Vec::new();
    for (band, height) in bands.into_iter().zip(heights) {
        // The last table of a band gets the remaining width.
        let mut widths = [&[18, 26][..band.len() - 1], &[size.width]].concat();
        shrink(&mut widths, without_gaps(size.width, band.len()), |_| 0);
        let parts =
            band.iter().zip(widths).map(|(table, width)| render_table(table, ScreenSize { width, height }));
        let parts = Vec::from_iter(parts);
        for line in 0..height {
            lines.push(Vec::from_iter(parts.iter().map(|part| part[line].as_str())).join(COLUMN_GAP));
        }
        lines.extend(has_room_for_gaps.then(String::new));
    }
    lines
}

/// Returns lines that fill `size` exactly. The title says if rows are left out.
fn render_table(table: &Table, size: ScreenSize) -> Vec<String> {
    let mut cells = table.cells();
    cells.truncate(size.height.saturating_sub(HEAD_LINES));
    let title = match cells.len() {
        shown if shown < table.len() => format!("{} {shown}/{}", table.name, table.len()),
        _ => table.name.to_owned(),
    };
    let widths = column_widths(table, &cells, size.width);
    let line = |texts: &[String]| {
        let aligned = texts.iter().zip(&widths).enumerate().map(|(column, (text, &width))| {
            if table.is_number(column) { pad(&format!("{text:>width$}"), width) } else { pad(text, width) }
        });
        pad(&Vec::from_iter(aligned).join(COLUMN_GAP), size.width)
    };
    let names = Vec::from_iter(table.columns.iter().map(|name| (*name).to_owned()));
    let mut lines = vec![bold(&pad(&title, size.width)), dim(&line(&names))];
    lines.extend(cells.iter().map(|row| line(row)));
    lines.resize(size.height, pad("", size.width));
    lines
}

/// Fits the columns into `width`, by shortening first their names and then texts, but no numbers.
fn column_widths(table: &Table, cells: &[Vec<String>], width: usize) -> Vec<usize> {
    let of_values =
        |column: usize| cells.iter().map(|row| row[column].chars().count()).fold(NAME_WIDTH_MIN, usize::max);
    let mut widths = table.widths(cells);
    let available = without_gaps(width, widths.len());
    shrink(&mut widths, available, of_values);
    shrink(
        &mut widths,
        available,
        |column| if table.is_number(column) { of_values(column) } else { NAME_WIDTH_MIN },
    );
    widths
}

fn without_gaps(width: usize, columns: usize) -> usize {
    width.saturating_sub(COLUMN_GAP.len() * (columns - 1))
}

/// Shortens the largest of `lengths` until their sum fits into `total`, or each is at its minimum.
fn shrink(lengths: &mut [usize], total: usize, minimum: impl Fn(usize) -> usize) {
    let minima = Vec::from_iter((0..lengths.len()).map(minimum));
    for _ in total..lengths.iter().sum() {
        let candidates = lengths.iter_mut().zip(&minima).filter(|(length, minimum)| **length > **minimum);
        let Some((largest, _)) = candidates.max() else { return };
        *largest -= 1;
    }
}

/// Pads or shortens `text` to `width` characters, and replaces those that a terminal would obey.
fn pad(text: &str, width: usize) -> String {
    let text = text.replace(char::is_control, "?");
    match width.checked_sub(1) {
        Some(kept) if text.chars().count() > width => format!("{text:.kept$}…"),
        _ => format!("{text:width$.width$}"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const NAMES: [&str; 7] =
        ["operations", "phases", "cores", "volumes", "hottest keys", "hottest pgs", "tenants"];

    fn tables(rows: usize) -> [Table; 7] {
        NAMES.map(|name| {
            let mut table = Table::new(name, &["name", "per_s"]);
            (0..rows).for_each(|_| table.push(vec![json!(name.to_uppercase()), json!(7)]));
            table
        })
    }

    fn plain(lines: &[String]) -> String {
        ["\x1b[0m", "\x1b[1m", "\x1b[2m"].iter().fold(lines.join("\n"), |text, style| text.replace(style, ""))
    }

    #[test]
    fn all_tables_have_their_place() {
        for rows in [1, 384] {
            let text = plain(&render(&tables(rows), ScreenSize { width: 80, height: 24 }));
            for name in NAMES {
                assert!(text.contains(name) && text.contains(&name.to_uppercase()), "{name} in\n{text}");
            }
            assert_eq!(text.contains("cores 3/384"), rows == 384, "{text}");
        }
    }

    #[test]
    fn the_text_fits_screens_of_any_size() {
        for (width, height) in [(1, 1), (5, 7), (40, 12), (300, 100)] {
            let text = plain(&render(&tables(10), ScreenSize { width, height }));
            assert_eq!(text.lines().count(), height, "{text}");
            assert!(text.lines().all(|line| line.chars().count() <= width), "{text}");
        }
    }

    #[test]
    fn a_narrow_table_keeps_its_numbers() {
        let mut table = Table::new("drives", &["drive", "full_percent", "iops"]);
        table.push(vec![json!("/mnt/\x1bé/long/path"), json!(7), json!(123_456_789)]);
        let text = plain(&render_table(&table, ScreenSize { width: 26, height: 3 })[1..]);
        assert_eq!(text, "drive     full…       iops\n/mnt/?é…      7  123456789");
    }

    #[test]
    fn q_escape_and_ctrl_c_quit_but_arrows_do_not() {
        assert!(["q", "\x1b", "\x03"].iter().all(|keys| has_quit_key(keys.as_bytes())));
        assert!(!["", "x", "\x1b[A"].iter().any(|keys| has_quit_key(keys.as_bytes())));
    }
}
